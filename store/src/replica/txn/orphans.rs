//! Finds transactions that nobody seems to end, and requests that have waited too long for one.
//!
//! A leader ends no transaction by itself: that takes the answers of all its participants. It names the transaction to its
//! process ([`OrphanedTxnAttempt`]), which asks them. Ages are monotonic times since this leader learned of a lock.

use super::super::lock_table::LockRequester;
use super::super::{Replica, ReplicaContext};
use super::group_prepare::GROUP_WAITS_NS;
use super::{Answer, OLD_NS};
use crate::event::ClockReading;
use crate::metrics::Refusal;
use crate::txn_records::Attempt;
use rangekv_proto::{BusyReason, OrphanedTxnAttempt, RequestBody, RequestError};

/// Somebody has waited so long for a lock key of the transaction, ns.
const AWAITED_NS: u64 = 500_000_000;
/// Its lock keys have been locked for so long, ns.
const LOCKED_NS: u64 = 5_000_000_000;
/// Its mark is so old, ns.
const MARKED_NS: u64 = 10_000_000_000;
/// After this time, ns, no gateway asks any more what has become of its transaction: see `MARKS_KEPT_MS` in
/// `router/src/txn/lock_resolver/mod.rs`. A mark so old has lost its `Forget` to a change of leaders, or its gateway for good.
const FORGOTTEN_NS: u64 = 30_000_000_000;
/// A request waits so long for one transaction, ns. Its gateway then knows that nothing was written, before it has to give up
/// the request.
const WAITS_NS: u64 = 4_000_000_000;
/// Others are asked again after this time at the earliest, ns, and then after the time that has passed since the lock
/// was found: a store may be gone for days.
const ASKED_AGAIN_NS: u64 = 1_000_000_000;

/// The process that has begun an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GatewayLiveness {
    /// It is heard, or nothing is known of it.
    Alive,
    /// Its store is silent, or seems to run another process.
    Silent,
    /// Its store is silent, and the connection to it has ended since the attempt began.
    Disconnected,
    /// Its store runs another process, for certain.
    Gone,
}

impl super::LeaderTxnState {
    /// Whether an attempt has held its lock keys for longer than anybody waits, as when another of its ranges has no majority.
    pub(super) fn is_stuck(&self, attempt: Attempt, now_ns: u64) -> bool {
        let prepared = self.participant_of(attempt).filter(|it| !it.is_busy);
        let since_ns = prepared
            .map(|it| it.since_ns)
            .or_else(|| self.workspaces.get(&attempt)?.since_ns);
        since_ns.is_some_and(|it| now_ns >= it + WAITS_NS)
    }

    /// Removes the marks that have stayed only for their idempotency records, and that nobody will ask for.
    fn remove_answered_marks(&mut self, now_ns: u64) {
        let over = self.participants.iter().filter(|(_, it)| {
            it.is_forgotten && (now_ns >= it.since_ns + FORGOTTEN_NS || !self.may_be_asked_for(it))
        });
        for id in Vec::from_iter(over.map(|(id, _)| id.clone())) {
            self.remove_mark(&id, now_ns);
        }
    }
}

impl Replica {
    /// Whether anything is to be looked at.
    pub(crate) fn has_transactions(&self) -> bool {
        let lead = self.lead.as_ref().filter(|lead| lead.ready);
        lead.is_some_and(|lead| {
            !lead.txns.is_empty() || !lead.table.is_empty() || !lead.parked.is_empty()
        })
    }

    /// How many participants of transactions, reservations and waiting requests a leader has.
    pub fn transactions(&self) -> usize {
        let lead = self.lead.as_ref();
        lead.map_or(0, |lead| lead.txns.len() + lead.table.waiting())
    }

    /// How many lock keys transactions hold here, and for how long the oldest of them has, ns. Nothing unless this replica leads.
    pub fn locks(&self, now: ClockReading) -> (u64, u64) {
        let lead = self.lead.as_ref();
        let participants = lead
            .into_iter()
            .flat_map(|lead| lead.txns.participants.values());
        let held = participants.filter(|participant| !participant.locked.is_empty());
        held.fold((0, 0), |(lock_keys, oldest_ns), participant| {
            let age_ns = now.mono_ns.saturating_sub(participant.since_ns);
            (
                lock_keys + participant.locked.len() as u64,
                oldest_ns.max(age_ns),
            )
        })
    }

    /// How many participants have held lock keys for long.
    pub fn old_transactions(&self) -> usize {
        self.lead.as_ref().map_or(0, |lead| lead.txns.old)
    }

    /// Called at each tick. Returns the transactions that somebody should end.
    pub(crate) fn look_after_transactions(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        gateway: &dyn Fn(Attempt, u64) -> GatewayLiveness,
    ) -> Vec<OrphanedTxnAttempt> {
        let now_ns = ctx.now.mono_ns;
        let descriptor = self.descriptor.as_ref().expect("a leader is initialised");
        // Other stores need not send keepalives to this one.
        let gateway = |attempt: Attempt, since_ns| match gateway(attempt, since_ns) {
            GatewayLiveness::Silent if descriptor.replica_on(attempt.store).is_none() => {
                GatewayLiveness::Alive
            }
            gateway => gateway,
        };
        let lead = self.lead.as_mut().expect("only a leader has transactions");
        let reserved_ns = ctx.config.reserved_ms * 1_000_000;
        let is_over = |(attempt, workspace): (&Attempt, &super::TxnWorkspace)| {
            let is_old = now_ns >= workspace.active_ns + reserved_ns && !workspace.is_evaluated;
            let is_absent = gateway(*attempt, workspace.active_ns) != GatewayLiveness::Alive;
            (is_old || is_absent).then_some(*attempt)
        };
        let over: Vec<Attempt> = lead.txns.workspaces.iter().filter_map(is_over).collect();
        lead.txns.remove_answered_marks(now_ns);
        let mut orphans = Vec::new();
        for ((attempt, anchor), participant) in &mut lead.txns.participants {
            let gateway = gateway(*attempt, participant.since_ns);
            let is_newly_gone = gateway == GatewayLiveness::Gone && !participant.told_gone;
            if now_ns < participant.ask_ns && !is_newly_gone || participant.is_forgotten {
                continue;
            }
            let awaited = || {
                let lock_keys = participant.locked.keys();
                let since = lock_keys
                    .filter_map(|lock_key| lead.table.awaited_since(lock_key))
                    .chain(lead.table.shut_out_since(*attempt))
                    .min();
                participant.is_asked_for || since.is_some_and(|since| now_ns >= since + AWAITED_NS)
            };
            let age_ns = now_ns - participant.since_ns;
            let is_mark = !participant.is_prepared() && participant.locked.is_empty();
            let is_old = if !is_mark {
                // A recovery would refuse the participants of a group that wait for their turns.
                let young_ns = if attempt.is_group() {
                    GROUP_WAITS_NS
                } else {
                    AWAITED_NS
                };
                age_ns >= LOCKED_NS || age_ns >= young_ns && awaited()
            } else {
                age_ns >= MARKED_NS
            };
            if !is_old && gateway == GatewayLiveness::Alive || participant.is_busy {
                continue;
            }
            participant.ask_ns = now_ns + age_ns.max(ASKED_AGAIN_NS);
            if is_mark && age_ns < FORGOTTEN_NS {
                // Only a recovery from then on removes the mark, so the growing pauses must not skip that time.
                participant.ask_ns = participant.ask_ns.min(participant.since_ns + FORGOTTEN_NS);
            }
            participant.told_gone = gateway == GatewayLiveness::Gone;
            orphans.push(OrphanedTxnAttempt {
                id: *attempt,
                anchor: anchor.clone(),
                lock_keys: match participant.anchor {
                    Some(_) => Vec::new(),
                    None => participant.locked.keys().cloned().collect(),
                },
                is_gateway_gone: participant.told_gone || is_mark && age_ns >= FORGOTTEN_NS,
            });
        }
        ctx.metrics.orphans.add(orphans.len() as u64);
        lead.tick_waits(now_ns);
        let is_old = |participant: &&super::Participant| {
            !participant.locked.is_empty() && now_ns >= participant.since_ns + OLD_NS
        };
        lead.txns.old = lead.txns.participants.values().filter(is_old).count();
        let timed_out = lead.table.take_timed_out(now_ns, |who| match who {
            LockRequester::Attempt(attempt) if attempt.is_group() => GROUP_WAITS_NS,
            LockRequester::Attempt(_) | LockRequester::Command => WAITS_NS,
        });
        for attempt in over {
            self.drop_steps(attempt);
        }
        for (waiter, lock_key) in timed_out {
            ctx.metrics.activity.waited(&lock_key, WAITS_NS);
            if let RequestBody::Txn(_) = waiter.request.body {
                self.count_wait(ctx, WAITS_NS);
                self.answer_now(ctx, waiter, Answer::Locked(lock_key));
                continue;
            }
            let error = RequestError::Busy {
                reason: BusyReason::KeyLocked,
                // Gateways don't wait so long. The client has waited for seconds, and hears now that nothing was written.
                retry_after_ms: 1000,
            };
            // The commands behind it have waited as long.
            let lead = self.lead.as_mut().expect("a refusal changes no leader");
            let behind = lead
                .request_streams
                .take_queue(waiter.request.request_stream);
            for waiter in std::iter::once(waiter).chain(behind) {
                self.refuse(waiter, Refusal::Locked, error.clone());
            }
        }
        self.refuse_behind_slow(ctx);
        orphans
    }
}
