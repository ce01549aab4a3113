//! Reads at followers: the leader names an index, and a follower that has applied it reads its own state (`docs/design/follower-reads.md`).
//!
//! Invariants:
//! - index-covers-all-seen: a leader publishes an entry's index before anybody can see the entry, and names it only under its lease.
//!   The answer has each lock key that was held at that index.
//! - window-is-whole: a follower reads for an index only within its [window](crate::shared::FollowerWindow). The state is then whole, has
//!   that entry, and has no lock that is newer. So no transaction has committed that the read would miss, and whose successor it would see.

use super::Replica;
use crate::bugs::{self, Bug};
use crate::event::ClockReading;
use crate::reader::LocalReader;
use crate::shared::SharedRangeState;
use bytes::Bytes;
use rangekv_proto::read_index::{ReadIndex, decode_question};
use rangekv_proto::{ClusterVersion, EvaluatorId, RangeId};
use std::sync::atomic::Ordering::Relaxed;

/// Telling the followers of a commit costs about as much as they save on so many reads.
const READS_PER_COMMIT: i64 = 32;
/// The leader judges that by about so many of its last entries, and by whether a follower has asked within so many nanoseconds.
const ENTRIES_JUDGED: i64 = 16;
const ASKED_WITHIN_NS: u64 = 1_000_000_000;

/// How much a leader's followers read.
#[derive(Default)]
pub(super) struct FollowerDemand {
    /// The range's counts of reads at the last proposal: those at followers, and all.
    seen: (u64, u64),
    asked_until_ns: u64,
    /// The reads beyond [`READS_PER_COMMIT`] for each entry.
    surplus: i64,
}

impl FollowerDemand {
    /// Counts a proposal. Returns whether followers should hear of its commit at once, because they can't read until then.
    pub fn wants_commit(&mut self, cell: &SharedRangeState, now_ns: u64) -> bool {
        let counts = (cell.granted_reads.load(Relaxed), cell.reads());
        let (granted, all) = std::mem::replace(&mut self.seen, counts);
        if granted != counts.0 {
            self.asked_until_ns = now_ns + ASKED_WITHIN_NS;
        }
        let most = ENTRIES_JUDGED * READS_PER_COMMIT;
        let surplus = self.surplus.saturating_add_unsigned(counts.1 - all);
        self.surplus = (surplus - READS_PER_COMMIT).clamp(-most, most);
        self.surplus > 0 && now_ns < self.asked_until_ns
    }
}

impl Replica {
    /// Lets readers use the applied state, if this is a sound follower. That state must be visible.
    pub(super) fn open_window(&self) {
        let is_whole =
            self.descriptor.is_some() && self.arrival.is_none() && !self.collected.complete;
        // The leader of a quiesced range has no lease.
        if is_whole && self.lead.is_none() && !self.sleep.quiesced && !self.check.is_suspect() {
            self.cell.window.open(self.applied.index);
        }
    }
}

impl LocalReader {
    /// A leader's answer to a [question](rangekv_proto::read_index). `now` reads the clock.
    pub fn read_indexes(&self, question: &[u8], now: impl Fn() -> ClockReading) -> Bytes {
        let index = |(range, reads)| self.read_index(range, reads, &now).unwrap_or_default();
        let indexes = decode_question(question).map(index);
        indexes.flat_map(ReadIndex::encode).collect()
    }

    // read-then-validate, as in `crate::reader`.
    fn read_index(
        &self,
        range: RangeId,
        reads: u64,
        now: impl Fn() -> ClockReading,
    ) -> Option<ReadIndex> {
        let cell = self.shared.cell(range)?;
        let (generation, lease_until_ns) = (cell.generation(), cell.lease_until_ns());
        let (route, index, held) = (cell.route()?, cell.applied(), self.shared.marks.held());
        let now = now();
        // Between two entries, a transaction could have taken or released its lock keys unseen.
        let is_valid = cell.applied() == index
            && cell.generation() == generation
            && (now.mono_ns < lease_until_ns || bugs::active(Bug::IndexWithoutLease));
        // A fenced store may not know that a restore has closed a database.
        let leader = route
            .leader
            .filter(|_| is_valid && cell.fenced.read().is_empty())?;
        cell.granted_reads.fetch_add(reads, Relaxed);
        Some(ReadIndex {
            version: route.range.epoch.version,
            term: leader.term,
            index,
            time_ms: self.shared.time_ms(now),
            held: if bugs::active(Bug::FollowerIgnoresLocks) {
                0
            } else {
                held
            },
        })
    }

    /// Whether a read is likely to succeed at this store's follower, and so should ask the leader for its index.
    pub fn may_read_as_follower(
        &self,
        range: RangeId,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> bool {
        let model = self.evaluators.get(evaluator);
        self.shared.cluster_version() >= ClusterVersion::FOLLOWER_READS
            && (self.shared.cell(range)).is_some_and(|it| it.window.is_worth_asking())
            && model.is_some_and(|it| it.is_for_followers(command))
    }

    /// Notes how a read for the leader's answer has ended.
    pub fn note_follower_read(&self, range: RangeId, leader: &ReadIndex, is_served: bool) {
        let metrics = &self.shared.metrics;
        if is_served {
            metrics.follower_reads.increment();
        } else {
            metrics.follower_reads_forwarded.increment();
        }
        if let Some(cell) = self.shared.cell(range) {
            cell.window.note(is_served, leader.time_ms);
        }
    }
}
