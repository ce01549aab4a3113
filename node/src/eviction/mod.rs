//! Keeps Redis's data within `maxmemory`: docs/design/eviction.md.
//!
//! Each store counts the bytes of the ranges that it leads, and its heartbeats bring the sum of all. [`balance`] says how many must go,
//! and [`victims`] which keys. Nothing of this runs while `maxmemory` is 0.

mod balance;
mod victims;

use crate::metadata::Metadata;
use crate::sweep;
use crate::world::Machine;
use crate::Node;
use balance::Balance;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use rangekv_model::eval::{continue_if, View};
use rangekv_model::statistics::Sum;
use rangekv_model_redis::cache::{self, Policy};
use rangekv_model_redis::layout::keys;
use rangekv_proto::internal::HeartbeatReply;
use rangekv_proto::{RangeDescriptor, RangeId};
use rangekv_router_redis::settings::{Values, MEMORY_MAX, POLICY};
use rangekv_store::counted::Growth;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use victims::{Hand, Search, Victim};

/// The time between two looks at the balance.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A store that refuses writes asks so often whether others have made room, ms.
const FULL_REPORT_EVERY_MS: u64 = 200;

/// For so long after other stores have evicted keys, or have had no reason to, a store that can evict none lets the data grow a fifth
/// beyond the limit, ms.
const RELIEF_MS: u64 = 3_000;

/// Each write looks at the balance when less than this is left below the limit, bytes.
const NEAR_BYTES: u64 = 32 << 20;

/// Keys of one command.
const EVICTED_AT_ONCE: usize = 200;

/// What the store's heartbeats, its doors and [`run`] share.
#[derive(Default)]
pub struct Eviction {
    state: Mutex<State>,
    /// A setting has changed, or a sum has come.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// `maxmemory`, and its policy.
    limit: u64,
    policy: Option<Policy>,
    counts: BTreeMap<RangeId, Arc<Count>>,
    /// The last sum of the cluster's bytes, and this store's part in it.
    heard: Option<(u64, Report)>,
    /// What this process has evicted so far.
    freed_bytes: u64,
    evicted_keys: u64,
    evicted_elsewhere: u64,
    /// Until then, other stores are taken to be making room, monotonic ms.
    relieved_until_ms: u64,
    /// The policy allows none of the keys here to be evicted.
    is_stuck: bool,
}

/// The bytes of Redis's records in a range that this store leads.
struct Count {
    range: RangeDescriptor,
    term: u64,
    /// The range's part of Redis's keys, which may be empty.
    span: (Bytes, Bytes),
    /// Absent until a snapshot is read: its bytes, and the changes since.
    measured: OnceLock<(u64, Arc<Growth>)>,
}

/// What a heartbeat says.
#[derive(Clone, Default)]
pub struct Report {
    /// The version and the bytes of each range that is counted.
    ranges: BTreeMap<RangeId, (u64, u64)>,
    freed_bytes: u64,
    /// Keys that this process has evicted.
    pub evicted_keys: u64,
}

impl Report {
    /// The bytes of `range`, if it is counted within these bounds.
    pub fn bytes(&self, range: &RangeDescriptor) -> Option<u64> {
        let (version, bytes) = *self.ranges.get(&range.id)?;
        (version == range.epoch.version).then_some(bytes)
    }
}

impl Count {
    fn new(range: RangeDescriptor, term: u64) -> Count {
        let (start, end) = rangekv_store::meta::spans(&range).data;
        let span = (
            start.max(keys::slot_start(0)),
            end.min(keys::slot_start(keys::SLOTS)),
        );
        Count {
            range,
            term,
            span,
            measured: OnceLock::new(),
        }
    }

    fn bytes(&self) -> Option<u64> {
        if self.span.0 >= self.span.1 {
            return Some(0);
        }
        let (bytes, growth) = self.measured.get()?;
        Some(bytes.saturating_add_signed(growth.bytes()?))
    }

    /// Whether the span was cleared, so that it must be read again.
    fn is_lost(&self) -> bool {
        self.measured.get().is_some_and(|it| it.1.bytes().is_none())
    }

    /// Sums up the span's statistics, and scans what they lack, unless the count is dropped by all others first. Blocks.
    fn measure(self: &Arc<Self>, node: &Node) {
        let (mut start, end) = self.span.clone();
        let (snapshot, growth) =
            node.shared
                .counted
                .begin(&*node.engine, start.clone(), end.clone());
        let (statistics, mut bytes) = (snapshot.statistics().expect("a node's engine has them"), 0);
        while start < end {
            let sum = Sum {
                now_ms: 0,
                wants: &|_| true,
                may_read: &mut || true,
                add: &mut |_, it| bytes += it.bytes as u64,
            };
            let rest;
            (rest, start) = statistics.sum(&start, &end, sum);
            snapshot.scan(&rest, &start, &mut |key, record| {
                bytes += (key.len() + record.len()) as u64;
                continue_if(Arc::strong_count(self) > 1)
            });
            if Arc::strong_count(self) == 1 {
                return;
            }
        }
        self.measured.get_or_init(|| (bytes, growth));
    }
}

impl State {
    /// `None` = there is no limit, or no sum has been heard.
    fn balance(&self) -> Option<Balance> {
        let (total, report) = self.heard.as_ref().filter(|_| self.limit > 0)?;
        let mut balance = Balance {
            limit: self.limit,
            total: *total,
            freed: self.freed_bytes - report.freed_bytes,
            ..Balance::default()
        };
        for count in self.counts.values() {
            if let Some(then) = report.bytes(&count.range) {
                balance.own_then += then;
                // It is read again after it was cleared.
                balance.own_now += count.bytes().unwrap_or(0);
            }
        }
        Some(balance)
    }

    /// Whether writes are refused beyond the limit.
    fn may_refuse(&self) -> bool {
        self.policy.is_none() || self.is_stuck
    }
}

impl Eviction {
    /// Follows the settings in `metadata`.
    pub(crate) fn new(metadata: &Metadata, machine: Arc<dyn Machine>) -> Arc<Eviction> {
        let eviction = Arc::<Eviction>::default();
        let this = eviction.clone();
        metadata.watch(Box::new(move |set, _| {
            let values = Values::new(&set.records);
            let limit = values.number(&MEMORY_MAX) as u64;
            let policy = Policy::named(values.text(&POLICY));
            let mut state = this.state.lock();
            if (state.limit, state.policy) != (limit, policy) {
                (state.limit, state.policy, state.is_stuck) = (limit, policy, false);
                machine.set_may_be_full(limit > 0);
                this.changed.notify_one();
            }
        }));
        eviction
    }

    /// Whether writes are refused for `maxmemory`. `now_ms` is the monotonic clock.
    pub fn is_full(&self, now_ms: u64) -> bool {
        let state = self.state.lock();
        let is_relieved = state.policy.is_some() && now_ms < state.relieved_until_ms;
        let most = state
            .limit
            .saturating_add(if is_relieved { state.limit / 5 } else { 0 });
        state.may_refuse() && state.balance().is_some_and(|it| it.estimate() > most)
    }

    /// What to say in the next heartbeat.
    pub fn report(&self) -> Report {
        let state = self.state.lock();
        let counted = state
            .counts
            .iter()
            .filter_map(|(id, it)| Some((*id, (it.range.epoch.version, it.bytes()?))));
        Report {
            ranges: counted.collect(),
            freed_bytes: state.freed_bytes,
            evicted_keys: state.evicted_keys,
        }
    }

    /// Takes in the reply to the heartbeat with `report`.
    pub fn hear(&self, report: Report, reply: &HeartbeatReply, now_ms: u64) {
        let mut state = self.state.lock();
        let elsewhere = reply.evicted_keys.saturating_sub(report.evicted_keys);
        if elsewhere > std::mem::replace(&mut state.evicted_elsewhere, elsewhere) {
            state.relieved_until_ms = now_ms + RELIEF_MS;
        }
        if let Some(total) = reply.redis_bytes.filter(|_| state.limit > 0) {
            state.heard = Some((total, report));
            self.changed.notify_one();
        }
    }

    /// The bytes of Redis's records in the whole cluster; `None` = they are not counted.
    pub fn used_bytes(&self) -> Option<u64> {
        self.state.lock().balance().map(|it| it.estimate())
    }

    /// The keys that the running processes of the cluster have evicted.
    pub fn evicted_keys(&self) -> u64 {
        let state = self.state.lock();
        state.evicted_keys + state.evicted_elsewhere
    }

    /// The keys that this process has evicted.
    pub fn evicted_here(&self) -> u64 {
        self.state.lock().evicted_keys
    }
}

/// Evicts for as long as the process lives.
pub(crate) async fn run(node: Arc<Node>) {
    let (eviction, world) = (node.eviction.clone(), node.world.clone());
    let mut evictor = Evictor {
        node,
        hand: Hand::default(),
        is_counting: Arc::default(),
        reported_ms: 0,
    };
    loop {
        evictor.count();
        if evictor.evict().await {
            continue;
        }
        let is_used = {
            let state = eviction.state.lock();
            state.limit > 0 || state.policy.is_some()
        };
        let pause = if evictor.hand.is_stuck() {
            Duration::from_millis(cache::TICK_MS)
        } else {
            LOOK_EVERY
        };
        if is_used {
            world.timeout(pause, eviction.changed.notified()).await;
        } else {
            eviction.changed.notified().await;
        }
    }
}

struct Evictor {
    node: Arc<Node>,
    hand: Hand,
    /// A thread reads new ranges.
    is_counting: Arc<AtomicBool>,
    /// When a heartbeat was last asked for because writes are refused, monotonic ms.
    reported_ms: u64,
}

impl Evictor {
    /// Has all ranges that this store leads counted, and no others.
    fn count(&mut self) {
        let (node, mut state) = (self.node.clone(), self.node.eviction.state.lock());
        let led = if state.limit > 0 {
            node.led_data()
        } else {
            Vec::new()
        };
        let mut earlier = std::mem::take(&mut state.counts);
        for (range, term) in led {
            let is_current = |it: &Arc<Count>| {
                (it.range.epoch.version, it.term) == (range.epoch.version, term) && !it.is_lost()
            };
            let count = earlier.remove(&range.id).filter(is_current);
            let count = count.unwrap_or_else(|| Arc::new(Count::new(range, term)));
            state.counts.insert(count.range.id, count);
        }
        if state.limit == 0 {
            state.heard = None;
        }
        let uncounted = state.counts.values().filter(|it| it.bytes().is_none());
        let new = Vec::from_iter(uncounted.cloned());
        if !new.is_empty() && !self.is_counting.swap(true, Ordering::AcqRel) {
            let is_counting = self.is_counting.clone();
            self.node.world.spawn_blocking(Box::new(move || {
                new.into_iter().for_each(|count| count.measure(&node));
                is_counting.store(false, Ordering::Release);
                node.heartbeats.report_soon();
            }));
        }
    }

    /// Evicts a part of what must go. Returns whether it has.
    async fn evict(&mut self) -> bool {
        let (node, now_ms) = (self.node.clone(), self.node.world.now_ms());
        let eviction = &node.eviction;
        let (balance, policy, may_refuse, mut counts) = {
            let state = eviction.state.lock();
            let counts = Vec::from_iter(state.counts.values().cloned());
            (state.balance(), state.policy, state.may_refuse(), counts)
        };
        node.machine.set_may_be_full(
            may_refuse && balance.is_some_and(|it| it.estimate() + NEAR_BYTES > it.limit),
        );
        let Some(balance) = balance else { return false };
        if balance.others_may_evict() {
            eviction.state.lock().relieved_until_ms = now_ms + RELIEF_MS;
        }
        let is_full = may_refuse && balance.estimate() > balance.limit;
        if balance.is_news() || is_full && now_ms >= self.reported_ms + FULL_REPORT_EVERY_MS {
            self.reported_ms = now_ms;
            node.heartbeats.report_soon();
        }
        let (Some(policy), bytes @ 1..) = (policy, balance.excess()) else {
            return false;
        };
        counts.sort_by(|a, b| a.span.cmp(&b.span));
        let spans = Vec::from_iter(counts.iter().map(|it| it.span.clone()));
        let search = Search {
            policy,
            bytes,
            closed: node.backups.closed.redis(),
            now_ms: node.time_ms(),
            seed: node.world.random(),
        };
        let (mut hand, engine) = (std::mem::take(&mut self.hand), node.engine.clone());
        let choose = move || (hand.choose(&*engine as &dyn View, &spans, &search), hand);
        let victims;
        (victims, self.hand) = node.world.blocking(choose).await.unwrap_or_default();
        let count_of = |victim: &Victim| {
            let count = counts.iter().find(|it| it.range.contains(&victim.key));
            count.expect("it was found there")
        };
        let by_range = victims.chunk_by(|a, b| count_of(a).range.contains(&b.key));
        let removals = by_range
            .flat_map(|it| it.chunks(EVICTED_AT_ONCE))
            .map(|it| remove(&node, count_of(&it[0]), policy, it));
        let removed = join_all(removals).await;
        let mut state = eviction.state.lock();
        state.is_stuck = self.hand.is_stuck();
        for (keys, bytes) in removed.iter().flatten() {
            (state.evicted_keys, state.freed_bytes) =
                (state.evicted_keys + keys, state.freed_bytes + bytes);
        }
        removed.iter().flatten().any(|it| it.1 > 0)
    }
}

/// Evicts victims of one range, and has their elements swept. Returns how many keys and bytes have gone; `None` = the range has refused.
async fn remove(
    node: &Arc<Node>,
    count: &Count,
    policy: Policy,
    victims: &[Victim],
) -> Option<(u64, u64)> {
    let existing = victims.iter().filter(|it| it.exists);
    let command = cache::command(policy, existing.map(|it| it.key.clone()));
    let reply = node.write_redis(&count.range, count.term, command).await?;
    let evicted = cache::Evicted::parse(&reply)?.keys;
    let owners = victims.iter().filter(|it| it.leaves_garbage());
    let (owners, mut swept) = (Vec::from_iter(owners.map(|it| it.key.clone())), 0);
    while let removed @ 1.. = sweep::sweep(node, &count.range, count.term, &owners).await {
        swept += removed;
    }
    let bytes = victims.iter().map(|it| it.bytes).sum();
    Some((evicted, if evicted + swept > 0 { bytes } else { 0 }))
}
