//! Removes garbage from the ranges that this store leads: expired keys, and the elements of collections that were deleted or replaced.
//!
//! The store's [statistics](rangekv_store::engine::statistics) name the keys, so the work is in proportion to the garbage. The worker's
//! evaluation looks at each key again, and proposes the deletions. This module also does the reads that keep the statistics exact.
//!
//! Disk space depends on this, and how soon clients hear that a key has expired. Commands see expired keys as absent, and never see garbage.

use crate::Node;
use bytes::Bytes;
use futures::future::{join4, join_all};
use rangekv_model_redis::internal::gc::{command_for, GcPageResult};
use rangekv_model_redis::layout::keys::{self, ClosedDatabases};
use rangekv_proto::{EvaluatorId, RangeDescriptor};
use rangekv_store::engine::statistics::GcIndexPage;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::Arc;
use std::time::Duration;

/// The pause of a task that has found nothing to do.
const IDLE: Duration = Duration::from_secs(1);
/// The pause of a task that has done all that there was.
const BUSY: Duration = Duration::from_millis(50);

/// Keys and records of one command: about half a millisecond of the worker.
const PAGE_RECORDS: usize = 256;
/// Entries of the expiry index that are read at a time. The more of a slot's keys go together, the closer they lie.
const DUE_KEYS: usize = 2_048;
/// A page without garbage is followed by a pause of so many times its own duration.
const PAUSE_FACTOR: u32 = 10;

/// A follower removes stale entries from its expiry index this often.
const FOLLOWER_EVERY: Duration = Duration::from_secs(60);

/// So many threads read the old records of deferred keys while these pile up.
const READERS: usize = 8;
/// What one step of a recount reads.
const RECOUNT_BYTES: usize = 1 << 20;

/// Collects garbage for as long as the process lives.
pub async fn run(node: Arc<Node>) {
    join4(
        expire(&node),
        collect(&node),
        read_deferred(&node),
        recount(&node),
    )
    .await;
}

/// Runs `work` on a thread that may wait for the disk. `None` = the process is ending.
async fn blocking<T: Send + 'static>(
    node: &Arc<Node>,
    work: impl FnOnce(&Node) -> T + Send + 'static,
) -> Option<T> {
    let own = node.clone();
    node.world.blocking(move || work(&own)).await.ok()
}

async fn read_deferred(node: &Arc<Node>) {
    let mut readers = 1;
    loop {
        let reads =
            (0..readers).map(|_| blocking(node, |it| it.statistics.read_deferred(PAGE_RECORDS)));
        let keys: usize = join_all(reads).await.into_iter().flatten().sum();
        if keys == readers * PAGE_RECORDS {
            readers = READERS.min(readers + 1);
        } else {
            readers = 1;
            node.world
                .sleep(if keys == 0 { IDLE / 4 } else { BUSY })
                .await;
        }
    }
}

/// Takes at most a third of a thread's time.
async fn recount(node: &Arc<Node>) {
    loop {
        let began = node.world.uptime();
        let pause = match blocking(node, |it| it.statistics.recount(RECOUNT_BYTES)).await {
            Some(Ok(true)) => 2 * node.world.since(began),
            Some(Ok(false)) | None => IDLE,
            Some(Err(error)) => {
                tracing::warn!(error, "the records can't be counted");
                IDLE
            }
        };
        node.world.sleep(pause.min(IDLE)).await;
    }
}

/// The records that a pass may remove.
struct GcScope {
    /// The ranges that this store leads, in key order, with their terms.
    led: Vec<(RangeDescriptor, u64)>,
    /// The databases that are left out (closed-while-loading).
    closed: ClosedDatabases,
}

impl GcScope {
    fn of(node: &Arc<Node>) -> Arc<GcScope> {
        let closed = node.backups.closed.redis();
        let mut led = node.led_data();
        led.sort_unstable_by(|a, b| a.0.start.cmp(&b.0.start));
        Arc::new(GcScope { led, closed })
    }

    fn is_open(&self, key: &[u8]) -> bool {
        keys::slot_and_database(key).is_some_and(|(_, db)| !self.closed.contains(db))
    }

    /// The position of the first range that may have an open key with this prefix.
    fn find(&self, prefix: &[u8]) -> Option<usize> {
        let at = self
            .led
            .partition_point(|(it, _)| !it.end.is_empty() && it.end <= prefix);
        let start = &self.led.get(at)?.0.start;
        (self.is_open(prefix) && (*start <= prefix || start.starts_with(prefix))).then_some(at)
    }
}

async fn expire(node: &Arc<Node>) {
    let (mut pause, mut tidied) = (IDLE, node.world.uptime());
    loop {
        node.world.sleep(pause).await;
        let now_ms = node.time_ms();
        pause = pass(node, move |it, scope, start| {
            let is_led = |key: &[u8]| scope.find(key).is_some();
            let found = it
                .statistics
                .due(&*it.engine, start, now_ms, DUE_KEYS, &is_led)?;
            let lag_ms = found
                .oldest_ms
                .map_or(0, |ms| it.time_ms().saturating_sub(ms));
            it.expiry_lag_ms.store(lag_ms, Relaxed);
            Ok(found)
        })
        .await;
        if node.world.since(tidied) >= FOLLOWER_EVERY && !pause.is_zero() {
            let then_ms = now_ms.saturating_sub(FOLLOWER_EVERY.as_millis() as u64);
            // The records that the migration of release 0.2.0 has deleted may have left entries, too.
            pass(node, move |it, scope, start| {
                it.statistics
                    .due(&*it.engine, start, then_ms, PAGE_RECORDS, &|key| {
                        scope.is_open(key) || keys::is_interleaved(key)
                    })
            })
            .await;
            tidied = node.world.uptime();
        }
    }
}

async fn collect(node: &Arc<Node>) {
    let mut pause = IDLE;
    loop {
        node.world.sleep(pause).await;
        pause = pass(node, |it, _, start| {
            Ok(it.statistics.garbage(start, PAGE_RECORDS))
        })
        .await;
    }
}

/// Goes through an index once, and collects the garbage of the keys that it names. Returns the pause until the next pass.
async fn pass(
    node: &Arc<Node>,
    find: impl Fn(&Node, &GcScope, &[u8]) -> Result<GcIndexPage, String> + Copy + Send + 'static,
) -> Duration {
    let (mut next, mut removed) = (Some(Bytes::new()), 0);
    // A read of a damaged file would end the process (damage-is-noted).
    while let Some(start) = next.filter(|_| node.engine.damage().is_none()) {
        let (scope, began, before) = (GcScope::of(node), node.world.uptime(), removed);
        let own = scope.clone();
        let Some(Ok(found)) = blocking(node, move |node| {
            // The statistics learn of a write when it leaves the write buffer. Else the worker might have to move the last page's deletions.
            drop(node.engine.snapshot());
            find(node, &own, &start)
                .inspect_err(|error| tracing::warn!(error, "garbage can't be read"))
        })
        .await
        else {
            break;
        };
        let of_ranges = found.keys.chunk_by(|a, b| scope.find(a) == scope.find(b));
        for owners in of_ranges.flat_map(|it| it.chunks(PAGE_RECORDS)) {
            if let Some((range, term)) = scope.find(&owners[0]).map(|at| &scope.led[at]) {
                removed += collect_garbage(node, range, *term, owners).await;
            }
        }
        next = found.next;
        if removed == before && next.is_some() {
            node.world
                .sleep(IDLE.min(PAUSE_FACTOR * node.world.since(began)))
                .await;
        }
    }
    match removed as usize {
        0 => IDLE,
        1..PAGE_RECORDS => BUSY,
        _ => Duration::ZERO,
    }
}

/// Removes garbage of these keys of one range, which are in order. Returns the number of records. It stops early if the range has
/// changed: the next pass finds the rest.
pub(crate) async fn collect_garbage(
    node: &Arc<Node>,
    range: &RangeDescriptor,
    term: u64,
    mut owners: &[Bytes],
) -> u64 {
    let (mut start, mut removed) = (Bytes::new(), 0);
    while node.engine.damage().is_none() {
        owners = &owners[owners.partition_point(|it| keys::after_user_key(it) <= start)..];
        if owners.is_empty() {
            break;
        }
        let command = command_for(node.layout(), owners, &start, PAGE_RECORDS as u32);
        if !start.is_empty() {
            // The elements of a large value may be on disk only. This read brings them into the cache for the worker.
            let (id, version, read) = (range.id, range.epoch.version, command.clone());
            blocking(node, move |it| {
                it.stores.read_local(id, version, EvaluatorId::REDIS, &read)
            })
            .await;
        }
        let Some(reply) = node.write_redis(range, term, command).await else {
            break;
        };
        let Some(page) = GcPageResult::parse(&reply) else {
            tracing::warn!(range = range.id.0, ?reply, "garbage can't be removed");
            break;
        };
        (start, removed) = (page.next, removed + page.removed);
        if start.is_empty() {
            break;
        }
    }
    removed
}
