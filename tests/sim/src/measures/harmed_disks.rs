//! Harms the disk of a crashed store while another store lags: the runs of `--disks`.
//!
//! In each round one of three stores is down while the other two acknowledge writes. Those two crash, and one's disk is harmed. It starts
//! with the lagging store, and they have time to elect leaders. The only other store that has the writes starts last.
//!
//! A round tries many harms on copies of the disk, and continues with one of them. Checked, besides all checks of a run:
//! - A store refuses to start, or has lost nothing (forgetful-never-starts).
//! - A store starts if only a crash has happened, or if only its sync mark is damaged.
//! - The cluster recovers when a store that has refused is replaced.
//!
//! No store can notice two faults by itself, so they are left out: a log that is set back together with its sync mark, and damage to records
//! whose mark a power cut has lost.

use crate::cluster::{Cluster, trace};
use crate::faults::{Class, Faults};
use crate::workloads::workload::Workload;
use crate::world::log::LogCopy;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rangekv_store::engine::StateEngine;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::log::disk::{LogDisk, SimDisk};
use rangekv_store::log::{RecoveredLog, segmented};
use rangekv_store::meta;
use rangekv_store::worker::check_start;
use std::io;
use std::ops::Range;
use std::sync::Arc;

const ROUNDS: usize = 3;
/// Harms that are tried in each round.
const HARMS: usize = 40;
/// The victim's files are copied at this interval.
const COPY_EVERY: Time = 50 * MS;

/// The other faults. None of them stops a store or changes the members of a range, so a sound majority is always left.
const CLASSES: [Class; 8] = [
    Class::Delay,
    Class::Reorder,
    Class::SlowDisk,
    Class::Flush,
    Class::SmallLogs,
    Class::Split,
    Class::Merge,
    Class::Transfer,
];

/// One fault of a disk.
#[derive(Clone, Debug)]
enum Harm {
    /// A bit of this byte of a segment flips.
    Flip(u64, usize, u8),
    /// A segment ends at this byte.
    Cut(u64, usize),
    /// These bytes of a segment are zeros.
    Zero(u64, Range<usize>),
    /// A segment is gone.
    Missing(u64),
    /// The segments are those of this copy.
    OldLog(usize),
    /// The state is that of this copy.
    OldState(usize),
    /// The sync mark has these bytes.
    Mark(Vec<u8>),
}

/// The files of a store as they were at earlier times, oldest first.
#[derive(Default)]
struct Copies {
    logs: Vec<SimDisk>,
    /// One for each flush that was seen.
    states: Vec<MemEngine>,
}

/// The files of a stopped store, after a harm.
struct HarmedFiles {
    harm: Harm,
    log: SimDisk,
    state: MemEngine,
}

/// Reads and writes of a few registers.
pub(crate) fn workload() -> Workload {
    let mut workload = Workload::even(12, 2, 40 * MS);
    workload.clients = 2;
    workload
}

/// The faults beside the harms.
pub(crate) fn faults(seed: u64, without: &[Class]) -> Faults {
    let is_off = |class: &Class| !CLASSES.contains(class) || without.contains(class);
    let off = Vec::from_iter(Class::ALL.iter().copied().filter(is_off));
    let mut faults = Faults::draw(seed, &off);
    faults.stores = 3;
    // Old states matter only if logs are truncated, and ranges change.
    faults.small_logs = !is_off(&Class::SmallLogs) && !seed.is_multiple_of(4);
    for (class, every, time) in [
        (Class::Flush, &mut faults.flush_every, 200 * MS),
        (Class::Split, &mut faults.split_every, SEC),
        (Class::Merge, &mut faults.merge_every, SEC / 2),
    ] {
        if *every == 0 && !is_off(&class) && !seed.is_multiple_of(5) {
            *every = time;
        }
    }
    faults
}

impl Cluster {
    /// Runs all rounds. The faults end with the last one. An error is a bug that was found.
    pub(crate) fn harm_disks(&mut self) -> Result<(), String> {
        let mut rng = stream(self.seed, "harms");
        for round in 1..=ROUNDS {
            let mut nodes = [0, 1, 2];
            nodes.shuffle(&mut rng);
            let [lagging, victim, witness] = nodes;
            let mut copies = Copies::default();
            self.run_and_copy(rng.random_range(SEC..3 * SEC), victim, &mut copies)?;
            self.crash_node(lagging, rng.random());
            self.run_and_copy(rng.random_range(SEC..3 * SEC), victim, &mut copies)?;
            let power_cut = rng.random_bool(0.25);
            self.crash_node(victim, power_cut);
            self.crash_node(witness, rng.random());

            let (accepted, refused) = self.try_harms(victim, &copies, power_cut, &mut rng)?;
            let refused = refused.choose(&mut rng).filter(|_| round == ROUNDS);
            if let Some(files) = refused.or(accepted.choose(&mut rng)) {
                trace!(self, "n{victim}: the disk is harmed: {:?}", files.harm);
                let machine = &mut self.nodes[victim];
                (machine.disk, machine.engine) = (files.log.fork(), Arc::new(files.state.fork()));
                self.counts.harmed_starts += u64::from(refused.is_none());
            }
            match (self.start_node(victim), refused) {
                (Ok(()), Some(files)) => return Err(format!("n{victim} starts: {:?}", files.harm)),
                (Err(_), Some(_)) => self.replace_machine(victim)?,
                (started, None) => started?,
            }
            self.start_node(lagging)?;
            self.run_until(self.schedule.now() + 3 * SEC)?;
            self.start_node(witness)?;
        }
        self.faults.duration = self.schedule.now();
        Ok(())
    }

    fn run_and_copy(&mut self, time: Time, node: usize, copies: &mut Copies) -> Result<(), String> {
        let (until, mut generation) = (self.schedule.now() + time, None);
        while self.schedule.now() < until {
            let machine = &self.nodes[node];
            copies.logs.push(machine.disk.fork());
            let flushes = machine.engine.durable_generation();
            if generation.replace(flushes) != Some(flushes) {
                copies.states.push(machine.engine.fork());
            }
            self.run_until(self.schedule.now() + COPY_EVERY)?;
        }
        Ok(())
    }

    /// Harms copies of a stopped store's files. Returns those over which it would start, and those that it would refuse.
    fn try_harms(
        &mut self,
        node: usize,
        copies: &Copies,
        power_cut: bool,
        rng: &mut SmallRng,
    ) -> Result<(Vec<HarmedFiles>, Vec<HarmedFiles>), String> {
        let (log, state) = (&self.nodes[node].disk, &self.nodes[node].engine);
        let whole = inspect(log, state).map_err(|why| format!("n{node} only crashed: {why}"))?;
        let promised = self.nodes[node].log_copy.lock().expect("one thread");
        let (mut accepted, mut refused) = (Vec::new(), Vec::new());
        for _ in 0..HARMS {
            let harm = if power_cut || rng.random_bool(0.3) {
                Harm::OldState(draw_recent(copies.states.len(), rng))
            } else {
                Harm::draw_for_log(log, copies, rng).map_err(|e| e.to_string())?
            };
            let files = harm.apply(log, state, copies).map_err(|e| e.to_string())?;
            let is_reshaped = meta::bounds_changes(&files.state) < meta::bounds_changes(&**state);
            self.counts.reshaped_states += u64::from(is_reshaped);
            match (inspect(&files.log, &files.state), &files.harm) {
                (Ok(found), harm) => {
                    if let Some(loss) = find_loss(&promised, &whole, &found) {
                        return Err(format!("n{node} would start after {harm:?} without {loss}"));
                    }
                    accepted.push(files);
                }
                (Err(why), Harm::Mark(_)) => return Err(format!("n{node} lost nothing: {why}")),
                (Err(_), _) => refused.push(files),
            }
        }
        self.counts.refused_harms += refused.len() as u64;
        Ok((accepted, refused))
    }
}

impl Harm {
    fn draw_for_log(log: &SimDisk, copies: &Copies, rng: &mut SmallRng) -> io::Result<Harm> {
        let mut log = log.fork();
        let segments = log.list()?;
        // The ends of a log are the hard cases: nothing lies beyond them that would show a gap.
        let last = segments.len() - 1;
        let segment = segments[[0, last, rng.random_range(0..=last)][rng.random_range(0..3)]];
        let bytes = log.read(segment)?;
        let records = records(&bytes);
        let record = records[draw_recent(records.len(), rng)].clone();
        let at = rng.random_range(record.clone());
        Ok(match rng.random_range(0..12) {
            0..3 => Harm::Flip(segment, at, 1 << rng.random_range(0..8)),
            3 => Harm::Cut(segment, at),
            4 => Harm::Cut(segment, record.start),
            5 => Harm::Zero(segment, at..bytes.len().min(at + 512)),
            6 => Harm::Zero(segment, 0..bytes.len()),
            7 | 8 => Harm::Missing(segment),
            9 | 10 => Harm::OldLog(draw_recent(copies.logs.len(), rng)),
            _ => {
                let mut mark = log.read_mark()?;
                let at = rng.random_range(0..mark.len());
                mark[at] ^= 1 << rng.random_range(0..8);
                mark.truncate([0, at, mark.len()][rng.random_range(0..3)]);
                Harm::Mark(mark)
            }
        })
    }

    fn apply(self, log: &SimDisk, state: &MemEngine, copies: &Copies) -> io::Result<HarmedFiles> {
        let (mut log, mut state) = (log.fork(), state.fork());
        match &self {
            Harm::Flip(segment, at, mask) => assert!(log.flip(*segment, *at as u64, *mask)),
            Harm::Cut(segment, at) => log.erase_from(*segment, *at as u64)?,
            Harm::Zero(segment, bytes) => {
                log.write_at(*segment, bytes.start as u64, &vec![0; bytes.len()])?
            }
            Harm::Missing(segment) => log.remove(*segment)?,
            Harm::OldLog(copy) => {
                let mark = log.read_mark()?;
                log = copies.logs[*copy].fork();
                log.write_mark(&mark)?;
            }
            Harm::OldState(copy) => state = copies.states[*copy].fork(),
            Harm::Mark(mark) => log.write_mark(mark)?,
        }
        Ok(HarmedFiles {
            harm: self,
            log,
            state,
        })
    }
}

/// An index below `count`: the last one, one of the last three, or any.
fn draw_recent(count: usize, rng: &mut SmallRng) -> usize {
    let among = [1, 3, count][rng.random_range(0..3)].min(count);
    count - 1 - rng.random_range(0..among)
}

/// Where the header and the records of a segment lie (`store/src/log/segmented/codec.rs`). Behind them may be bytes of an older segment.
fn records(segment: &[u8]) -> Vec<Range<usize>> {
    const HEADER: Range<usize> = 0..32;
    const RECORD_HEADER_BYTES: usize = 24;
    let number = |at: usize| Some(u64::from_le_bytes(*segment.get(at..)?.first_chunk()?));
    let (mut records, mut start) = (vec![HEADER], HEADER.end);
    let mut sequence = number(16).expect("a header");
    while number(start + 8) == Some(sequence) {
        let payload_bytes = number(start).expect("it precedes the sequence") as u32;
        let end = start + RECORD_HEADER_BYTES + payload_bytes as usize;
        records.push(start..end);
        (start, sequence) = (end, sequence + 1);
    }
    records
}

/// Decides whether a store may start, as `rangekv_store::worker::inspection::inspect` does for real files. Returns its log, or its refusal.
fn inspect(log: &SimDisk, state: &MemEngine) -> Result<RecoveredLog, String> {
    let found = segmented::read(&mut log.fork()).map_err(|e| e.to_string())?;
    check_start(state, &found).map_err(|e| e.to_string())?;
    Ok(found)
}

/// Names a durable vote, entry or tombstone that `found` lacks. `whole` is the same log without any harm.
fn find_loss(promised: &LogCopy, whole: &RecoveredLog, found: &RecoveredLog) -> Option<String> {
    let groups = LogCopy::recovered(found).durable;
    for (range, durable) in &promised.durable {
        // Writes that were not synced may have destroyed the replica, or replaced its last entries.
        let Some(written) = promised.written.get(range) else {
            continue;
        };
        let kept = groups.get(range).cloned().unwrap_or_default();
        let has_vote = durable.vote == 0 || kept.vote == durable.vote;
        if kept.term < durable.term || kept.term == durable.term && !has_vote {
            return Some(format!(
                "its vote in term {} of range {range}",
                durable.term
            ));
        }
        let last = durable.last();
        if kept.last() < last && written.entry(last) == durable.entry(last) {
            return Some(format!("entry {last} of range {range}"));
        }
    }
    let is_lost = |it: &_| !promised.durable.contains_key(it) && !found.tombstones.contains_key(it);
    let lost = whole.tombstones.keys().copied().find(is_lost);
    lost.map(|range| format!("the tombstone of range {range}"))
}
