//! Removes garbage from the ranges that this store leads: expired keys, and elements of collections that were
//! deleted or replaced.
//!
//! A pass scans a range page by page, with pauses, so that it takes little of a core and of the disk. A page
//! is first read on this side, like any read under the lease. Only a page with garbage is sent to the worker,
//! whose evaluation finds the garbage anew and proposes the deletions. A range is left alone if nothing was
//! written since the last pass and nothing has expired. So an idle range costs nothing.
//!
//! Disk space depends on this, and how soon clients hear that a key has expired. Commands see expired keys as
//! absent, and never see garbage.

use crate::Node;
use bytes::Bytes;
use rangekv_model::eval::UNITS;
use rangekv_model_redis::events::Classes;
use rangekv_model_redis::internal::sweep::{command, Page};
use rangekv_proto::{EvaluatorId, RangeDescriptor, RangeId};
use rangekv_store::meta::{applied_key, spans, Applied};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time between two looks at which ranges are due.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time between two passes over one range.
const PASS_EVERY_MS: u64 = 10_000;
/// The same while somebody wants to hear of keys or fields that expire (`notify-keyspace-events`, `CLIENT TRACKING`).
const HEARD_PASS_EVERY_MS: u64 = 1_000;
/// Records that a page looks at: well below a millisecond of the worker.
const PAGE_RECORDS: u32 = 500;
/// After a page without much garbage: at most 20,000 records per second.
const PAUSE: Duration = Duration::from_millis(25);
/// After a page that was full of it: at most 250,000.
const PAUSE_FULL: Duration = Duration::from_millis(2);

/// A page without garbage is followed by a pause of so many times its own duration, up to [`PAUSE_MAX`]. So long records
/// and a slow or busy disk make the scan slower.
const PAUSE_FACTOR: u32 = 40;
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// What is known about a range since its last pass.
#[derive(Clone, Copy, Debug)]
struct Swept {
    /// When it began, by the monotonic clock.
    at_ms: u64,
    /// The range's applied index before the pass began. Merges and the writes of other leaders raise it, too.
    applied: u64,
    /// When the next key expires.
    earliest_ms: Option<u64>,
}

impl Swept {
    /// `mono_ms` is the monotonic clock, `time_ms` the time by which keys expire.
    fn is_due(&self, every_ms: u64, applied: u64, mono_ms: u64, time_ms: u64) -> bool {
        let expired = self.earliest_ms.is_some_and(|at| at <= time_ms);
        mono_ms >= self.at_ms + every_ms && (expired || applied != self.applied)
    }
}

/// Time between two passes, by the [subscription mask](rangekv_model::eval::Txn::with_subscriptions).
fn pass_every_ms(subscriptions: u32) -> u64 {
    if subscriptions & (Classes::EXPIRED.bits() | Classes::HASH.bits() | UNITS) != 0 {
        HEARD_PASS_EVERY_MS
    } else {
        PASS_EVERY_MS
    }
}

/// Sweeps for as long as the process lives.
pub async fn run(node: Arc<Node>) {
    let (mut swept, mut closed) = (BTreeMap::<RangeId, Swept>::new(), 0);
    loop {
        node.world.sleep(LOOK_EVERY).await;
        // A pass leaves closed databases out (closed-while-loading).
        let now_closed = node.backups.closed.redis();
        let has_opened = std::mem::replace(&mut closed, now_closed) != now_closed;
        // Uploads are given up sooner while writes are refused.
        if has_opened || node.eviction.is_full(node.world.now_ms()) {
            swept.clear();
        }
        let led = node.led_data();
        // Garbage counts towards `maxmemory`.
        let is_urgent = node.eviction.is_half_full();
        let every_ms = if is_urgent {
            0
        } else {
            pass_every_ms(node.shared.subscriptions())
        };
        swept.retain(|id, _| led.iter().any(|(range, _)| range.id == *id));
        let engine = node.engine.clone();
        let with_index = move |(range, term): (RangeDescriptor, u64)| {
            let applied = Applied::decode(&engine.get(&applied_key(range.id))?)?;
            Some((range, term, applied.index))
        };
        let read = || Vec::from_iter(led.into_iter().filter_map(with_index));
        for (range, term, applied) in node.world.blocking(read).await.unwrap_or_default() {
            let (id, now) = (range.id, node.world.now());
            let (at_ms, time_ms) = (now.mono_ms() as u64, node.shared.time_ms(now));
            let last = swept.get(&id);
            if last.is_some_and(|last| !last.is_due(every_ms, applied, at_ms, time_ms)) {
                continue;
            }
            // A pass that was stopped begins anew with the next look.
            if let Some(earliest_ms) = pass(&node, &range, term).await {
                let pass = Swept {
                    at_ms,
                    applied,
                    earliest_ms,
                };
                swept.insert(id, pass);
            }
        }
    }
}

/// Scans a whole range: when the first of its keys expires, if one does. `None` if the range was
/// split or led by another before the end.
async fn pass(node: &Arc<Node>, range: &RangeDescriptor, term: u64) -> Option<Option<u64>> {
    let mut start = Bytes::new();
    let (mut removed, mut earliest) = (0, None);
    loop {
        let began = node.world.uptime();
        let page = page(node, range, term, &start).await?;
        removed += page.removed;
        earliest = [earliest, page.earliest_ms].into_iter().flatten().min();
        if page.next.is_empty() {
            if removed > 0 {
                tracing::debug!(range = range.id.0, removed, "swept");
            }
            return Some(earliest);
        }
        start = page.next.clone();
        node.world
            .sleep(pause(&page, node.world.since(began)))
            .await;
    }
}

/// The pause after a page that `took` so long. Where keys expire, the scan keeps its pace.
fn pause(page: &Page, took: Duration) -> Duration {
    if page.removed >= u64::from(PAGE_RECORDS / 2) {
        PAUSE_FULL
    } else if page.removed > 0 || page.earliest_ms.is_some() {
        PAUSE
    } else {
        (took * PAUSE_FACTOR).clamp(PAUSE, PAUSE_MAX)
    }
}

/// Sweeps one page from `start` on. `None` if the range was split, is led by another, or may have keys in a damaged file.
pub async fn page(
    node: &Arc<Node>,
    range: &RangeDescriptor,
    term: u64,
    start: &Bytes,
) -> Option<Page> {
    // The read would end the process (damage-is-noted).
    if node
        .engine
        .damage()
        .is_some_and(|it| it.may_hit(&spans(range).all()))
    {
        return None;
    }
    let (id, version, redis) = (range.id, range.epoch.version, EvaluatorId::REDIS);
    let command = command(start, PAGE_RECORDS);
    // It may wait for the disk: not on this thread.
    let (stores, read) = (node.stores.clone(), command.clone());
    let look = move || stores.read_local(id, version, redis, &read);
    if let Some(reply) = node.world.blocking(look).await.ok()? {
        return Page::parse(&reply);
    }
    Page::parse(&node.write_redis(range, term, command).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_of_clients_hear_of_expired_keys_as_soon_as_subscribers() {
        let every = [0, Classes::GENERIC.bits(), Classes::EXPIRED.bits(), UNITS].map(pass_every_ms);
        assert_eq!(every, [10_000, 10_000, 1_000, 1_000]);
        assert_eq!(pass_every_ms(Classes::HASH.bits()), 1_000, "hexpired");
    }

    #[test]
    fn only_changed_ranges_are_due_and_not_at_once() {
        let swept = |earliest_ms| Swept {
            at_ms: 100_000,
            applied: 7,
            earliest_ms,
        };
        for (earliest_ms, applied, mono_ms, time_ms, expected) in [
            (None, 7, 1_000_000, 1_000_000, false),
            (None, 8, 1_000_000, 1_000_000, true),
            (None, 8, 100_000 + PASS_EVERY_MS - 1, 1_000_000, false),
            (Some(500_000), 7, 1_000_000, 499_999, false),
            (Some(500_000), 7, 1_000_000, 500_000, true),
            (Some(1), 7, 100_001, 1_000_000, false),
        ] {
            let due = swept(earliest_ms).is_due(PASS_EVERY_MS, applied, mono_ms, time_ms);
            assert_eq!(
                due, expected,
                "{earliest_ms:?} {applied} {mono_ms} {time_ms}"
            );
        }
    }
}
