//! A cluster in one map: ranges with leaders and epochs, the real Redis model, and the faults that
//! a router meets, chosen by a seed. Virtual time, no threads.
#![allow(dead_code)] // Each test uses its part.

mod leader;
pub mod node;

use bytes::Bytes;
use leader::{Done, Locks, Memory, Outcomes, Touching};
use node::NODE_REPLIES;
pub use node::TestNode;
use parking_lot::Mutex;
use rangekv_model::eval::{EvalContext, Evaluator, SEED_STEP, Txn, WatchTracker};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_proto::*;
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::{SharedTxnState, is_for_lock_resolver};
use rangekv_router_redis::session::{
    Config, ConnectionControl, LocalNodeTask, LookupTotals, NodeServices, RedisFrontend, Session,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// xorshift64*.
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 11
    }
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }
    /// True `n` times in a thousand.
    pub fn chance(&mut self, n: u64) -> bool {
        self.below(1000) < n
    }
}

/// Records in key order.
pub type Map = BTreeMap<Bytes, Bytes>;

/// Applies the writes of an evaluation.
pub fn apply(map: &mut Map, writes: BTreeMap<Bytes, Option<Bytes>>) {
    for (key, value) in writes {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

/// The only range of a new cluster, on stores 1 to 3.
pub fn one_range() -> RangeDescriptor {
    RangeDescriptor {
        id: RangeId(2),
        start: Bytes::from_static(&[0x20]),
        end: Bytes::new(),
        epoch: Epoch {
            conf_version: 1,
            version: 1,
        },
        replicas: replicas(2, &[1, 2, 3]),
    }
}

/// How often each fault occurs, in thousandths of requests or steps.
#[derive(Clone, Copy, Default)]
pub struct Faults {
    pub busy: u64,
    pub lost: u64,
    /// Nobody remembers the outcome of a write.
    pub forgotten: u64,
    pub hang: u64,
    pub no_leader: u64,
    pub transfer: u64,
    pub split: u64,
    pub merge: u64,
    pub moves: u64,
}

struct Range {
    descriptor: RangeDescriptor,
    leader: StoreId,
    term: u64,
    busy_until: u64,
    led_from: u64,
}

struct Inner {
    now: u64,
    rng: Rng,
    faults: Faults,
    stores: u64,
    next_id: u64,
    ranges: Vec<Range>,
    /// Ranges that were merged into their left neighbours, and their start keys.
    merged: BTreeMap<RangeId, Bytes>,
    /// The records after all evaluations. `applied` still lacks the writes in `to_apply`.
    evaluated: Map,
    applied: Map,
    to_apply: VecDeque<(u64, BTreeMap<Bytes, Option<Bytes>>)>,
    arrivals: BTreeMap<StoreId, VecDeque<(u64, Sent)>>,
    /// Requests that wait for a transaction, by range, in their order.
    waiting: BTreeMap<RangeId, VecDeque<(StoreId, Sent)>>,
    responses: BTreeMap<(u64, u64), (Caller, Response)>,
    responses_made: u64,
    down: bool,
    /// The range whose leader has died, and is still named by its followers.
    dead_leader: Option<RangeId>,
    pub local_reads: u64,
    wanted: bool,
    seeds: u64,
    /// The evaluation that last wrote each lock key.
    written: BTreeMap<Bytes, u64>,
    clock: fn(u64) -> u64,
    outcomes: Outcomes,
    /// The connections whose last command to a range was handed back.
    rejected_streams: BTreeSet<(RangeId, std::num::NonZeroU64)>,
    /// Transactions across ranges.
    locks: Locks,
    memories: BTreeMap<RangeId, Memory>,
    /// All attempts that were prepared, at each range; committed; aborted.
    prepared: BTreeSet<((u64, u64, u64), RangeId)>,
    committed: BTreeSet<(u64, u64, u64)>,
    aborted: BTreeSet<(u64, u64, u64)>,
}

/// The receiver of a response, and its token.
type Caller = (Arc<dyn ReplySink>, u64);
type Sent = (Request, Caller);

/// What one leader remembers of writes.
struct Remembered<'a> {
    written: &'a BTreeMap<Bytes, u64>,
    of: String,
    evaluation: u64,
}

impl WatchTracker for Remembered<'_> {
    fn stamp(&self) -> Bytes {
        format!("{} {}", self.of, self.evaluation).into()
    }

    fn unchanged(&self, lock_key: &[u8], stamp: &[u8]) -> bool {
        let stamp = std::str::from_utf8(stamp).unwrap();
        let (of, number) = stamp.rsplit_once(' ').unwrap();
        let last = self.written.get(lock_key).copied().unwrap_or(0);
        of == self.of && last <= number.parse().unwrap()
    }
}

/// A simulated cluster in one map, with faults that a seed chooses. Its local store is 1.
pub struct Fake(Mutex<Inner>, Arc<SharedRouteCache>);

fn replicas(id: u64, stores: &[u64]) -> Vec<Replica> {
    let replica = |s: &u64| Replica {
        id: ReplicaId(id * 100 + s),
        store: StoreId(*s),
        role: ReplicaRole::Voter,
    };
    stores.iter().map(replica).collect()
}

impl Fake {
    pub fn new(seed: u64, stores: u64, faults: Faults, cache: Arc<SharedRouteCache>) -> Arc<Self> {
        let descriptor = one_range();
        let range = Range {
            descriptor,
            leader: StoreId(1),
            term: 6,
            busy_until: 0,
            led_from: 0,
        };
        Arc::new(Fake(
            Mutex::new(Inner {
                now: 0,
                rng: Rng::new(seed),
                faults,
                stores,
                next_id: 3,
                ranges: vec![range],
                merged: BTreeMap::new(),
                evaluated: Map::default(),
                applied: Map::default(),
                to_apply: VecDeque::new(),
                arrivals: BTreeMap::new(),
                waiting: BTreeMap::new(),
                responses: BTreeMap::new(),
                responses_made: 0,
                down: false,
                dead_leader: None,
                local_reads: 0,
                wanted: false,
                seeds: 0,
                written: BTreeMap::new(),
                clock: |now| 1_700_000_000_000 + now,
                outcomes: Outcomes::default(),
                rejected_streams: BTreeSet::new(),
                locks: Locks::default(),
                memories: BTreeMap::new(),
                prepared: BTreeSet::new(),
                committed: BTreeSet::new(),
                aborted: BTreeSet::new(),
            }),
            cache,
        ))
    }

    /// Takes the leaders of all ranges away, or gives them back.
    pub fn set_down(&self, down: bool) {
        self.0.lock().down = down;
    }

    /// The leader of the range at `index` dies, and no other is elected.
    pub fn kill_leader(&self, index: usize) {
        let mut inner = self.0.lock();
        inner.dead_leader = Some(inner.ranges[index].descriptor.id);
    }

    /// Sets the clock of evaluations, as a function of the virtual time.
    pub fn set_clock(&self, clock: fn(u64) -> u64) {
        self.0.lock().clock = clock;
    }

    /// Writes as another client, visible to all at once.
    pub fn write(&self, args: &[Bytes]) {
        let mut inner = self.0.lock();
        let key = rangekv_model_redis::layout::keys::record_key(Database::new(0), &args[1]);
        let found = inner.ranges.iter().find(|r| r.descriptor.contains(&key));
        let range = found.expect("ranges cover all keys").descriptor.clone();
        let request = Request {
            range: range.id,
            version: range.epoch.version,
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Command {
                evaluator: EvaluatorId::REDIS,
                read_only: false,
                command: encode_command(RespVersion::Resp2, Database::new(0), args),
            },
        };
        let (_, writes, _) = inner.evaluate(&request);
        inner.note_written(&writes);
        while let Some((_, earlier)) = inner.to_apply.pop_front() {
            apply(&mut inner.applied, earlier);
        }
        apply(&mut inner.evaluated, writes.clone());
        apply(&mut inner.applied, writes);
    }

    pub fn ranges(&self) -> usize {
        self.0.lock().ranges.len()
    }

    /// Requests that were sent, and have not arrived.
    pub fn under_way(&self) -> usize {
        self.0.lock().arrivals.values().map(VecDeque::len).sum()
    }

    pub fn local_reads(&self) -> u64 {
        self.0.lock().local_reads
    }

    /// Splits the range that holds `key` at `key`.
    pub fn split_at(&self, key: &[u8]) {
        self.0.lock().split_at(Bytes::copy_from_slice(key));
    }

    /// Merges the range at `index` with its right neighbour.
    pub fn merge(&self, index: usize) {
        self.0.lock().merge(index);
    }

    pub fn transfer(&self, index: usize, to: u64) {
        let mut inner = self.0.lock();
        let range = &mut inner.ranges[index];
        range.leader = StoreId(to);
        range.term += 1;
    }

    /// Panics if anything is left of a transaction.
    pub fn assert_no_locks(&self) {
        self.0.lock().assert_no_locks();
    }

    /// All leaders drop the steps that they have.
    pub fn lose_steps(&self) {
        self.0.lock().lose_steps();
    }

    /// Whether a key of database 0 is in the applied state.
    pub fn has_key(&self, key: &str) -> bool {
        let record_key =
            rangekv_model_redis::layout::keys::record_key(Database::new(0), key.as_bytes());
        self.0.lock().applied.contains_key(&record_key)
    }

    /// How many attempts have committed, and were aborted somewhere.
    pub fn attempts(&self) -> (usize, usize) {
        let inner = self.0.lock();
        (inner.committed.len(), inner.aborted.len())
    }

    /// How many attempts have been prepared. Each is one log entry in each of its ranges before the client is answered.
    pub fn prepared(&self) -> usize {
        let inner = self.0.lock();
        let attempts = inner.prepared.iter().map(|(id, _)| id);
        attempts.collect::<std::collections::BTreeSet<_>>().len()
    }

    /// As [`step`](Self::step), and hands the responses to their receivers.
    pub fn deliver(&self) {
        for ((sink, token), response) in self.steps() {
            sink.complete(token, response);
        }
    }

    /// Advances the time by a millisecond. Evaluates the requests that have arrived, and returns
    /// the responses that are due.
    pub fn step(&self) -> Vec<(u64, Response)> {
        let due = self.steps().into_iter();
        due.map(|((_, token), response)| (token, response))
            .collect()
    }

    fn steps(&self) -> Vec<(Caller, Response)> {
        let mut inner = self.0.lock();
        // The placement driver answers late, and does not know the leaders.
        if inner.wanted && inner.now.is_multiple_of(20) {
            inner.wanted = false;
            self.1.apply_routes(inner.ranges.iter().map(|r| Route {
                range: r.descriptor.clone(),
                leader: None,
            }));
        }
        inner.step()
    }
}

impl Inner {
    fn step(&mut self) -> Vec<(Caller, Response)> {
        self.now += 1;
        self.shake();
        for store in 1..=self.stores {
            let store = StoreId(store);
            while let Some((at, _)) = self.arrivals.get(&store).and_then(|q| q.front()) {
                if *at > self.now {
                    break;
                }
                if let Some((_, (request, caller))) =
                    self.arrivals.get_mut(&store).and_then(|q| q.pop_front())
                {
                    let queue = self.waiting.get(&request.range);
                    let is_command = request.body.command().is_some();
                    // Commands of one connection stay in order.
                    if is_command && queue.is_some_and(|queue| !queue.is_empty()) {
                        self.wait(store, (request, caller));
                        continue;
                    }
                    self.serve(store, request, caller);
                }
            }
        }
        for (range, mut queue) in std::mem::take(&mut self.waiting) {
            while let Some((store, (request, caller))) = queue.pop_front() {
                self.serve(store, request, caller);
                // What waits again comes before all others.
                if let Some(mut again) = self.waiting.remove(&range) {
                    again.append(&mut queue);
                    self.waiting.insert(range, again);
                    break;
                }
            }
        }
        // Writes are applied before they are acknowledged.
        while self.to_apply.front().is_some_and(|(at, _)| *at <= self.now) {
            if let Some((_, writes)) = self.to_apply.pop_front() {
                apply(&mut self.applied, writes);
            }
        }
        let later = self.responses.split_off(&(self.now + 1, 0));
        std::mem::replace(&mut self.responses, later)
            .into_values()
            .collect()
    }

    fn respond(&mut self, at: u64, caller: Caller, response: Response) {
        self.responses_made += 1;
        self.responses
            .insert((at, self.responses_made), (caller, response));
    }

    fn wait(&mut self, store: StoreId, sent: Sent) {
        let queue = self.waiting.entry(sent.0.range).or_default();
        queue.push_back((store, sent));
    }

    fn serve(&mut self, store: StoreId, request: Request, token: Caller) {
        let soon = self.now + self.rng.below(5);
        if let RequestBody::Outcome { id, .. } = request.body {
            let is_forgotten = self.rng.chance(self.faults.forgotten);
            let write_outcome = self.outcomes.write_outcome(id, is_forgotten);
            return self.respond(soon, token, Ok(write_outcome.encode()));
        }
        match self.refuse(store, &request) {
            Some(error) => self.respond(soon, token, Err(error)),
            None => {
                if let RequestBody::Txn(message) = &request.body {
                    return self.serve_transaction(store, &request, &message.clone(), token);
                }
                let Some((_, read_only, _)) = request.body.command() else {
                    return self.respond(soon, token, Err(RequestError::Invalid("body".into())));
                };
                let request_stream = request
                    .request_stream
                    .connection()
                    .map(|name| (request.range, name));
                if let Some(request_stream) =
                    request_stream.filter(|_| request.request_stream.is_first())
                {
                    self.rejected_streams.remove(&request_stream);
                }
                if request_stream
                    .is_some_and(|request_stream| self.rejected_streams.contains(&request_stream))
                {
                    let (reason, retry_after_ms) = ("rejected stream".into(), 0);
                    return self.respond(
                        soon,
                        token,
                        Err(RequestError::Busy {
                            reason,
                            retry_after_ms,
                        }),
                    );
                }
                let (reply, writes, lock_keys) = self.evaluate(&request);
                if self.is_held(request.range, &lock_keys, &writes) {
                    return self.wait(store, (request, token));
                }
                if RangeAnswer::decode(reply.clone()) == RangeAnswer::NeedsOtherRanges {
                    self.rejected_streams.extend(request_stream);
                }
                let hang = self.rng.chance(self.faults.hang);
                let lost = hang || self.rng.chance(self.faults.lost);
                let executed = !lost || self.rng.chance(500);
                let mut at = self
                    .to_apply
                    .back()
                    .map_or(self.now, |(at, _)| *at)
                    .max(self.now);
                if executed {
                    self.note_written(&writes);
                    if !writes.is_empty() {
                        self.outcomes.remember(&request.body, &reply);
                        apply(&mut self.evaluated, writes.clone());
                        at += self.rng.below(8);
                        self.to_apply.push_back((at, writes));
                    }
                }
                let at = at + self.rng.below(3) + if hang { 6_000 } else { 0 };
                let response = match (lost, read_only) {
                    (false, _) => Ok(reply),
                    (true, true) => Err(RequestError::Unavailable("lost".into())),
                    (true, false) => Err(RequestError::OutcomeUnknown("lost".into())),
                };
                self.respond(at, token, response);
            }
        }
    }

    fn serve_transaction(
        &mut self,
        store: StoreId,
        request: &Request,
        message: &Bytes,
        token: Caller,
    ) {
        let at = self.now + self.rng.below(8);
        let lost = self.rng.chance(self.faults.lost) || self.rng.chance(self.faults.hang);
        let unknown = Err(RequestError::OutcomeUnknown("lost".into()));
        if lost && self.rng.chance(500) {
            return self.respond(at, token, unknown);
        }
        match self.transact(request, message) {
            Done::Wait => self.wait(store, (request.clone(), token)),
            Done::Answer(response) => {
                let response = if lost { unknown } else { response };
                self.respond(at, token, response);
            }
        }
    }

    fn refuse(&mut self, store: StoreId, request: &Request) -> Option<RequestError> {
        let id = request.range;
        let not_found = RequestError::RangeNotFound { range: id, store };
        let Some(index) = self.ranges.iter().position(|r| r.descriptor.id == id) else {
            // A store that has merged the range answers with the range that now holds its keys.
            // Other stores do not know the range.
            let union = self.merged.get(&id).and_then(|start| {
                let here = self.ranges.iter().map(|r| &r.descriptor);
                here.filter(|d| d.replica_on(store).is_some())
                    .find(|d| d.contains(start))
            });
            let current = union.into_iter().cloned().collect::<Vec<_>>();
            return Some(if current.is_empty() {
                not_found
            } else {
                RequestError::EpochNotMatch { current }
            });
        };
        let no_leader = self.down || self.rng.chance(self.faults.no_leader);
        let busy = self.rng.chance(self.faults.busy);
        let busy_for = self.rng.below(30);
        let now = self.now;
        let range = &mut self.ranges[index];
        if range.descriptor.replica_on(store).is_none() {
            return Some(not_found);
        }
        if self.dead_leader == Some(id) && store == range.leader {
            return Some(RequestError::Unavailable("connection refused".into()));
        }
        let hint = LeaderHint {
            store: range.leader,
            term: range.term,
        };
        if self.down || now < range.led_from {
            return Some(RequestError::NotLeader {
                range: id,
                leader: None,
            });
        }
        if store != range.leader || (request.term != 0 && request.term != range.term) {
            let leader = (!no_leader).then_some(hint);
            return Some(RequestError::NotLeader { range: id, leader });
        }
        if request.version != range.descriptor.epoch.version {
            let old_end = range.descriptor.end.clone();
            let mut current = vec![range.descriptor.clone()];
            // The neighbour that was split off from the range, as a store would know it.
            let right = self.ranges.iter().find(|r| r.descriptor.start == old_end);
            current.extend(right.map(|r| r.descriptor.clone()));
            return Some(RequestError::EpochNotMatch { current });
        }
        if busy {
            range.busy_until = now + busy_for;
        }
        (range.busy_until > now).then(|| RequestError::Busy {
            reason: "too many pending writes".into(),
            retry_after_ms: 5,
        })
    }

    /// The reply and the writes, which have no effect yet, and the lock keys that were read.
    fn evaluate(
        &mut self,
        request: &Request,
    ) -> (Bytes, BTreeMap<Bytes, Option<Bytes>>, BTreeSet<Bytes>) {
        let Some((_, _, command)) = request.body.command() else {
            return (Bytes::new(), BTreeMap::new(), BTreeSet::new());
        };
        self.seeds += 1;
        let range = self.range(request.range);
        let remembered = self.remembered(range);
        let context = self.context(range);
        let view = Touching::over(&self.evaluated);
        let mut txn = Txn::new(&view).with_watches(&remembered);
        let reply = RedisModel.evaluate(&context, command, &mut txn);
        let seeds = txn.seeds() - 1;
        let writes = txn.into_writes();
        let lock_keys = view.into_lock_keys();
        self.seeds += u64::from(seeds);
        (reply, writes, lock_keys)
    }

    fn note_written(&mut self, writes: &BTreeMap<Bytes, Option<Bytes>>) {
        for lock_key in leader::lock_keys_of(writes) {
            self.written.insert(lock_key, self.seeds);
        }
    }

    /// What a leader remembers of writes.
    fn remembered(&self, range: &Range) -> Remembered<'_> {
        let (id, version) = (range.descriptor.id, range.descriptor.epoch.version);
        Remembered {
            written: &self.written,
            of: format!("{id} {version} {}", range.term),
            evaluation: self.seeds,
        }
    }

    fn context<'a>(&self, range: &'a Range) -> EvalContext<'a> {
        EvalContext {
            now_ms: (self.clock)(self.now),
            uncertainty_ms: 0,
            latest_ms: (self.clock)(self.now),
            seed: self.seeds.wrapping_mul(SEED_STEP),
            start: &range.descriptor.start,
            end: &range.descriptor.end,
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        }
    }

    fn range(&self, id: RangeId) -> &Range {
        self.ranges
            .iter()
            .find(|r| r.descriptor.id == id)
            .expect("a range that was found before")
    }

    fn shake(&mut self) {
        let faults = self.faults;
        let index = self.rng.below(self.ranges.len() as u64) as usize;
        if self.rng.chance(faults.transfer) {
            let members = self.ranges[index].descriptor.replicas.len() as u64;
            let to = self.rng.below(members) as usize;
            let gap = self.rng.below(60);
            let range = &mut self.ranges[index];
            range.leader = range.descriptor.replicas[to].store;
            range.term += 1;
            range.led_from = self.now + gap;
        }
        if self.rng.chance(faults.split) && self.ranges.len() < 12 {
            let slot = self.rng.below(16384);
            self.split_at(Bytes::copy_from_slice(&[
                0x20,
                (slot >> 8) as u8,
                slot as u8,
            ]));
        }
        if self.rng.chance(faults.merge) && index + 1 < self.ranges.len() {
            self.merge(index);
        }
        if self.rng.chance(faults.moves) && self.stores > 3 {
            let range = &mut self.ranges[index];
            let spare = (1..=self.stores)
                .map(StoreId)
                .find(|s| range.descriptor.replica_on(*s).is_none());
            let victim = range
                .descriptor
                .replicas
                .iter()
                .position(|r| r.store != range.leader);
            if let (Some(spare), Some(victim)) = (spare, victim) {
                let id = ReplicaId(self.next_id * 100 + spare.0);
                self.next_id += 1;
                range.descriptor.replicas[victim] = Replica {
                    id,
                    store: spare,
                    role: ReplicaRole::Voter,
                };
                range.descriptor.epoch.conf_version += 2;
            }
        }
    }

    /// Merges the range at `index` with its right neighbour.
    fn merge(&mut self, index: usize) {
        let right = self.ranges.remove(index + 1).descriptor;
        let left = &mut self.ranges[index];
        left.descriptor.end = right.end;
        let version = &mut left.descriptor.epoch.version;
        *version = right.epoch.version.max(*version) + 1;
        self.merged.insert(right.id, right.start);
    }

    fn split_at(&mut self, key: Bytes) {
        let Some(index) = self
            .ranges
            .iter()
            .position(|r| r.descriptor.contains(&key) && r.descriptor.start != key)
        else {
            return;
        };
        let id = self.next_id;
        self.next_id += 1;
        let left = &mut self.ranges[index];
        left.descriptor.epoch.version += 1;
        let mut right = left.descriptor.clone();
        left.descriptor.end = key.clone();
        right.id = RangeId(id);
        right.start = key;
        let right = Range {
            descriptor: right,
            leader: left.leader,
            term: 6,
            busy_until: 0,
            led_from: self.now + 3,
        };
        self.ranges.insert(index + 1, right);
    }
}

impl StoreSender for Fake {
    fn local(&self) -> StoreId {
        StoreId(1)
    }

    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        let mut inner = self.0.lock();
        let at = inner.now + inner.rng.below(4);
        let queue = inner.arrivals.entry(store).or_default();
        let at = queue.back().map_or(at, |(last, _)| at.max(*last));
        queue.push_back((at, (request, (sink.clone(), token))));
    }

    /// Its nodes decline: a sequencer gives each transaction back, and a snapshot read finds no lease.
    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        match call {
            PeerCall::Range(request) => self.send(store, request, sink, token),
            PeerCall::Sequencer(_) | PeerCall::Reads(_) => {
                let mut inner = self.0.lock();
                let at = inner.now;
                inner.respond(at, (sink.clone(), token), Ok(Bytes::new()));
            }
            _ => sink.complete(token, Err(RequestError::Unavailable("no node".into()))),
        }
    }

    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        _: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        let mut inner = self.0.lock();
        let found = inner.ranges.iter().find(|r| r.descriptor.id == range)?;
        let leads = found.leader == StoreId(1) && !inner.down && found.led_from <= inner.now;
        if !leads || found.descriptor.epoch.version != version {
            return None;
        }
        let context = inner.context(found);
        let view = Touching::over(&inner.applied);
        let mut txn = Txn::new(&view);
        let reply = RedisModel.evaluate(&context, command, &mut txn);
        let read_only = txn.is_read_only();
        drop(txn);
        let lock_keys = view.into_lock_keys();
        if inner.is_held(range, &lock_keys, &BTreeMap::new()) {
            return None;
        }
        inner.local_reads += 1;
        read_only.then_some(reply)
    }

    fn local_routes(&self) -> Vec<Route> {
        let inner = self.0.lock();
        let here = inner
            .ranges
            .iter()
            .filter(|r| r.descriptor.replica_on(StoreId(1)).is_some());
        let route = |r: &Range| Route {
            range: r.descriptor.clone(),
            leader: Some(LeaderHint {
                store: r.leader,
                term: r.term,
            }),
        };
        here.map(route).collect()
    }

    fn want_route(&self, _: &[u8]) {
        self.0.lock().wanted = true;
    }
}

/// A frontend on store 1.
pub fn frontend(
    config: Config,
    cache: Arc<SharedRouteCache>,
    node: Arc<dyn NodeServices>,
) -> RedisFrontend {
    let transactions = transactions(&cache, 1);
    RedisFrontend::new(config, cache, transactions, node)
}

/// The transactions of a process on store 1.
pub fn transactions(cache: &Arc<SharedRouteCache>, boot: u64) -> Arc<SharedTxnState> {
    transactions_with(cache, boot, Arc::new(Nowhere))
}

/// The same, whose lock resolver gets its responses through `sink`.
pub fn transactions_with(
    cache: &Arc<SharedRouteCache>,
    boot: u64,
    sink: Arc<dyn ReplySink>,
) -> Arc<SharedTxnState> {
    let (cache, policy) = (cache.clone(), Config::default().policy);
    Arc::new(SharedTxnState::new(StoreId(1), boot, cache, policy, sink))
}

struct Nowhere;

impl ReplySink for Nowhere {
    fn complete(&self, _: u64, _: Response) {}

    fn at_work(&self, _: u64) {}
}

impl ConnectionControl for Nowhere {
    fn hang_up(&self) {}
    fn finish(&self) {}
    fn wake(&self) {}
}

/// A connection without a session, which notes that it is to be closed.
#[derive(Clone, Default)]
pub struct Closed(Arc<std::sync::atomic::AtomicBool>);

impl Closed {
    /// Opens it.
    pub fn open(
        &self,
        frontend: &RedisFrontend,
        now_ms: u64,
    ) -> Arc<rangekv_router_redis::session::ClientHandle> {
        let thread = Arc::new(self.clone());
        let clients = &frontend.clients;
        let client = clients.open("a".into(), "b".into(), thread, now_ms, 100);
        client.expect("room for a client")
    }

    pub fn is_closed(&self) -> bool {
        self.0.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl ConnectionControl for Closed {
    fn hang_up(&self) {
        self.0.store(true, std::sync::atomic::Ordering::Relaxed);
    }
    fn finish(&self) {}
    fn wake(&self) {}
}

pub fn session(frontend: &Arc<RedisFrontend>, seed: u64) -> Session {
    let client = frontend
        .clients
        .open(
            "127.0.0.1:1".into(),
            "127.0.0.1:2".into(),
            Arc::new(Nowhere),
            0,
            100,
        )
        .expect("room for a client");
    Session::new(frontend.clone(), client, Arc::new(Nowhere), seed)
}

/// A session on a fake cluster, with a clock.
pub struct World {
    pub fake: Arc<Fake>,
    pub frontend: Arc<RedisFrontend>,
    pub session: Session,
    pub now: u64,
}

impl World {
    pub fn new(seed: u64, stores: u64, faults: Faults) -> Self {
        Self::with_config(seed, stores, faults, Config::default())
    }

    pub fn with_config(seed: u64, stores: u64, faults: Faults, config: Config) -> Self {
        let cache = Arc::new(SharedRouteCache::new());
        let fake = Fake::new(seed, stores, faults, cache.clone());
        let frontend = RedisFrontend::new(
            config,
            cache.clone(),
            transactions(&cache, seed),
            Arc::new(TestNode),
        );
        let frontend = Arc::new(frontend);
        let session = session(&frontend, seed);
        World {
            fake,
            frontend,
            session,
            now: 0,
        }
    }

    pub fn send(&mut self, command: &str) {
        self.send_args(&command.split(' ').collect::<Vec<_>>());
    }

    pub fn send_args(&mut self, args: &[&str]) {
        let args = args.iter().map(|a| Bytes::copy_from_slice(a.as_bytes()));
        let mut args = args.collect();
        self.session.execute(&mut args, self.now, &*self.fake);
    }

    pub fn step(&mut self) {
        self.session.pump(self.now, &*self.fake);
        self.now += 1;
        let lock_resolver = &self.frontend.transactions.lock_resolver;
        for (token, response) in self.fake.step() {
            if is_for_lock_resolver(token) {
                lock_resolver.on_response(token, response, self.now, &*self.fake);
            } else {
                self.session
                    .on_response(token, response, self.now, &*self.fake);
            }
        }
        node::tell_users(&self.frontend);
        for (token, response) in NODE_REPLIES.take() {
            self.session
                .on_response(token, response, self.now, &*self.fake);
        }
        if lock_resolver.next_timer().is_some_and(|at| at <= self.now) {
            lock_resolver.on_timer(self.now, &*self.fake);
        }
        if self.session.next_timer().is_some_and(|at| at <= self.now) {
            self.session.on_timer(self.now, &*self.fake);
        }
        self.session.pump(self.now, &*self.fake);
    }

    /// Runs until all commands are answered. Returns how many milliseconds that took.
    pub fn settle(&mut self) -> u64 {
        let start = self.now;
        self.session.pump(self.now, &*self.fake);
        while !self.session.is_idle() {
            self.step();
            assert!(self.now - start < 60_000, "unanswered after a minute");
        }
        self.now - start
    }

    /// The replies since the last call, each with its framing.
    pub fn replies(&mut self) -> Vec<Bytes> {
        let out = self.session.replies().split().freeze();
        match rangekv_router_redis::reply::sequence(&out) {
            Some((replies, end)) if end == out.len() => replies,
            _ => panic!("replies that can't be read: {out:?}"),
        }
    }

    pub fn ask(&mut self, command: &str) -> String {
        self.send(command);
        self.settle();
        let replies = self.replies();
        assert_eq!(replies.len(), 1, "{command}: {replies:?}");
        String::from_utf8_lossy(&replies[0]).into_owned()
    }
}
