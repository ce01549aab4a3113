//! Splits a range in two at a key.
//!
//! Propose: the leader checks the epoch (as for any request), that the key lies strictly
//!   inside and separates no records of one lock key (a Redis key from its elements, or a lock from its records), that
//!   each replica gets a new id, and that no membership change is under way.
//!   What the data models need in both halves is proposed first.
//!   Nothing else is proposed in this range until the entry is applied (nothing-behind-a-split, E3).
//! Apply: shrink the left range, create the right one, raise `version` on both, all in the
//!   entry's own write batch, so that a restart sees both or neither (one-batch). No data moves.
//! After apply: the worker starts the right replica. On the leader's store it campaigns at once.
//!
//! Invariant: left.end == right.start; together they cover the parent exactly.

use super::{invalid, ranges_reply};
use crate::bugs::{self, Bug};
use crate::meta::{self, ApplyState};
use crate::payload;
use crate::replica::ready::RoundOutput;
use crate::replica::{ReceivedRequest, Replica, ReplicaContext, copy_mark};
use bytes::Bytes;
use rangekv_proto::internal::admin_command::Split;
use rangekv_proto::{
    INITIAL_INDEX, INITIAL_TERM, RangeDescriptor, RangeId, ReplicaId, RequestError,
};

impl Replica {
    pub(super) fn propose_split(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        split: Split,
    ) {
        let d = self.expect_descriptor();
        if let Err(why) = check_split(ctx, d, &split) {
            return invalid(waiter, why);
        }
        if d.is_joint() || self.raw.raft.has_pending_conf() {
            let why = format!("range {} is changing its members", d.id);
            return waiter.complete(Err(RequestError::busy(why, 100)));
        }
        if self.has_slow_writes() {
            return self.change_after_slow_writes(ctx, waiter, true);
        }
        if self.is_pinned() {
            let why = format!("range {} is part of a merge", d.id);
            return waiter.complete(Err(RequestError::busy(why, 100)));
        }
        let data = payload::encode_split(&split);
        let (left, right) = divide(d, &split);
        let reply = ranges_reply(&[&left, &right]);
        if let Err(error) = self.prepare_split(ctx, &split.key) {
            return waiter.complete(Err(error));
        }
        match self.propose(ctx, |raw| raw.propose(Vec::new(), data)) {
            Some(index) => {
                self.raise_barrier(index);
                self.reply_at(ctx, index, waiter, reply, true);
            }
            None => waiter.complete(Err(self.no_leader())),
        }
    }

    pub(crate) fn apply_split(
        &mut self,
        ctx: &ReplicaContext<'_>,
        split: &Split,
        round: &mut RoundOutput<'_>,
    ) {
        let parent = self.expect_descriptor().clone();
        let (left, right) = divide(&parent, split);
        assert!(
            left.start == parent.start && left.end == right.start && right.end == parent.end,
            "split covers its parent"
        );

        // A reader that saw the old bounds must not validate (lease-ends-first, I8). The right
        // range gets no lease from the left one: its leader earns its own.
        self.cell().clear_lease();
        meta::put_descriptor(&mut round.batch, self.id, &left);

        // The replica ids of the right range are in the order of the parent's replicas.
        let place = parent.replicas.iter().position(|r| r.id == self.id);
        let child = place.map(|i| right.replicas[i].id);
        let tombstone = round.tombstones.get(&right.id);
        let destroyed = tombstone.is_some_and(|t| child.is_none_or(|c| t.replica >= c));
        match child {
            Some(child) if !destroyed && !round.merged.contains_key(&right.id) => {
                let applied = ApplyState {
                    index: INITIAL_INDEX,
                    term: INITIAL_TERM,
                    ..self.applied
                };
                meta::put_descriptor(&mut round.batch, child, &right);
                round
                    .batch
                    .put(meta::applied_key(right.id), applied.encode());
                let ranges = [self.range, right.id];
                copy_mark::inherit(&**ctx.engine, &mut round.batch, ranges, INITIAL_INDEX);
                meta::count_split(&**ctx.engine, &mut round.batch);
                round.born.push(right);
            }
            // The right replica has come and gone already: before a crash, or by a snapshot of its own.
            _ => {
                for (start, end) in meta::spans(&right).all() {
                    round.batch.clear(start, end);
                }
            }
        }
        self.lower_barrier();
        self.remember_split(divide(&parent, split).1);
        self.set_descriptor(left);
        self.read_locks_again();
    }
}

/// Says why `split` can never be carried out on the range `d`.
fn check_split(ctx: &ReplicaContext<'_>, d: &RangeDescriptor, split: &Split) -> Result<(), String> {
    if d.id == rangekv_proto::PLACEMENT_RANGE {
        return Err("range 1 is the placement driver's own and is never split".into());
    }
    if !d.contains(&split.key) || split.key == d.start {
        return Err(format!(
            "split key {:?} does not lie strictly inside range {} [{:?}, {:?})",
            split.key, d.id, d.start, d.end
        ));
    }
    let lock_key = ctx.evaluators.lock_key(&split.key);
    if lock_key.len() < split.key.len() {
        return Err(format!(
            "a split at {:?} would part the records of {:?}, which belong together",
            split.key,
            Bytes::copy_from_slice(lock_key)
        ));
    }
    if split.new_replicas.len() != d.replicas.len() || split.new_range == 0 {
        return Err(format!(
            "split of {} replicas names {} new ids",
            d.replicas.len(),
            split.new_replicas.len()
        ));
    }
    Ok(())
}

/// The two ranges of a split, left and right.
fn divide(parent: &RangeDescriptor, split: &Split) -> (RangeDescriptor, RangeDescriptor) {
    let mut left = parent.clone();
    if !bugs::active(Bug::SplitWithoutEpoch) {
        left.epoch.version += 1;
    }
    let mut right = left.clone();
    left.end = split.key.clone();
    right.start = split.key.clone();
    right.id = RangeId(split.new_range);
    for (replica, id) in right.replicas.iter_mut().zip(&split.new_replicas) {
        replica.id = ReplicaId(*id);
    }
    (left, right)
}
