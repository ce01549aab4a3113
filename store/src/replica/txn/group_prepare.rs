//! Lets the `Prepare` of a group wait for its lock keys. Groups have hundreds of keys, so they meet each other all the time.
//!
//! This is deadlock prevention by timestamps (Rosenkrantz, Stearns and Lewis, 1978). Timestamps only decide who waits and who is
//! refused, so wrong clocks can't make an answer wrong.
//!
//! Invariant (groups-wait-for-older): a group waits only for older groups, for other attempts that are prepared and so wait for
//! nothing, and for commands that wait only for these. So groups form no cycle. A waiting command that finds further lock keys
//! can close one, which [`GROUP_WAITS_NS`] ends.

use super::super::lock_table::{AccessSet, LockAccess, LockHolder, LockRequester, NEW};
use super::super::{ReceivedRequest, Replica, ReplicaContext};
use super::{Answer, LeaderTxnState};
use crate::metrics::Vote;
use crate::txn_records::Attempt;
use bytes::Bytes;
use rangekv_model::eval::Evaluator;
use std::collections::BTreeMap;

/// A group waits for no lock that is so old, and no longer than this for one holder, ns. Its other members wait with it.
pub(super) const GROUP_WAITS_NS: u64 = 2_000_000_000;

/// What a lock key of a group depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyDependencies {
    /// The set of participants of all commands that name it.
    pub participants: u64,
    /// These commands all have the same outcome. Otherwise they may only read it.
    pub may_write: bool,
}

/// What each lock key of a group needs, given the participants that each command needs. Empty for other attempts.
pub(super) fn needs_by_lock_key(
    model: &dyn Evaluator,
    commands: &[Bytes],
    needs: &[u64],
) -> BTreeMap<Bytes, KeyDependencies> {
    let mut lock_keys = BTreeMap::new();
    for (command, &participants) in commands.iter().zip(needs) {
        for lock_key in model.named(command) {
            let known = lock_keys.entry(lock_key).or_insert(KeyDependencies {
                participants,
                may_write: true,
            });
            known.may_write &= known.participants == participants;
            known.participants |= participants;
        }
    }
    lock_keys
}

/// Orders groups from the oldest to the youngest.
fn seniority(group: Attempt) -> (u64, Attempt) {
    (group.number, group)
}

impl LeaderTxnState {
    fn may_wait_for(&self, group: Attempt, holder: LockHolder, now_ns: u64) -> bool {
        let LockHolder::Attempt(other) = holder else {
            return false;
        };
        let is_young = self
            .participant_of(other)
            .map(|it| now_ns < it.since_ns + GROUP_WAITS_NS);
        if other.is_group() {
            seniority(other) < seniority(group) && is_young != Some(false)
        } else {
            is_young == Some(true)
        }
    }
}

impl Replica {
    /// Returns the `Prepare` of a group if all these lock keys are free for it. Otherwise the request waits, or is refused.
    pub(super) fn admit_group<'a>(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        waiter: ReceivedRequest,
        group: Attempt,
        lock_keys: impl Iterator<Item = &'a Bytes>,
    ) -> Option<ReceivedRequest> {
        let lead = self.lead.as_mut().expect("only a leader votes");
        let (who, place, now_ns) = (LockRequester::Attempt(group), waiter.place, ctx.now.mono_ns);
        if lead.table.is_empty() {
            return Some(waiter);
        }
        let wanted = AccessSet {
            lock_keys: lock_keys
                .map(|lock_key| (lock_key.clone(), LockAccess::Write))
                .collect(),
            spans: Vec::new(),
        };
        if lead.table.obstacle(who, &wanted, place).is_none() {
            return Some(waiter);
        }
        let is_forbidden = |holder| !lead.txns.may_wait_for(group, holder, now_ns);
        let is_younger = |other: &Attempt| other.is_group() && seniority(*other) > seniority(group);
        match lead.table.find_ahead(&wanted, place, is_forbidden) {
            None if lead.table.waiting() >= ctx.config.waiting_max => {
                self.refuse_crowded(waiter, ctx.config.waiting_max)
            }
            None => {
                ctx.metrics.lock_waits.increment();
                lead.table.wait(waiter, who, place, wanted, false, now_ns);
            }
            Some((_, LockHolder::Attempt(other))) if is_younger(&other) => {
                let mut younger: Vec<Attempt> =
                    lead.table.waiting_attempts().filter(is_younger).collect();
                if !younger.contains(&other) {
                    ctx.metrics.votes.of(Vote::Locked).increment();
                    let timestamp = other.timestamp().unwrap_or(0);
                    self.answer_now(ctx, waiter, Answer::Overtaken(timestamp));
                    return None;
                }
                // They hold nothing here, so they can queue again behind this one.
                younger.sort_unstable_by_key(|it| seniority(*it));
                let behind = younger
                    .into_iter()
                    .flat_map(|it| lead.table.take_requests_of(it));
                let behind: Vec<ReceivedRequest> = behind
                    .map(|it| ReceivedRequest { place: NEW, ..it })
                    .collect();
                for waiter in std::iter::once(waiter).chain(behind) {
                    self.admit(ctx, waiter, false);
                }
            }
            Some((lock_key, _)) => self.locked(ctx, waiter, group, lock_key),
        }
        None
    }
}
