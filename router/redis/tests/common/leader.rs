//! The leaders' part in transactions across ranges, as `docs/design/transactions.md` has it, without a log: what is
//! evaluated is durable. It panics where a gateway breaks a rule.

use super::{Inner, apply};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{Evaluator, Txn, View, Visitor};
use rangekv_model_redis::RedisModel;
use rangekv_proto::internal::txn_reply::state::Kind as Known;
use rangekv_proto::internal::txn_reply::{Kind as Answer, LockKeys, Replies, State, Tried};
use rangekv_proto::internal::txn_request::{Commands, Kind, Prepare, SpeculativeRun, Step};
use rangekv_proto::internal::{Attempt, ParticipantAddress, TxnReply, TxnRequest};
use rangekv_proto::{RangeId, Request, RequestBody, Response, WriteId, WriteOutcome};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

type Writes = BTreeMap<Bytes, Option<Bytes>>;
/// Store, boot id and number of an attempt.
type Id = (u64, u64, u64);

/// What is durable.
#[derive(Default)]
pub struct Locks {
    lock_keys: BTreeMap<(Bytes, Id), Lock>,
    anchors: BTreeMap<(Bytes, Id), Record>,
}

struct Lock {
    write: bool,
    writes: Writes,
}

#[derive(Clone)]
struct Record {
    is_committed: bool,
    head: Option<ParticipantAddress>,
    participants: Vec<ParticipantAddress>,
    lock_keys: Vec<Bytes>,
    replies: Vec<Bytes>,
}

/// What a leader remembers in one term, over one set of bounds.
#[derive(Default)]
pub struct Memory {
    of: (u64, u64),
    fences: BTreeSet<Id>,
    steps: BTreeMap<Id, Steps>,
}

/// Reservations of an attempt that is not heard of are dropped after this time.
const STEPS_MS: u64 = 6_000;

#[derive(Default, Clone)]
struct Steps {
    since_ms: u64,
    count: u32,
    reserved: BTreeMap<Bytes, bool>,
    writes: Writes,
    /// What each command of its speculative runs has written.
    tried: Vec<Writes>,
}

/// Notes the lock keys that are read.
pub struct Touching<'a> {
    below: &'a dyn View,
    lock_keys: RefCell<BTreeSet<Bytes>>,
}

impl<'a> Touching<'a> {
    pub fn over(below: &'a dyn View) -> Self {
        let lock_keys = RefCell::default();
        Touching { below, lock_keys }
    }

    fn touch(&self, key: &[u8]) {
        let lock_key = Bytes::copy_from_slice(RedisModel.lock_key(key));
        self.lock_keys.borrow_mut().insert(lock_key);
    }

    pub fn into_lock_keys(self) -> BTreeSet<Bytes> {
        self.lock_keys.into_inner()
    }
}

impl View for Touching<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.touch(key);
        self.below.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.below.scan(start, end, &mut |key, value| {
            self.touch(key);
            visit(key, value)
        });
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.below.scan_reverse(start, end, &mut |key, value| {
            self.touch(key);
            visit(key, value)
        });
    }
}

pub fn lock_keys_of(writes: &Writes) -> BTreeSet<Bytes> {
    let lock_key = |key: &Bytes| Bytes::copy_from_slice(RedisModel.lock_key(key));
    writes.keys().map(lock_key).collect()
}

/// What a leader does with a message.
pub enum Done {
    Answer(Response),
    /// The step waits for a lock key.
    Wait,
}

fn yes(replies: Vec<Bytes>) -> Answer {
    Answer::Yes(Replies {
        replies,
        ..Replies::default()
    })
}

impl Inner {
    /// Whether another attempt than `id` keeps a command from reading, or writing, a lock key of this range.
    pub fn holder(
        &mut self,
        range: RangeId,
        lock_key: &Bytes,
        write: bool,
        id: Option<Id>,
    ) -> bool {
        let span =
            (lock_key.clone(), (0, 0, 0))..=(lock_key.clone(), (u64::MAX, u64::MAX, u64::MAX));
        let mut locks = self.locks.lock_keys.range(span);
        if locks.any(|((_, other), lock)| Some(*other) != id && (write || lock.write)) {
            return true;
        }
        let mut others = self.memory(range).steps.iter();
        // Reservations stop writers, and transactions.
        others.any(|(other, steps)| {
            let reserved = steps.reserved.get(lock_key);
            Some(*other) != id && reserved.is_some_and(|w| write || *w && id.is_some())
        })
    }

    /// Whether a command may not do this now.
    pub fn is_held(&mut self, range: RangeId, read: &BTreeSet<Bytes>, writes: &Writes) -> bool {
        let written = lock_keys_of(writes);
        read.iter()
            .any(|lock_key| self.holder(range, lock_key, false, None))
            || written
                .iter()
                .any(|lock_key| self.holder(range, lock_key, true, None))
    }

    /// No transaction is under way, and nothing is left of any.
    pub fn assert_no_locks(&mut self) {
        let locks = self.locks.lock_keys.keys();
        assert_eq!(locks.count(), 0, "locks are left");
        assert_eq!(self.locks.anchors.len(), 0, "marks are left");
        let ranges: Vec<RangeId> = self.ranges.iter().map(|r| r.descriptor.id).collect();
        let reserved = ranges.iter().map(|id| self.memory(*id).steps.len());
        assert_eq!(reserved.sum::<usize>(), 0, "reservations are left");
    }

    /// All leaders drop the steps that they have.
    pub fn lose_steps(&mut self) {
        self.memories
            .values_mut()
            .for_each(|memory| memory.steps.clear());
    }

    fn memory(&mut self, id: RangeId) -> &mut Memory {
        let range = self.range(id);
        let (of, now) = ((range.descriptor.epoch.version, range.term), self.now);
        let memory = self.memories.entry(id).or_default();
        memory
            .steps
            .retain(|_, steps| now < steps.since_ms + STEPS_MS);
        if memory.of != of {
            *memory = Memory {
                of,
                ..Memory::default()
            };
        }
        memory
    }

    /// Handles a message about a transaction, which this leader has accepted.
    pub fn transact(&mut self, request: &Request, message: &Bytes) -> Done {
        let TxnRequest { attempt, kind } = TxnRequest::decode(message.clone()).unwrap();
        let Attempt {
            store,
            boot,
            number,
        } = attempt.unwrap();
        let (id, range) = ((store, boot, number), request.range);
        let answer = match kind.unwrap() {
            Kind::Prepare(prepare) => {
                assert!(request.term > 0, "a Prepare is for one term");
                assert!(self.prepared.insert((id, range)), "sent twice");
                self.prepare(id, range, prepare)
            }
            Kind::Step(step) => match self.step_of(id, range, &step) {
                Some(answer) => answer,
                None => return Done::Wait,
            },
            Kind::Release(_) => {
                self.memory(range).steps.remove(&id);
                Answer::Done(LockKeys::default())
            }
            Kind::Commit(commit) => {
                self.committed.insert(id);
                assert!(!self.aborted.contains(&id), "committed after an abort");
                self.end(id, range, &commit.anchor, commit.lock_keys, true)
            }
            Kind::Abort(abort) => {
                self.aborted.insert(id);
                let address = abort.address.unwrap();
                match self.probe(id, range, &address) {
                    Known::Later => state(Known::Later, None),
                    Known::Committed => Answer::Done(LockKeys::default()),
                    _ => self.end(id, range, &address.anchor, abort.lock_keys, false),
                }
            }
            Kind::Probe(probe) => {
                let address = probe.address.unwrap();
                let known = self.probe(id, range, &address);
                let record = self.locks.anchors.get(&(address.anchor, id));
                state(known, record)
            }
            Kind::Forget(forget) => {
                let left = self.locks.lock_keys.keys().any(|(_, holder)| *holder == id);
                assert!(!left, "forgotten while lock keys are locked");
                self.locks.anchors.remove(&(forget.anchor, id));
                Answer::Done(LockKeys::default())
            }
        };
        let reply = TxnReply { kind: Some(answer) };
        Done::Answer(Ok(reply.encode_to_vec().into()))
    }

    /// Evaluates commands on top of the attempt's steps. `Err` is a refusal.
    #[allow(clippy::result_large_err, reason = "the answer as it is sent")]
    fn run(
        &mut self,
        id: Id,
        range: RangeId,
        commands: Option<Commands>,
    ) -> Result<(Steps, Vec<Bytes>), Answer> {
        let mut steps = self.memory(range).steps.remove(&id).unwrap_or_default();
        let mut replies = Vec::new();
        self.seeds += 1;
        let of = self.range(range);
        let remembered = self.remembered(of);
        let context = self.context(of);
        let view = Touching::over(&self.evaluated);
        let mut all = Txn::new(&view);
        all.extend(std::mem::take(&mut steps.writes));
        for command in commands.map_or(Vec::new(), |commands| commands.commands) {
            let mut txn = Txn::new(&all).with_watches(&remembered);
            replies.push(RedisModel.evaluate(&context, &command, &mut txn));
            let done = txn.into_done();
            all.take_over(done);
            if all.is_refused() {
                return Err(Answer::No(Replies {
                    replies,
                    ..Replies::default()
                }));
            }
        }
        steps.writes = all.into_writes();
        self.seeds += 1000;
        let written = lock_keys_of(&steps.writes);
        for lock_key in view.into_lock_keys().into_iter().chain(written.clone()) {
            let write = written.contains(&lock_key);
            if self.holder(range, &lock_key, write, Some(id)) {
                return Err(Answer::Locked(lock_key));
            }
            *steps.reserved.entry(lock_key).or_default() |= write;
        }
        Ok((steps, replies))
    }

    /// Replaces commands of the attempt's speculative runs.
    fn speculative_run(
        &mut self,
        id: Id,
        range: RangeId,
        speculative_run: &SpeculativeRun,
        commands: Commands,
    ) -> Answer {
        let mut answer = Tried::default();
        let mut steps = self.memory(range).steps[&id].clone();
        steps.tried.truncate(speculative_run.keep as usize);
        for (index, command) in (0..).zip(commands.commands) {
            steps.writes = steps.tried.iter().flat_map(Writes::clone).collect();
            self.memory(range).steps.insert(id, steps.clone());
            let one = Commands {
                commands: vec![command],
                ..commands
            };
            let mut writes = Writes::new();
            match self.run(id, range, Some(one)) {
                Ok((after, replies)) => {
                    answer.replies.extend(replies);
                    steps.reserved = after.reserved;
                    writes = after.writes;
                }
                Err(Answer::No(refusal)) => {
                    answer.replies.extend(refusal.replies);
                    answer.refused.push(index);
                }
                Err(other) => return other,
            }
            writes.retain(|key, value| {
                !speculative_run.dry.contains(&index) && steps.writes.get(key) != Some(value)
            });
            steps.tried.push(writes);
        }
        steps.writes = steps.tried.iter().flat_map(Writes::clone).collect();
        self.memory(range).steps.insert(id, steps);
        Answer::Tried(answer)
    }

    fn prepare(&mut self, id: Id, range: RangeId, prepare: Prepare) -> Answer {
        let memory = self.memory(range);
        let steps = memory.steps.get(&id).map_or(0, |steps| steps.count);
        if memory.fences.contains(&id) || steps != prepare.steps {
            memory.steps.remove(&id);
            return Answer::Gone("fenced, or steps are lost".into());
        }
        let (steps, mut replies) = match self.run(id, range, prepare.commands) {
            Ok(done) => done,
            Err(refusal) => return refusal,
        };
        // No sequencer is lost here, so nobody reads idempotency records.
        replies.extend(prepare.idempotency_records.iter().map(|_| Bytes::new()));
        let mut lock_keys = steps.reserved;
        lock_keys.entry(prepare.anchor.clone()).or_default();
        for (lock_key, write) in &lock_keys {
            let own = |(key, value): (&Bytes, &Option<Bytes>)| {
                (RedisModel.lock_key(key) == lock_key).then(|| (key.clone(), value.clone()))
            };
            let writes: Writes = steps.writes.iter().filter_map(own).collect();
            let lock = Lock {
                write: *write && !writes.is_empty(),
                writes,
            };
            self.locks.lock_keys.insert((lock_key.clone(), id), lock);
        }
        let head = prepare.head.unwrap();
        assert_eq!(
            head.anchor == prepare.anchor,
            !prepare.participants.is_empty()
        );
        let record = Record {
            is_committed: false,
            head: Some(head),
            participants: prepare.participants,
            lock_keys: lock_keys.into_keys().collect(),
            replies: replies.clone(),
        };
        self.locks.anchors.insert((prepare.anchor, id), record);
        yes(replies)
    }

    fn step_of(&mut self, id: Id, range: RangeId, step: &Step) -> Option<Answer> {
        let memory = self.memory(range);
        let mut steps = memory.steps.get(&id).cloned().unwrap_or_default();
        if steps.count != step.number || memory.fences.contains(&id) {
            memory.steps.remove(&id);
            return Some(Answer::Gone("steps are lost".into()));
        }
        for one in &step.reserve {
            if self.holder(range, &one.lock_key, one.write, Some(id)) {
                if step.wait {
                    let above = steps.reserved.keys().all(|held| *held < one.lock_key);
                    assert!(above, "waits for a lock key below those that it holds");
                    return None;
                }
                self.memory(range).steps.remove(&id);
                return Some(Answer::Locked(one.lock_key.clone()));
            }
        }
        for one in &step.reserve {
            *steps.reserved.entry(one.lock_key.clone()).or_default() |= one.write;
        }
        steps.count += 1;
        steps.since_ms = self.now;
        self.memory(range).steps.insert(id, steps);
        if let Some(speculative_run) = &step.speculative_run {
            return Some(self.speculative_run(
                id,
                range,
                speculative_run,
                step.commands.clone().unwrap(),
            ));
        }
        Some(match self.run(id, range, step.commands.clone()) {
            Ok((steps, replies)) => {
                self.memory(range).steps.insert(id, steps);
                yes(replies)
            }
            Err(refusal) => refusal,
        })
    }

    /// What this leader knows of a participant. If there is nothing, there never will be.
    fn probe(&mut self, id: Id, range: RangeId, address: &ParticipantAddress) -> Known {
        if let Some(record) = self.locks.anchors.get(&(address.anchor.clone(), id)) {
            return if record.is_committed {
                Known::Committed
            } else {
                Known::Prepared
            };
        }
        let memory = self.memory(range);
        let (version, term) = memory.of;
        if version < address.version
            || (range.0, version) == (address.range, address.version) && term < address.term
        {
            return Known::Later;
        }
        memory.fences.insert(id);
        memory.steps.remove(&id);
        Known::Refused
    }

    fn end(
        &mut self,
        id: Id,
        range: RangeId,
        anchor: &Bytes,
        lock_keys: Vec<Bytes>,
        commits: bool,
    ) -> Answer {
        let descriptor = self.range(range).descriptor.clone();
        let key = (anchor.clone(), id);
        let wanted = if lock_keys.is_empty() {
            let record = self.locks.anchors.get(&key);
            record.map_or(Vec::new(), |record| record.lock_keys.clone())
        } else {
            lock_keys.clone()
        };
        let (here, remote): (Vec<Bytes>, Vec<Bytes>) = wanted
            .into_iter()
            .partition(|lock_key| descriptor.contains(lock_key));
        self.seeds += 1;
        // Visible to all before the lock goes.
        while let Some((_, earlier)) = self.to_apply.pop_front() {
            apply(&mut self.applied, earlier);
        }
        for lock_key in here {
            let Some(lock) = self.locks.lock_keys.remove(&(lock_key.clone(), id)) else {
                continue;
            };
            if commits && !lock.writes.is_empty() {
                self.written.insert(lock_key, self.seeds);
                apply(&mut self.evaluated, lock.writes.clone());
                apply(&mut self.applied, lock.writes);
            }
        }
        if lock_keys.is_empty() {
            match self.locks.anchors.get_mut(&key) {
                Some(record) if commits => {
                    record.is_committed = true;
                    record.lock_keys = remote.clone();
                }
                _ => drop(self.locks.anchors.remove(&key)),
            }
        }
        Answer::Done(LockKeys { lock_keys: remote })
    }
}

fn state(known: Known, record: Option<&Record>) -> Answer {
    let replies = record.filter(|record| !record.is_committed);
    Answer::State(State {
        kind: known.into(),
        head: record.and_then(|record| record.head.clone()),
        participants: record.map_or(Vec::new(), |record| record.participants.clone()),
        replies: replies.map(|record| Replies {
            replies: record.replies.clone(),
            ..Replies::default()
        }),
    })
}

/// The outcomes of named writes that had an effect.
#[derive(Default)]
pub struct Outcomes(BTreeMap<WriteId, Bytes>);

impl Outcomes {
    pub fn remember(&mut self, body: &RequestBody, reply: &Bytes) {
        if let RequestBody::Write { id, .. } = body {
            let before = self.0.insert(*id, reply.clone());
            assert_eq!(before, None, "{id:?} names two writes");
        }
    }

    pub fn write_outcome(&self, id: WriteId, is_forgotten: bool) -> WriteOutcome {
        match self.0.get(&id) {
            _ if is_forgotten => WriteOutcome::Absent { remembered_ms: 0 },
            Some(reply) => WriteOutcome::Done(Some(reply.clone())),
            None => WriteOutcome::Absent {
                remembered_ms: u64::MAX,
            },
        }
    }
}
