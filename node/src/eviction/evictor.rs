//! Evicts this store's share of each pool's excess.

use super::counts::RangeByteCount;
use super::histogram::{RankHistogram, share};
use super::usage::MaxmemoryPool;
use super::victims::{Victim, VictimCriteria};
use super::{POLL_INTERVAL, REPORT_EVERY_MS, URGENT_DIVISOR};
use crate::{Node, gc};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use rangekv_model::eval::View;
use rangekv_model_redis::eviction::{self, EvictionPolicy};
use rangekv_model_redis::layout::keys::Database;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// Keys of one command.
const EVICTED_AT_ONCE: usize = 500;

/// So many hands of a pool move at the same time.
const HANDS_MAX: usize = 4;
/// One hand takes so many bytes before another one helps.
const PORTION_BYTES: u64 = 256 << 10;

/// The other hands wait no longer for a range that is stuck, or for the elements of a large key. Garbage collection removes those anyway.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(1);

/// A pool that has been within its bound for so long forgets what its hands have seen.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// Evicts until it is dropped.
pub(super) async fn run(node: &Arc<Node>, pool: MaxmemoryPool) {
    let (eviction, world) = (&node.eviction, &node.world);
    let mut evicted_at = world.uptime();
    loop {
        let excess = eviction.state.lock().usage.excess(pool);
        let is_urgent = excess > pool.limit_bytes / URGENT_DIVISOR && !eviction.is_full(pool);
        let is_due =
            excess > 0 && world.since(evicted_at) >= Duration::from_millis(REPORT_EVERY_MS);
        if (is_urgent || is_due) && eviction.is_up_to_date(node) {
            if world.since(evicted_at) > FORGET_AFTER {
                eviction.forget_hands(|db| pool.has(db));
            }
            evicted_at = world.uptime();
            if evict(node, pool).await && is_urgent {
                continue;
            }
        }
        world.sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether any key was evicted.
async fn evict(node: &Arc<Node>, pool: MaxmemoryPool) -> bool {
    let eviction = &node.eviction;
    let counts = eviction.counts.measured();
    let ranges = eviction.own_usage(&counts);
    let (limits, excess, all) = {
        let state = eviction.state.lock();
        let all = state.usage.evictable(pool, &state.limits);
        (state.limits.clone(), state.usage.excess(pool), all)
    };
    // What the other stores are evicting now is not reported yet.
    let excess = excess.min(excess / 2 + pool.limit_bytes / URGENT_DIVISOR + 1);
    let closed = node.backups.closed.redis();
    let (cutoff, mut hands) = (all.cutoff(excess), Vec::new());
    let may_evict = |db: &Database| pool.has(db.number) && !closed.contains(*db);
    for (count, range) in counts.iter().zip(ranges) {
        for usage in range.databases {
            let Some(db) = count.layout.database(usage.db).filter(may_evict) else {
                continue;
            };
            let ranks = RankHistogram(usage.evictable);
            let is_unknown =
                ranks.bytes_up_to(0) > 0 || ranks.bytes() + usage.kept_bytes < usage.bytes;
            let planned = |policy| EvictionStep {
                count: count.clone(),
                db,
                policy,
                cutoff,
                wanted: 0,
            };
            let hand = |policy| (ranks.bytes_up_to(cutoff), is_unknown, planned(policy));
            hands.extend(limits.policy(db.number).map(hand));
        }
    }
    // A hand evicts whole keys, so a small share is not divided.
    let own_bytes = hands.iter().map(|it| it.0).sum();
    let mut rest = share(excess, own_bytes, all.bytes_up_to(cutoff));
    let most = PORTION_BYTES.max(rest / HANDS_MAX as u64);
    hands.sort_by_key(|it| Reverse(it.0));
    let Some(any) = (node.world.random() as usize).checked_rem(hands.len()) else {
        return false;
    };
    let mut moves = Vec::new();
    for (at, (bytes, is_unknown, planned)) in hands.into_iter().enumerate() {
        let wanted = rest.min(bytes).min(most);
        rest -= wanted;
        if wanted > 0 || is_unknown || at == any {
            moves.push(EvictionStep { wanted, ..planned });
        }
    }
    let evicted_before = eviction.state.lock().evicted_here.values().sum();
    stream::iter(moves)
        .for_each_concurrent(HANDS_MAX, |it| it.run(node))
        .await;
    let has_evicted = eviction.state.lock().evicted_here.values().sum::<u64>() > evicted_before;
    eviction.report(node);
    has_evicted
}

/// One move of the hand of a database in a range.
#[derive(Clone)]
struct EvictionStep {
    count: Arc<RangeByteCount>,
    db: Database,
    policy: EvictionPolicy,
    cutoff: u64,
    /// The bytes to evict. If there are none, the hand only looks for new candidates.
    wanted: u64,
}

impl EvictionStep {
    async fn run(self, node: &Arc<Node>) {
        let (step, this, db) = (self.clone(), node.clone(), self.db);
        let (now_ms, seed) = (node.time_ms(), node.world.random());
        let hand = self.count.hands.lock().get(&db.number).cloned();
        let mut hand = hand.unwrap_or_default();
        let choose = move || {
            // Each scan of the engine itself would empty its write buffer.
            let snapshot = this.engine.snapshot();
            let (view, statistics) = (&*snapshot as &dyn View, &this.eviction.statistics);
            let ((start, end), own) = (step.count.span.clone(), db.span());
            let span = (start.max(own.start), end.min(own.end));
            let search = VictimCriteria {
                view,
                statistics,
                span: &span,
                bytes: step.count.bytes(db.number),
                policy: step.policy,
                cutoff: step.cutoff,
                now_ms,
                seed,
            };
            (hand.choose(&search, step.wanted), hand)
        };
        let Ok((victims, hand)) = node.world.blocking(choose).await else {
            return;
        };
        let removals = victims
            .chunks(EVICTED_AT_ONCE)
            .map(|it| self.remove(node, it));
        node.world
            .timeout(REMOVAL_TIME_MAX, join_all(removals))
            .await;
        // Until now the other stores had to count on these victims.
        self.count.hands.lock().insert(db.number, hand);
    }

    /// Evicts keys, and has their elements garbage-collected. If the range refuses, the next lap finds them again.
    async fn remove(&self, node: &Arc<Node>, victims: &[Victim]) {
        let RangeByteCount { range, term, .. } = &*self.count;
        let existing = victims.iter().filter(|it| it.exists);
        let existing = existing.map(|it| it.key.clone());
        let command = eviction::command(self.db.layout, self.policy, existing);
        let reply = node.write_redis(range, *term, command).await;
        let Some(evicted) = reply.and_then(|it| eviction::evicted_keys(&it)) else {
            return;
        };
        self.count_evicted(node, evicted, victims.iter().map(|it| it.bytes).sum());
        let owners = victims.iter().filter(|it| it.leaves_garbage());
        let owners = Vec::from_iter(owners.map(|it| it.key.clone()));
        // The first pass removes only the metadata record of a key that has expired.
        for _ in 0..2 {
            gc::collect_garbage(node, (range, *term), &owners, true, &mut |_| ()).await;
        }
    }

    fn count_evicted(&self, node: &Node, keys: u64, bytes: u64) {
        let (mut state, db) = (node.eviction.state.lock(), self.db.number);
        *state.evicted_here.entry(db).or_default() += keys;
        *state.unreported_bytes.entry(db.into()).or_default() += bytes;
    }
}
