//! Group commit: the independent transactions of all connections of a process share their messages, log entries and lock records.
//!
//! A transaction is *independent* if no command of it needs the reply to another, as in Granola (Cowling and Liskov, 2012): `MSET`, most
//! `EXEC`s, and pipelines. Those that have arrived while a group was under way form the next [`group`].
//!
//! Invariants:
//! - Each member is answered once.
//! - A member joins another group, or is given back to its gateway, only after a participant that it needs has refused for good.
//! - A member has one deadline for all its groups. Only a leader that says that it is at work puts it off.

mod group;

use super::expiring_set::ExpiringSet;
use super::run::TxnIo;
use super::snapshot_read::SnapshotReplies;
use super::work::{SubRequest, lock_keys_of};
use super::{SharedTxnState, TxnAttemptId};
use bytes::Bytes;
use group::CommitGroup;
use parking_lot::Mutex;
use rangekv_proto::{EvaluatorId, ReplySink, Response, TraceMark};
use std::collections::VecDeque;
use std::sync::Arc;

/// The most lock keys of a group, and so of a member.
pub const LOCK_KEYS_MAX: usize = 1024;
/// A new group starts at once while the members under way have fewer lock keys than this. Otherwise it waits for them.
const BUSY_LOCK_KEYS: usize = 16;
/// A lock key is contended if groups wait for it twice within so many milliseconds.
const CONTENDED_MS: u64 = 50;
/// After a group of so many members, the next one waits for their clients to come back. Otherwise they would form two groups that take turns.
const DELAY_MEMBERS_MIN: usize = 4;
/// It waits for this part of the time that the last group took, and for so many milliseconds, at most.
const DELAY_DIVISOR: u64 = 3;
const DELAY_MS_MAX: u64 = 100;

/// An independent transaction.
pub struct IndependentTxn {
    /// The model that evaluates its commands.
    pub evaluator: EvaluatorId,
    /// At least one command. They use only the lock keys that they name.
    pub sub_requests: Vec<SubRequest>,
    /// A sequencer could run it, which is faster on contended lock keys.
    pub may_be_forwarded: bool,
    /// How long it waits for silent leaders, in ms from its first group on.
    pub timeout_ms: u64,
    /// Of its trace.
    pub mark: TraceMark,
}

/// A transaction that waits for a group, or is in one.
pub struct GroupMember {
    transaction: IndependentTxn,
    lock_keys: usize,
    tries: u32,
    /// When its outcome counts as unknown, if votes are missing; `None` = it has been in no group yet.
    deadline_ms: Option<u64>,
    sink: Arc<dyn ReplySink>,
    ticket: GroupTicket,
}

/// Lets a gateway fetch the answer to its [`GroupMember`].
#[derive(Clone)]
pub struct GroupTicket {
    token: u64,
    answer: Arc<Mutex<Option<SnapshotReplies>>>,
}

impl IndependentTxn {
    /// Hands the transaction to the process's [`GroupCommit`]; `None` if there is none. `sink` gets a response when it is answered.
    pub fn join(self, shared: &SharedTxnState, sink: &Arc<dyn ReplySink>) -> Option<GroupTicket> {
        let ticket = GroupTicket {
            token: shared.take_tokens(1),
            answer: Arc::default(),
        };
        let lock_keys = lock_keys_of(&self.sub_requests).count();
        shared.join_group.get()?(GroupMember {
            transaction: self,
            lock_keys,
            tries: 0,
            deadline_ms: None,
            sink: sink.clone(),
            ticket: ticket.clone(),
        });
        Some(ticket)
    }
}

impl GroupTicket {
    /// The answer, if the response with this token announces it. An empty reply stands for one that is lost. After a
    /// [conflict](super::TxnFailure::Conflict) the transaction has had no effect.
    pub fn take(&self, token: u64) -> Option<SnapshotReplies> {
        (token == self.token).then(|| self.answer.lock().take())?
    }
}

impl GroupMember {
    /// Whether its connection is still there.
    fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.ticket.answer) > 1
    }

    fn names(&self, lock_key: &Bytes) -> bool {
        lock_keys_of(&self.transaction.sub_requests).any(|(own, _)| own == lock_key)
    }
}

/// Commits the independent transactions of a process in groups that share messages and log entries.
pub struct GroupCommit {
    running: Vec<CommitGroup>,
    coordinator: GroupCoordinator,
    /// The batching delay: until this time, the next group waits for the clients that have just been answered.
    delay_until_ms: u64,
}

/// The state that all groups of a process share.
struct GroupCoordinator {
    shared: Arc<SharedTxnState>,
    queue: VecDeque<GroupMember>,
    /// Their gateways are woken at the end of the turn.
    answered: Vec<GroupMember>,
    /// How many more members were answered than have come, since the last group began.
    expected: usize,
    /// The lock keys that groups have just waited for.
    awaited: ExpiringSet,
    /// The highest timestamp that was used or heard of.
    latest_us: u64,
    /// What is added to the monotonic clock for a timestamp. It only grows, so all processes follow the fastest clock.
    offset_us: u64,
}

impl GroupCoordinator {
    fn answer(&mut self, member: GroupMember, answer: SnapshotReplies) {
        *member.ticket.answer.lock() = Some(answer);
        member.sink.deposit(member.ticket.token, Ok(Bytes::new()));
        self.answered.push(member);
        self.expected += 1;
    }

    fn next_id(&mut self, mono_us: u64) -> TxnAttemptId {
        self.offset_us = self.offset_us.max(self.latest_us.saturating_sub(mono_us));
        self.latest_us = (mono_us + self.offset_us).max(self.latest_us + 1);
        let (store, boot) = self.shared.process;
        TxnAttemptId {
            store,
            boot,
            number: TxnAttemptId::GROUP + self.latest_us,
        }
    }
}

impl GroupCommit {
    /// Without members.
    pub fn new(shared: Arc<SharedTxnState>) -> Self {
        let coordinator = GroupCoordinator {
            shared,
            queue: VecDeque::new(),
            answered: Vec::new(),
            awaited: ExpiringSet::new(CONTENDED_MS),
            expected: 0,
            latest_us: 0,
            offset_us: 0,
        };
        GroupCommit {
            running: Vec::new(),
            coordinator,
            delay_until_ms: 0,
        }
    }

    /// Takes in a transaction. [`on_timer`](Self::on_timer) starts it.
    pub fn on_member(&mut self, member: GroupMember) {
        self.coordinator.queue.push_back(member);
        self.coordinator.expected = self.coordinator.expected.saturating_sub(1);
    }

    /// Takes in a response, which may be for somebody else. [`on_timer`](Self::on_timer) draws the conclusions.
    pub fn on_response(&mut self, token: u64, response: &Response, now_ms: u64) {
        if let Some(group) = self.running.iter_mut().find(|it| it.has_token(token)) {
            group.on_response(token, response.clone(), &mut self.coordinator, now_ms);
        }
    }

    /// When [`on_timer`](Self::on_timer) has something to do, apart from what the last inputs have brought.
    pub fn next_timer(&self, now_ms: u64) -> Option<u64> {
        let is_delayed = now_ms < self.delay_until_ms && !self.coordinator.queue.is_empty();
        let delay = is_delayed.then_some(self.delay_until_ms);
        let timers = self.running.iter().map(|it| it.next_timer(now_ms));
        timers.chain(delay).min()
    }

    /// Answers the members that are decided, and starts groups. `mono_us` reads a monotonic clock, and `unix_ms` is the wall clock.
    pub fn on_timer(&mut self, io: TxnIo<'_>, mono_us: impl Fn() -> u64, unix_ms: u64) {
        let coordinator = &mut self.coordinator;
        for group in &mut self.running {
            let was_busy = group.busy_lock_keys() > 0;
            group.answer(coordinator, io);
            if was_busy && group.busy_lock_keys() == 0 && coordinator.expected >= DELAY_MEMBERS_MIN
            {
                self.delay_until_ms =
                    io.now_ms + ((io.now_ms - group.sent_ms) / DELAY_DIVISOR).min(DELAY_MS_MAX);
            }
        }
        let queued = coordinator.queue.iter().map(|it| it.lock_keys);
        if coordinator.expected == 0 || queued.sum::<usize>() >= LOCK_KEYS_MAX {
            self.delay_until_ms = 0;
        }
        self.running.retain_mut(|it| it.resolve(coordinator, io));
        let offset_us = (unix_ms * 1_000).saturating_sub(mono_us());
        coordinator.offset_us = coordinator.offset_us.max(offset_us);
        let busy: usize = self.running.iter().map(CommitGroup::busy_lock_keys).sum();
        let mut may_start = busy < BUSY_LOCK_KEYS && io.now_ms >= self.delay_until_ms;
        while may_start {
            let Some(mut group) = CommitGroup::form(coordinator, io.stores) else {
                return;
            };
            group.send(coordinator, &mono_us, io);
            (may_start, coordinator.expected) = (group.is_full, 0);
            self.running.push(group);
        }
    }

    /// Wakes the gateways of the members that were answered. The driver calls this after it has sent the turn's requests.
    pub fn wake_gateways(&mut self) {
        for member in self.coordinator.answered.drain(..) {
            member.sink.nudge();
        }
    }
}
