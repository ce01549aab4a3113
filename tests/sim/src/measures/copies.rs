//! Starts copies of data directories: the runs of `--copies`. Each round does one [`Case`] to one of three stores, under load.
//!
//! Checked, besides all checks of a run:
//! - No store takes a link of a copy, and each copy ends (one-living-run).
//! - The newest directory of a store is never shut out, whether it restarts, moves, or returns after a copy has run in its place.
//!
//! The cases that go unnoticed (docs/design/replication.md) are left out: no store is stopped or cut off until the copy has been
//! refused, or the original has written something later and the other stores have had time to keep that.

use super::harmed_disks;
use crate::cluster::{Cluster, trace};
use crate::faults::{Class, Faults};
use crate::node::Node;
use crate::world::log::SharedLogCopy;
use crate::world::random::stream;
use crate::world::runtime::SimFiles;
use crate::world::schedule::{SEC, Time};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rangekv_store::engine::mem::MemEngine;
use rangekv_store::log::disk::SimDisk;
use std::mem::swap;
use std::sync::Arc;

/// The other stores have a durable record in their marks, and those on disk, within this time.
const MARKED_WITHIN: Time = SEC;

#[derive(Clone, Copy, Debug)]
enum Case {
    /// A copy starts at another address as soon as it is made. It lacks nothing, so only the living original speaks against it.
    FreshClone,
    /// An older copy starts at another address, behind a partition.
    OldClone,
    /// The directory is set back while another store lags. These two start first, and are a majority that lacks acknowledged writes.
    SetBack,
    /// The store stops, and goes on at another address.
    Move,
}

/// The contents of a data directory.
struct Directory {
    files: Arc<SimFiles>,
    disk: SimDisk,
    engine: Arc<MemEngine>,
    log_copy: SharedLogCopy,
}

impl Directory {
    /// As a snapshot of the file system makes it, in one instant.
    fn copy_of(machine: &Node) -> Directory {
        Directory {
            files: Arc::new(machine.files.fork()),
            disk: machine.disk.fork(),
            engine: Arc::new(machine.engine.fork()),
            log_copy: SharedLogCopy::default(),
        }
    }

    /// Exchanges this directory with that of a stopped machine.
    fn exchange(&mut self, machine: &mut Node) {
        swap(&mut self.files, &mut machine.files);
        swap(&mut self.disk, &mut machine.disk);
        swap(&mut self.engine, &mut machine.engine);
        swap(&mut self.log_copy, &mut machine.log_copy);
    }
}

/// The faults beside the copies. A slow disk would delay the marks.
pub(crate) fn faults(seed: u64, without: &[Class]) -> Faults {
    let mut faults = harmed_disks::faults(seed, &[without, &[Class::SlowDisk]].concat());
    faults.classes.push(Class::Placement);
    (faults.has_witnesses, faults.withholds_metadata) = (true, false);
    faults
}

impl Cluster {
    /// Runs each case once. The faults end with the last one. An error is a bug that was found.
    pub(crate) fn start_copies(&mut self) -> Result<(), String> {
        let mut rng = stream(self.seed, "copies");
        let mut cases = [Case::FreshClone, Case::OldClone, Case::SetBack, Case::Move];
        cases.shuffle(&mut rng);
        let mut nodes = [0, 1, 2];
        for case in cases {
            self.wait_for("all stores run", |it| {
                nodes.iter().all(|n| it.nodes[*n].process.is_some())
            })?;
            self.run_for(rng.random_range(SEC..2 * SEC))?;
            nodes.shuffle(&mut rng);
            trace!(self, "{case:?} of n{}", nodes[0]);
            match case {
                Case::FreshClone => self.clone_store(nodes, true, &mut rng)?,
                Case::OldClone => self.clone_store(nodes, false, &mut rng)?,
                Case::SetBack => self.set_back(nodes, &mut rng)?,
                Case::Move => nodes[0] = self.move_store(nodes[0], &mut rng)?,
            }
        }
        self.faults.duration = self.schedule.now();
        Ok(())
    }

    fn clone_store(
        &mut self,
        [original, near, far]: [usize; 3],
        is_fresh: bool,
        rng: &mut SmallRng,
    ) -> Result<(), String> {
        let clone = self.add_copy_of(original);
        self.nodes[clone].set_copy(true);
        if is_fresh {
            self.start_node(clone)?;
            self.wait_until_shut_out(clone)?;
        } else {
            self.outdate_copies_of(original)?;
        }
        // The clone is alone, or it would be a majority with `near`.
        let cut_off = &[clone, near][..rng.random_range(1..=2)];
        let others = [original, far, near].into_iter();
        let others = others.filter(|it| !cut_off.contains(it));
        let pairs = others.flat_map(|a| cut_off.iter().flat_map(move |b| [(a, *b), (*b, a)]));
        let cuts = Vec::from_iter(pairs);
        cuts.iter().for_each(|(from, to)| self.net.cut(*from, *to));
        self.counts.partitions += 1;
        let restarted = [original, near].map(|node| rng.random_bool(0.4).then_some(node));
        for node in restarted.into_iter().flatten() {
            self.crash_node(node, rng.random());
        }
        let starting = restarted.into_iter().flatten().chain([clone]);
        self.start_in_any_order(starting.collect(), rng)?;
        self.run_for(rng.random_range(SEC..4 * SEC))?;
        cuts.iter().for_each(|(from, to)| self.net.mend(*from, *to));
        self.wait_until_shut_out(clone)
    }

    fn set_back(
        &mut self,
        [victim, lagging, last]: [usize; 3],
        rng: &mut SmallRng,
    ) -> Result<(), String> {
        let mut directory = Directory::copy_of(&self.nodes[victim]);
        self.outdate_copies_of(victim)?;
        self.crash_node(lagging, rng.random());
        self.run_for(rng.random_range(SEC..2 * SEC))?;
        self.crash_node(victim, rng.random());
        self.crash_node(last, rng.random());

        directory.exchange(&mut self.nodes[victim]);
        self.nodes[victim].set_copy(true);
        self.start_in_any_order(vec![victim, lagging], rng)?;
        self.wait_until_shut_out(victim)?;
        self.start_node(last)?;
        self.run_for(rng.random_range(0..2 * SEC))?;

        directory.exchange(&mut self.nodes[victim]);
        self.nodes[victim].set_copy(false);
        self.start_node(victim)
    }

    /// Returns the store's new machine.
    fn move_store(&mut self, old: usize, rng: &mut SmallRng) -> Result<usize, String> {
        self.crash_node(old, rng.random());
        let new = self.add_copy_of(old);
        self.nodes[new].log_copy = self.nodes[old].log_copy.clone();
        self.nodes[old].set_copy(true);
        self.start_in_any_order(vec![new], rng)?;
        Ok(new)
    }

    /// Adds a stopped machine with a copy of the directory of `original`.
    fn add_copy_of(&mut self, original: usize) -> usize {
        let (new, store) = (self.add_node(), self.nodes[original].store);
        Directory::copy_of(&self.nodes[original]).exchange(&mut self.nodes[new]);
        // A process takes its boot id from these two, and no other may have the same.
        (self.nodes[new].store, self.nodes[new].incarnation) = (store, (new as u64) << 16);
        new
    }

    /// Runs until `node` has made a further entry durable, and the other stores have had the time to mark that.
    fn outdate_copies_of(&mut self, node: usize) -> Result<(), String> {
        let log = self.nodes[node].log_copy.clone();
        let copied = log.lock().expect("one thread").written.clone();
        self.wait_for("a write", |_| {
            let durable = &log.lock().expect("one thread").durable;
            let mut ends = copied.iter().map(|(range, it)| (range, it.last()));
            ends.any(|(range, end)| durable.get(range).is_some_and(|it| it.last() > end))
        })?;
        self.run_for(MARKED_WITHIN)
    }

    /// Starts these machines, at once or with pauses between them.
    fn start_in_any_order(
        &mut self,
        mut nodes: Vec<usize>,
        rng: &mut SmallRng,
    ) -> Result<(), String> {
        nodes.shuffle(rng);
        for node in nodes {
            let pause_max = [0, SEC / 10, 2 * SEC][rng.random_range(0..3)];
            self.run_for(rng.random_range(0..=pause_max))?;
            self.start_node(node)?;
        }
        Ok(())
    }

    fn wait_until_shut_out(&mut self, copy: usize) -> Result<(), String> {
        self.wait_for("the end of a copy", |it| {
            it.nodes[copy].program.is_none() || it.counts.links_of_copies > 0
        })?;
        if self.counts.links_of_copies > 0 {
            return Err(format!("n{copy} is a copy, and a store takes its link"));
        }
        self.counts.ended_copies += 1;
        Ok(())
    }
}

impl Node {
    /// A copy is no member for the checks, and the nemesis does not start it.
    fn set_copy(&mut self, is_copy: bool) {
        (self.is_copy, self.wiped) = (is_copy, is_copy);
    }
}
