//! Invariants that must hold across the cluster at every moment. Each check is incremental: it looks at the
//! last change on one store.
//!
//! - There is at most one leader per range and term (election safety).
//! - All replicas of a range apply the same entry at an index (state machine safety).
//! - Term, commit index and applied index of a replica never decrease while its process runs. Term and vote
//!   don't go back in a crash either, which follows from the next invariant.
//! - A message is sent only when its claims are durable: its term, the vote that it grants, the entries that it
//!   acknowledges (Raft §5.1, Fig. 2).
//! - No message has a commit index beyond what its sender has applied (applied-before-advertised, I1).
//! - The ranges of a store don't overlap, and none begins among the records of one lock key ([`Worker::check_bounds`]).
//! - A range that is frozen for a merge has no lease.
//! - At any true time, at most one store may answer reads of a key without asking others.

use crate::world::clock::Clock;
use crate::world::log::{EntryHash, LogCopy};
use crate::world::schedule::Time;
use bytes::Bytes;
use raft::eraftpb::MessageType;
use rangekv_proto::{INITIAL_INDEX, PLACEMENT_RANGE, RangeDescriptor, RangeId, ReplicaId};
use rangekv_store::event::ClockReading;
use rangekv_store::meta::MergeRole;
use rangekv_store::wire::{EnvelopePayload, RaftEnvelope};
use rangekv_store::worker::{ReplicaSummary, Worker};
use std::collections::BTreeMap;

type Group<'a> = ReplicaSummary<&'a RangeDescriptor>;

/// A replica's state when it was last checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    replica: ReplicaId,
    term: u64,
    committed: u64,
    applied: u64,
    is_leader: bool,
    quiesced: bool,
}

/// What is remembered of a replica, so that only its changes are checked.
#[derive(Default)]
struct Known {
    seen: Option<Seen>,
    /// Start and end of its range; `None` while it is uninitialised.
    bounds: Option<(Bytes, Bytes)>,
    /// The end of its lease on its store's clock,
    lease_until_ns: u64,
    /// and in true time. 0 = none.
    lease_until: Time,
}

impl Known {
    /// The bounds of the keys on which the replica has a lease at `now`.
    fn leased(&self, now: Time) -> Option<&(Bytes, Bytes)> {
        self.bounds.as_ref().filter(|_| self.lease_until > now)
    }
}

/// Applied entries of a range, by index.
#[derive(Default)]
struct AppliedLog {
    entries: BTreeMap<u64, EntryHash>,
}

/// The checker of the invariants that must hold across the cluster at every moment.
#[derive(Default)]
pub struct Checks {
    leaders: BTreeMap<(RangeId, u64), ReplicaId>,
    /// The terms of range 1, and when the first leader of each was seen.
    placement_terms: BTreeMap<u64, Time>,
    applied: BTreeMap<RangeId, AppliedLog>,
    known: Vec<BTreeMap<RangeId, Known>>,
    /// Elections seen.
    pub elections: u64,
    /// Comparisons of an applied entry with that of another replica.
    pub compared: u64,
    /// How often a leader was seen to quiesce its group.
    pub quiesced: u64,
    /// How often a quiesced replica was seen to wake.
    pub woken: u64,
}

/// A change of a replica, for the event hash.
pub struct Changed {
    /// The range of the replica.
    pub range: RangeId,
    /// Term, commit and applied index.
    pub position: (u64, u64, u64),
    /// Whether the replica leads now.
    pub is_leader: bool,
}

impl Checks {
    /// Adds a store.
    pub fn add_node(&mut self) {
        self.known.push(BTreeMap::new());
    }

    /// Forgets the state and the leases of a store whose process has ended.
    pub fn crashed(&mut self, node: usize) {
        self.known[node].clear();
    }

    /// Checks a store after an event there.
    pub fn observe(
        &mut self,
        node: usize,
        now: Time,
        worker: &Worker,
        log_copy: &LogCopy,
        clock: &Clock,
        changed: &mut Vec<Changed>,
    ) -> Result<(), String> {
        // While they are taken out, `self.known` has the replicas of the other stores.
        let mut own = std::mem::take(&mut self.known[node]);
        let (mut count, mut has_new_bounds, mut outcome) = (0, false, Ok(()));
        let mut check = |group: &Group<'_>| {
            count += 1;
            let known = own.entry(group.range).or_default();
            changed.extend(self.check_progress(node, now, group, known, log_copy)?);
            let bounds = group.descriptor.map(|d| (&d.start, &d.end));
            let are_new = known.bounds.as_ref().map(|(start, end)| (start, end)) != bounds;
            if are_new {
                known.bounds = bounds.map(|(start, end)| (start.clone(), end.clone()));
                has_new_bounds = true;
            }
            if are_new || known.lease_until_ns != group.lease_until_ns {
                let cell = worker.shared().cell(group.range);
                assert_eq!(
                    cell.map(|cell| cell.lease_until_ns()),
                    Some(group.lease_until_ns),
                    "range {}: readers see another lease than the replica",
                    group.range
                );
                known.lease_until_ns = group.lease_until_ns;
                known.lease_until = match group.lease_until_ns {
                    0 => 0,
                    until_ns => clock.when(until_ns),
                };
                self.check_lease(node, now, group.range, known)?;
            }
            match group.merging {
                Some(MergeRole::Frozen { .. }) if known.lease_until > now => Err(format!(
                    "node {node} has a lease on range {}, which is frozen",
                    group.range
                )),
                _ => Ok(()),
            }
        };
        worker.each_group(clock.read(now), |group| {
            if outcome.is_ok() {
                outcome = check(group);
            }
        });
        if own.len() > count {
            let groups = worker.groups(clock.read(now));
            own.retain(|range, _| groups.iter().any(|g| g.range == *range));
        }
        self.known[node] = own;
        if has_new_bounds && outcome.is_ok() {
            worker.check_bounds();
        }
        outcome
    }

    /// The applied index of a replica when its store was last observed.
    pub fn applied(&self, node: usize, range: RangeId) -> Option<u64> {
        Some(self.known[node].get(&range)?.seen?.applied)
    }

    /// Checks a replica's role, term and indexes. Returns them if they have changed.
    #[inline]
    fn check_progress(
        &mut self,
        node: usize,
        now: Time,
        group: &Group<'_>,
        known: &mut Known,
        log_copy: &LogCopy,
    ) -> Result<Option<Changed>, String> {
        let is = Seen {
            replica: group.replica,
            term: group.term,
            committed: group.committed,
            applied: group.applied.0,
            is_leader: group.is_leader,
            quiesced: group.quiesced,
        };
        if known.seen == Some(is) {
            return Ok(None);
        }
        let was = known.seen.replace(is);
        let was = was.filter(|was| was.replica == is.replica);
        let was_quiesced = was.is_some_and(|was| was.quiesced);
        self.quiesced += u64::from(is.is_leader && is.quiesced && !was_quiesced);
        self.woken += u64::from(was_quiesced && !is.quiesced);
        if let Some(was) = was
            && (is.term < was.term || is.committed < was.committed || is.applied < was.applied)
        {
            return Err(format!(
                "node {node} {} went back in range {}: {was:?} → {is:?}",
                is.replica, group.range
            ));
        }
        if is.is_leader {
            self.check_leader(group)?;
            if group.range == PLACEMENT_RANGE {
                self.placement_terms.entry(group.term).or_insert(now);
            }
        }
        // Entries applied before this process started have been compared already.
        let before = was.map_or(is.applied, |was| was.applied);
        self.compare_applied(node, group, log_copy, before)?;
        Ok(Some(Changed {
            range: group.range,
            position: (is.term, is.committed, is.applied),
            is_leader: is.is_leader,
        }))
    }

    /// The first term after `term` in which range 1 had a leader, and when that was.
    pub fn succeeded(&self, range: RangeId, term: u64) -> Option<(u64, Time)> {
        assert_eq!(range, PLACEMENT_RANGE, "no other range's terms are kept");
        let mut later = self.placement_terms.range(term + 1..);
        later.next().map(|(term, at)| (*term, *at))
    }

    fn check_leader(&mut self, group: &Group<'_>) -> Result<(), String> {
        let first = self
            .leaders
            .entry((group.range, group.term))
            .or_insert_with(|| {
                self.elections += 1;
                group.replica
            });
        if *first != group.replica {
            return Err(format!(
                "two leaders of range {} in term {}: replicas {first} and {}",
                group.range, group.term, group.replica
            ));
        }
        Ok(())
    }

    fn compare_applied(
        &mut self,
        node: usize,
        group: &Group<'_>,
        log_copy: &LogCopy,
        before: u64,
    ) -> Result<(), String> {
        let Some(log) = log_copy.written.get(&group.range) else {
            return Ok(());
        };
        let applied = self.applied.entry(group.range).or_default();
        for index in before.max(INITIAL_INDEX) + 1..=group.applied.0 {
            let Some(entry) = log.entry(index) else {
                continue;
            };
            match applied.entries.get(&index) {
                None => {
                    applied.entries.insert(index, entry);
                }
                Some(other) if *other == entry => self.compared += 1,
                Some(other) => {
                    return Err(format!(
                        "node {node} applied another entry {index} of range {} than others: \
                         (term, hash) {entry:x?} instead of {other:x?}",
                        group.range
                    ));
                }
            }
        }
        Ok(())
    }

    /// A lease must not overlap the lease of another store in both true time and keys. Two can come to overlap only when one of
    /// them changes.
    fn check_lease(
        &self,
        node: usize,
        now: Time,
        range: RangeId,
        own: &Known,
    ) -> Result<(), String> {
        let Some((start, end)) = own.leased(now) else {
            return Ok(());
        };
        let overlaps = |(other_start, other_end): &(Bytes, Bytes)| {
            (other_end.is_empty() || start < other_end) && (end.is_empty() || other_start < end)
        };
        for (other_node, replicas) in self.known.iter().enumerate() {
            for (other_range, other) in replicas {
                if other.leased(now).is_some_and(overlaps) {
                    return Err(format!(
                        "two leases at once: node {node} on range {range} until {} ns, node {other_node} on range \
                         {other_range} until {} ns",
                        own.lease_until, other.lease_until
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Checks that the claims of a message are durable when it leaves its store.
pub fn check_departure(
    envelope: &RaftEnvelope,
    log_copy: &LogCopy,
    applied: Option<u64>,
) -> Result<(), String> {
    let EnvelopePayload::Raft(message) = &envelope.payload else {
        return Ok(());
    };
    let kind = message.get_msg_type();
    if matches!(
        kind,
        MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
    ) {
        // These messages promise nothing, and carry a future term that no replica has.
        return Ok(());
    }
    let range = envelope.range;
    let nothing = Default::default();
    let log = log_copy.durable.get(&range).unwrap_or(&nothing);
    let complain = |what: String| {
        Err(format!(
            "range {range}: {kind:?} of replica {} to {} in term {} leaves, but {what}",
            envelope.from, envelope.to, message.term
        ))
    };
    // A message that only rejects may carry term 0.
    if log.term < message.term {
        return complain(format!("the term on disk is {}", log.term));
    }
    match kind {
        MessageType::MsgRequestVote if log.term == message.term && log.vote != envelope.from.0 => {
            complain(format!("the vote on disk is for {}", log.vote))
        }
        MessageType::MsgRequestVoteResponse
            if !message.reject && log.term == message.term && log.vote != envelope.to.0 =>
        {
            complain(format!("the vote on disk is for {}", log.vote))
        }
        // A new range begins with the state of the range from which it was split, before its own log has
        // entries.
        MessageType::MsgAppendResponse
            if !message.reject
                && log.term == message.term
                && log.last().max(INITIAL_INDEX) < message.index =>
        {
            complain(format!(
                "the log on disk ends at {} before {}",
                log.last(),
                message.index
            ))
        }
        MessageType::MsgAppend | MessageType::MsgHeartbeat => match applied {
            Some(applied) if message.commit > applied => complain(format!(
                "advertises commit {} beyond applied {applied} (applied-before-advertised)",
                message.commit
            )),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

/// Formats a machine's monotonic time for messages.
pub fn show(now: ClockReading) -> String {
    format!(
        "{}.{:03} s",
        now.mono_ns / 1_000_000_000,
        now.mono_ns / 1_000_000 % 1_000
    )
}
