//! Removes garbage from the ranges that this store leads: expired keys, and the elements of collections that were deleted or replaced.
//!
//! The store's [statistics](rangekv_store::engine::statistics) name the keys, so the work is in proportion to the garbage. The worker's
//! evaluation looks at each key again, and proposes the deletions. [`statistics`] does the reads that keep the statistics exact.
//!
//! Disk space depends on this, and how soon clients hear that a key has expired. Commands see expired keys as absent, and never see garbage.
//!
//! Invariant (stuck-work-holds-up-nothing): each [partition] has its own task, tasks take [turns](GcTurns), and a command skips
//! locked keys. So no key, range or database delays the removals of another one.

mod partition;
mod removal;
mod statistics;
mod turns;

pub(crate) use removal::collect_garbage;
pub(crate) use turns::GcTurns;

use crate::Node;
use crate::flow_control::kinds::{DebtKind, EXPIRY, GARBAGE};
use crate::flow_control::{DebtReading, Tenant};
use bytes::Bytes;
use futures::future::join3;
use parking_lot::Mutex;
use partition::{GcPartition, GcScope};
use rangekv_model_redis::layout::keys::Database;
use rangekv_store::engine::statistics::GcIndexPage;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time between two searches for partitions with work.
const SURVEY_EVERY: Duration = Duration::from_millis(250);

/// The bound of both debts. Keys with a TTL of ten seconds are then held for 15 % longer. Beyond half of it, the work is urgent.
const LAG_MS_MAX: u64 = 1_500;

/// The pause of a partition after a pass that has removed much, or nothing. Its next pass then finds several keys with each seek.
const PAUSE: Duration = Duration::from_millis(400);
/// The same for a partition that another store leads, or whose garbage can't be removed yet. Its range can quiesce meanwhile.
const IDLE_PAUSE: Duration = Duration::from_secs(2);
/// A page whose keys could not be removed is followed by a pause of so many times its own duration.
const PAUSE_FACTOR: u32 = 10;

/// The lag of a task that has removed nothing for so long counts no more (stuck-debts-delay-nobody).
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// A follower checks an entry of its expiry index only when the leader has had so much time to remove the key.
const FOLLOWER_LAG_MS: u64 = 60_000;

/// One of the store's two indexes of garbage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum GcIndex {
    Expiry,
    Garbage,
}

impl GcIndex {
    fn debt(self) -> &'static DebtKind {
        match self {
            GcIndex::Expiry => &EXPIRY,
            GcIndex::Garbage => &GARBAGE,
        }
    }

    /// The entries that are read at a time.
    fn page_keys(self) -> usize {
        match self {
            GcIndex::Expiry => removal::PAGE_RECORDS,
            GcIndex::Garbage => removal::PAGE_RECORDS / 4,
        }
    }

    /// Fewer removed records are no sign of a heavy load.
    fn busy_records(self) -> u64 {
        self.page_keys() as u64 / 8
    }

    /// A key from `start` on before which the index names none. Blocks.
    fn first(self, node: &Node, start: &Bytes) -> Option<Bytes> {
        match self {
            GcIndex::Expiry => node.statistics.first_due(start, node.time_ms()),
            GcIndex::Garbage => node.statistics.first_garbage(start),
        }
    }

    /// Reads a page of a partition from `start` on, and removes stale entries. Blocks.
    fn read(
        self,
        node: &Node,
        partition: &GcPartition,
        start: &[u8],
    ) -> Result<GcIndexPage, String> {
        let (span, now_ms) = ((start, &partition.end[..]), node.time_ms());
        match self {
            GcIndex::Expiry => {
                let due_ms =
                    now_ms.saturating_sub(partition.led.as_ref().map_or(FOLLOWER_LAG_MS, |_| 0));
                node.statistics
                    .due(&*node.engine, span, due_ms, self.page_keys())
            }
            GcIndex::Garbage => Ok(node.statistics.garbage(span, self.page_keys())),
        }
    }
}

/// The progress of the work on one index in one database.
#[derive(Default)]
struct GcProgress {
    /// By the end of each partition with a task. `None` = it removes nothing now.
    tasks: BTreeMap<Bytes, Option<GcLag>>,
    /// Records, since the last report.
    removed: u64,
    /// The records of each part of the database that the store led at the last report.
    records: BTreeMap<(Bytes, Bytes), i64>,
    /// The sum of their changes. A range that comes or goes adds nothing, since no client has caused that.
    growth: i64,
}

/// How long the garbage had waited that a task has removed last, and the [uptime](crate::world::World::uptime) of that removal.
struct GcLag {
    lag: Duration,
    at: Duration,
}

type SharedProgress = Arc<Mutex<GcProgress>>;

/// Collects garbage for as long as the process lives.
pub async fn run(node: Arc<Node>) {
    join3(
        survey(&node),
        statistics::read_deferred(&node),
        statistics::recount(&node),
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

/// Starts a task for each partition with work, and reports the debts.
async fn survey(node: &Arc<Node>) {
    let mut all = BTreeMap::<(GcIndex, Database), SharedProgress>::new();
    loop {
        node.world.sleep(SURVEY_EVERY).await;
        // A read of a damaged file would end the process (damage-is-noted).
        if node.engine.damage().is_some() {
            continue;
        }
        let (scope, mut busy) = (GcScope::of(node), all.clone());
        busy.retain(|_, progress| !progress.lock().tasks.is_empty());
        let found = blocking(node, move |node| {
            // The statistics learn of a write when it leaves the write buffer.
            drop(node.engine.snapshot());
            for ((index, db), progress) in busy {
                report(node, &scope, (index, db), &progress);
            }
            [GcIndex::Expiry, GcIndex::Garbage]
                .map(|index| (index, scope.partitions(|start| index.first(node, start))))
        });
        for (index, partitions) in found.await.into_iter().flatten() {
            for partition in partitions {
                let progress = all.entry((index, partition.db)).or_default();
                if !progress.lock().tasks.contains_key(&partition.end) {
                    progress.lock().tasks.insert(partition.end.clone(), None);
                    let task = GcTask {
                        node: node.clone(),
                        index,
                        partition: Arc::new(partition),
                        progress: progress.clone(),
                    };
                    node.world.spawn(task.run());
                }
            }
        }
    }
}

fn report(
    node: &Node,
    scope: &GcScope,
    (index, db): (GcIndex, Database),
    progress: &SharedProgress,
) {
    let count = |span: (Bytes, Bytes)| {
        let mut records = 0;
        node.statistics
            .each_bucket(&span.0, &span.1, |_, counts| records += counts.records);
        (span, records)
    };
    let records = BTreeMap::from_iter(scope.led_spans(db).map(count));
    let mut progress = progress.lock();
    let change = |(span, now): (_, &i64)| Some(now - progress.records.get(span)?);
    progress.growth += records.iter().filter_map(change).sum::<i64>();
    progress.records = records;
    let lags = progress.tasks.values().flatten();
    let lags = lags.filter(|it| node.world.since(it.at) < STUCK_AFTER);
    let reading = DebtReading {
        size: lags.map(|it| it.lag.as_millis() as u64).max().unwrap_or(0),
        bound: LAG_MS_MAX,
        // Only its changes count, so it begins far from 0.
        balance: ((1 << 48) + progress.growth) as u64,
        paid: Some(std::mem::take(&mut progress.removed)),
    };
    node.report_debt(index.debt(), Tenant::Database(db.number), reading);
}

/// The work on one index in one partition.
struct GcTask {
    node: Arc<Node>,
    index: GcIndex,
    partition: Arc<GcPartition>,
    progress: SharedProgress,
}

impl GcTask {
    /// Goes through the partition until it is no longer behind, and pauses. The survey starts no other task for it meanwhile.
    async fn run(self) {
        let mut began = self.node.world.uptime();
        let mut pass = self.pass(began).await;
        while pass.is_urgent || pass.has_left_some {
            if !pass.has_left_some {
                began = self.node.world.uptime();
            }
            pass = self.pass(began).await;
        }
        self.note(None, 0);
        if self.partition.led.is_none() || pass.found > 0 && pass.removed == 0 {
            self.node.world.sleep(IDLE_PAUSE).await;
        } else if !(1..self.index.busy_records()).contains(&pass.removed) {
            self.node.world.sleep(PAUSE).await;
        }
        self.progress.lock().tasks.remove(&self.partition.end);
    }

    fn note(&self, waiting_since: Option<Duration>, removed: u64) {
        let (at, mut progress) = (self.node.world.uptime(), self.progress.lock());
        let lag = waiting_since.map(|since| GcLag {
            lag: at.saturating_sub(since),
            at,
        });
        progress.tasks.insert(self.partition.end.clone(), lag);
        progress.removed += removed;
    }

    /// Goes through the index once, and collects the garbage of the keys that it names. That garbage has waited since `pass_began`.
    async fn pass(&self, pass_began: Duration) -> GcPassResult {
        let (node, index, world) = (&self.node, self.index, &self.node.world);
        let (mut next, mut result) = (Some(self.partition.start.clone()), GcPassResult::default());
        while let Some(start) = next.filter(|_| node.engine.damage().is_none()) {
            let (partition, mut took, mut removed) = (self.partition.clone(), Duration::ZERO, 0);
            let read = async {
                let began = world.uptime();
                let page = blocking(node, move |node| index.read(node, &partition, &start)).await;
                took = world.since(began);
                page
            };
            let page = node.gc_turns.take(&**world, result.is_urgent, read).await;
            let Some(Ok(page)) = page
                .map(|it| it.inspect_err(|error| tracing::warn!(error, "garbage can't be read")))
            else {
                return GcPassResult::default();
            };
            let since = match page.median_due_ms {
                Some(due_ms) => world
                    .uptime()
                    .saturating_sub(Duration::from_millis(node.time_ms().saturating_sub(due_ms))),
                None => pass_began,
            };
            let is_urgent = world.since(since).as_millis() as u64 > LAG_MS_MAX / 2;
            if let Some((range, term)) = &self.partition.led {
                let mut on_removed = |records| {
                    removed += records;
                    self.note((records > 0).then_some(since), records);
                };
                let led = (range, *term);
                result.has_left_some |=
                    collect_garbage(node, led, &page.keys, is_urgent, &mut on_removed).await;
            }
            // A few late keys, such as locked ones, are no sign of too many writes.
            result.is_urgent |= is_urgent && removed >= index.busy_records();
            result.found += page.keys.len();
            result.removed += removed;
            if removed == 0 && page.keys.len() > index.page_keys() / 2 {
                self.note(None, 0);
                world.sleep(IDLE_PAUSE.min(PAUSE_FACTOR * took)).await;
                // Such a pass may take minutes, and a new leader must not wait for its end.
                if !GcScope::of(node).has(&self.partition) {
                    break;
                }
            }
            next = page.next;
        }
        result
    }
}

#[derive(Default)]
struct GcPassResult {
    /// Keys with garbage.
    found: usize,
    /// Records.
    removed: u64,
    /// The garbage of a page has waited for long.
    is_urgent: bool,
    /// A key had too much garbage for one pass.
    has_left_some: bool,
}
