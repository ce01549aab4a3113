//! Judges this store by what its process measures, once a second. It waits for neither the worker nor the disk.
//!
//! Most signs come and go. So a check fails only when its sign has recurred for a while, and passes when the sign has stayed away.

use super::checks::*;
use super::forecast::DiskForecast;
use super::recorder::HealthRecorder;
use super::{HealthFinding, UNHEARD};
use crate::Node;
use crate::flow_control::Debt;
use crate::flow_control::kinds::RECOUNT;
use crate::secrets::SecretMismatches;
use crate::units::{bytes, duration};
use parking_lot::Mutex;
use rangekv_pd::leader::DISK_LOW_BYTES;
use rangekv_pd::state::StoreState;
use rangekv_proto::StoreId;
use rangekv_proto::internal::StoreResources;
use rangekv_router_redis::metrics::LATENCY_BOUNDS_US;
use rangekv_store::metrics::{Histogram, Refusal};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const EVERY: Duration = Duration::from_secs(1);
/// A store that is not heard for so long is reported.
const UNHEARD_MS: u64 = 8_000;
const DAY_MS: u64 = 86_400_000;

/// Errors that say that the cluster can't serve. Each one counts.
const UNAVAILABLE: [&str; 5] = [
    "CLUSTERDOWN",
    "LOADING",
    "UNKNOWN",
    "ServiceUnavailableException",
    "InternalServerError",
];
/// Errors that ask a client to come again. A busy cluster has a few. All other errors are the client's own.
const REFUSED: [&str; 4] = ["TRYAGAIN", "BUSY", "OOM", "ThrottlingException"];

/// Measurements that only the process can take. Counters run from its start.
#[derive(Clone, Debug, Default)]
pub struct ProcessMetrics {
    /// The store carries out deletions only.
    pub is_disk_full: bool,
    pub disk_free_bytes: u64,
    /// Of the whole file system, as `df` counts.
    pub disk_used_percent: u64,
    /// Why the store refuses requests; `None` = it has enough memory.
    pub memory_short: Option<String>,
    /// The reason for each shard of a search index that the store can't keep.
    pub search_failures: Vec<String>,
    /// Why the state engine takes no writes; `None` = it does.
    pub write_stop: Option<&'static str>,
    /// A sentence for each store that this one reaches through a relay, or only with small packets.
    pub dead_links: Vec<String>,
    /// A sentence for each store of which this one has lately shut out a process.
    pub shut_out: Vec<String>,
    /// A sentence for each store whose frames have lately arrived damaged.
    pub damaged_links: Vec<String>,
    /// When the node's certificate ends, in ms since the Unix epoch; `None` = it has none.
    pub certificate_ends_ms: Option<u64>,
    /// The hosts that it advertises to clients, and for which its certificate is not valid.
    pub uncertified_hosts: Vec<String>,
    /// The faults in the directory of `--secure`.
    pub secure_faults: Vec<String>,
    pub secrets: SecretMismatches,
    /// Connections of Redis and DynamoDB that were refused.
    pub refused_connections: u64,
    /// A sentence for each quota of connections that is used up.
    pub exhausted_quotas: Vec<String>,
    /// Clients wait for the end of a `CLIENT PAUSE`.
    pub pauses_clients: bool,
    /// Requests of clients.
    pub requests: u64,
    /// Their errors, by kind.
    pub errors: BTreeMap<&'static str, u64>,
    /// The answers to requests that do not block, in each bucket of [`LATENCY_BOUNDS_US`].
    pub latencies: Vec<u64>,
    /// The monitor adds the figures of the last minute. `None` = they are not measured.
    pub resources: Option<StoreResources>,
}

/// The present findings about this store.
#[derive(Default)]
pub struct StoreHealthFindings {
    measured: Mutex<Vec<HealthFinding>>,
    replacement: Mutex<Option<HealthFinding>>,
    resources: Mutex<Option<StoreResources>>,
    /// The past findings about the whole cluster.
    pub recorder: HealthRecorder,
}

impl StoreHealthFindings {
    /// They are at most a second old.
    pub fn findings(&self) -> Vec<HealthFinding> {
        let mut findings = self.measured.lock().clone();
        findings.extend(self.replacement.lock().clone());
        findings
    }

    /// The resources that the process uses, as of the last second.
    pub fn resources(&self) -> Option<StoreResources> {
        self.resources.lock().clone()
    }

    /// Says how far this store has replaced one with damaged files; `None` = there is nothing to tell.
    pub fn set_replacement(&self, finding: Option<HealthFinding>) {
        *self.replacement.lock() = finding;
    }
}

/// Keeps the node's [`StoreHealthFindings`] up to date, until the process ends. `read` must not block.
pub async fn watch(node: Arc<Node>, read: impl Fn() -> ProcessMetrics) {
    let (mut monitor, mut totals) = (HealthMonitor::default(), VecDeque::new());
    loop {
        let mut sample = HealthSample {
            now_ms: node.world.now_ms(),
            wall_ms: node.world.now().wall_ms,
            is_stuck: node.machine.is_stuck(),
            unheard: unheard(&node),
            counters: HealthCounters::of(&node),
            readings: read(),
        };
        let resources = sample.readings.resources.take();
        *node.health.resources.lock() =
            resources.map(|it| with_last_minute(&node, it, &mut totals));
        let findings = monitor.judge(node.identity.store, sample);
        let before = std::mem::replace(&mut *node.health.measured.lock(), findings.clone());
        let is_new = |it: &&HealthFinding| before.iter().all(|known| known.kind != it.kind);
        for HealthFinding { kind, text, .. } in findings.iter().filter(is_new) {
            tracing::warn!(
                check = kind.name,
                facts = text,
                "a health check of this store fails"
            );
        }
        node.world.sleep(EVERY).await;
    }
}

/// Adds the syncs and the cache lookups of the last minute. `totals` has their counters of each second.
fn with_last_minute(
    node: &Node,
    gauges: StoreResources,
    totals: &mut VecDeque<[u64; 4]>,
) -> StoreResources {
    let (syncs, [hits, misses]) = (
        node.shared.metrics.fsync.read(),
        node.engine.cache_lookups(),
    );
    let now = [syncs.sum, syncs.count, hits, misses];
    totals.push_front(now);
    totals.truncate(61);
    let before = totals.get(60).copied().unwrap_or_default();
    let [sync_ns, syncs, cache_hits, cache_misses] =
        std::array::from_fn(|i| now[i].saturating_sub(before[i]));
    StoreResources {
        sync_us: sync_ns.checked_div(syncs * 1_000),
        cache_hits,
        cache_misses,
        ..gauges
    }
}

/// The names of the registered stores that `node` does not reach.
fn unheard(node: &Node) -> Vec<String> {
    let stores = node.heartbeats.state.lock().stores().to_vec();
    let present = stores
        .into_iter()
        .filter(|it| StoreState::of(it) != StoreState::Removed);
    let unheard = present.filter(|it| !node.reaches(StoreId(it.store)));
    unheard.map(|it| it.name).collect()
}

/// All that is known of the store at one moment.
#[derive(Clone, Default)]
pub(super) struct HealthSample {
    /// By the monotonic clock.
    pub now_ms: u64,
    pub wall_ms: u64,
    /// Of its worker.
    pub is_stuck: bool,
    /// The names of the stores that it does not reach.
    pub unheard: Vec<String>,
    pub counters: HealthCounters,
    pub readings: ProcessMetrics,
}

/// From the metrics of the worker and garbage collection.
#[derive(Clone, Default)]
pub(super) struct HealthCounters {
    pub old_locks: u64,
    pub held_up: u64,
    pub refused_for_memory: u64,
    pub elections: u64,
    pub debts: Vec<Debt>,
    pub syncs: TimingSummary,
    pub lock_waits: TimingSummary,
}

impl HealthCounters {
    fn of(node: &Node) -> HealthCounters {
        let metrics = &node.shared.metrics;
        HealthCounters {
            held_up: metrics.held_up.get(),
            old_locks: metrics.old_transactions.get(),
            refused_for_memory: metrics.refused.of(Refusal::Memory).get(),
            elections: node.activity.elections.get(),
            debts: node.debts(),
            syncs: TimingSummary::of(&metrics.fsync, 100),
            lock_waits: TimingSummary::of(&metrics.transaction_waits, 20),
        }
    }
}

/// Flow control keeps a debt near its bound. From this multiple on, it has failed to.
const DEBT_PRESSURE_MAX: f64 = 4.0;

/// A histogram of times, reduced to one bound.
#[derive(Clone, Copy, Default)]
pub(super) struct TimingSummary {
    pub all: u64,
    pub slow: u64,
    pub sum_ms: u64,
}

impl TimingSummary {
    fn of(histogram: &Histogram, slow_above_ms: u64) -> TimingSummary {
        let read = histogram.read();
        let mut buckets = read.at_most.iter();
        let quick = buckets.rfind(|(bound_ns, _)| *bound_ns <= slow_above_ms * 1_000_000);
        TimingSummary {
            all: read.count,
            slow: read.count - quick.map_or(0, |it| it.1),
            sum_ms: read.sum / 1_000_000,
        }
    }

    fn of_requests(latencies: &[u64]) -> TimingSummary {
        let quick = LATENCY_BOUNDS_US.partition_point(|bound_us| *bound_us <= 500_000);
        TimingSummary {
            all: latencies.iter().sum(),
            slow: latencies.iter().skip(quick).sum(),
            sum_ms: 0,
        }
    }

    /// Such as `3 of the last 100`.
    fn share(self) -> String {
        format!("{} of the last {}", self.slow, self.all)
    }

    /// What was added since `before`, if at least `percent` of it was slow.
    fn slow_since(self, before: TimingSummary, percent: u64) -> Option<TimingSummary> {
        let added = TimingSummary {
            all: self.all.saturating_sub(before.all),
            slow: self.slow.saturating_sub(before.slow),
            sum_ms: self.sum_ms.saturating_sub(before.sum_ms),
        };
        (added.slow > 0 && added.slow * 100 >= added.all * percent).then_some(added)
    }
}

/// The times for which a sign must recur before its check fails, and stay away before it passes.
#[derive(Clone, Copy)]
struct Hysteresis {
    /// It has recurred for so long,
    for_ms: u64,
    /// with no longer gaps. The check passes again after such a gap.
    gap_ms: u64,
}

const AT_ONCE: Hysteresis = lasting(0, 0);
/// For signs of slowness, of which a single stall has some.
const STEADY: Hysteresis = lasting(8, 3);

const fn lasting(for_seconds: u64, gap_seconds: u64) -> Hysteresis {
    Hysteresis {
        for_ms: for_seconds * 1_000,
        gap_ms: gap_seconds * 1_000,
    }
}

/// A sign that recurs.
struct SymptomStreak {
    kind: &'static HealthCheckSpec,
    /// When it makes its check fail, if it is seen then or later.
    fails_ms: u64,
    seen_ms: u64,
    /// As it was last seen.
    texts: Vec<String>,
}

/// Turns the measurements of this store into health findings, once a second.
#[derive(Default)]
pub(super) struct HealthMonitor {
    now_ms: u64,
    last: HealthSample,
    forecast: DiskForecast,
    /// Since when each of the stores with these names has not been reached.
    unheard_ms: BTreeMap<String, u64>,
    streaks: BTreeMap<&'static str, SymptomStreak>,
}

impl HealthMonitor {
    /// Takes in the next sample of `store`, and returns the findings.
    pub fn judge(&mut self, store: u64, sample: HealthSample) -> Vec<HealthFinding> {
        self.now_ms = sample.now_ms;
        let before = std::mem::take(&mut self.last);
        self.judge_disk(&sample.readings);
        self.judge_process(&sample);
        self.judge_worker(&sample, &before.counters);
        self.judge_clients(&sample.readings, &before.readings);
        self.judge_gc(&sample.counters);
        self.last = sample;
        let mut findings = Vec::new();
        for streak in self.streaks.values().filter(|it| it.seen_ms >= it.fails_ms) {
            let finding = |text| streak.kind.of_store(store, text);
            findings.extend(streak.texts.iter().map(finding));
        }
        findings
    }

    /// Notes the signs of one check in this sample.
    fn note(
        &mut self,
        kind: &'static HealthCheckSpec,
        rule: Hysteresis,
        texts: impl IntoIterator<Item = String>,
    ) {
        let (now_ms, texts) = (self.now_ms, Vec::from_iter(texts));
        let streak = self.streaks.remove(kind.name);
        let streak = match texts[..] {
            [] => streak.filter(|it| now_ms < it.seen_ms + rule.gap_ms),
            _ => Some(SymptomStreak {
                kind,
                fails_ms: streak
                    .map_or(u64::MAX, |it| it.fails_ms)
                    .min(now_ms + rule.for_ms),
                seen_ms: now_ms,
                texts,
            }),
        };
        self.streaks.extend(streak.map(|it| (kind.name, it)));
    }

    fn judge_disk(&mut self, now: &ProcessMetrics) {
        let (free, percent) = (bytes(now.disk_free_bytes), now.disk_used_percent);
        let full = || format!("its disk is almost full: {free} are free");
        self.note(&DISK_FULL, AT_ONCE, now.is_disk_full.then(full));
        let is_filling = percent >= 80 || now.disk_free_bytes < DISK_LOW_BYTES;
        let filling = || format!("its disk is {percent} % used: {free} are free");
        let filling = (is_filling && !now.is_disk_full).then(filling);
        self.note(&DISK_FILLING, AT_ONCE, filling);
        self.forecast.note(self.now_ms, now.disk_free_bytes);
        let soon = self.forecast.hours_left();
        let soon = soon.filter(|(hours, _)| *hours < 14 * 24 && !now.is_disk_full);
        let soon = soon.map(|(hours, daily_bytes)| {
            let (left, daily) = (days(hours.max(1) * 3_600_000), bytes(daily_bytes));
            format!("its disk is full in {left}: {free} are free, and {daily} less each day")
        });
        self.note(&DISK_FULL_SOON, AT_ONCE, soon);
    }

    fn judge_process(&mut self, sample: &HealthSample) {
        let now = &sample.readings;
        self.note(&DAMAGED_FRAMES, AT_ONCE, now.damaged_links.clone());
        self.note(&STORE_SHUT_OUT, AT_ONCE, now.shut_out.clone());
        self.note(&DEAD_LINK, AT_ONCE, now.dead_links.clone());
        let since = |name| self.unheard_ms.get(name).map_or(self.now_ms, |ms| *ms);
        let dated = |name| (String::clone(name), since(name));
        self.unheard_ms = sample.unheard.iter().map(dated).collect();
        let has_lasted = |(_, ms): &(_, &u64)| self.now_ms >= *ms + UNHEARD_MS;
        let lasts = self.unheard_ms.iter().filter(has_lasted);
        let unheard = Vec::from_iter(lasts.map(|(name, _)| format!("{UNHEARD}{name}")));
        self.note(&NO_LINK, AT_ONCE, unheard);
        let left_ms = now.certificate_ends_ms;
        let left_ms = left_ms.map(|ms| ms.saturating_sub(sample.wall_ms));
        let ended = (left_ms == Some(0)).then(|| "its certificate has ended".into());
        self.note(&CERTIFICATE_ENDED, AT_ONCE, ended);
        let ending = left_ms.filter(|ms| (1..30 * DAY_MS).contains(ms));
        let ending = ending.map(|ms| format!("its certificate ends in {}", days(ms)));
        self.note(&CERTIFICATE_ENDING, AT_ONCE, ending);
        let hosts = now.uncertified_hosts.join(", ");
        let lacks =
            (!hosts.is_empty()).then(|| format!("its certificate is not valid for {hosts}"));
        self.note(&CERTIFICATE_LACKS_HOST, AT_ONCE, lacks);
        // Files are copied one after the other, and nodes start one after the other.
        let (settled, secrets) = (lasting(3, 0), now.secrets.clone());
        self.note(&SECURE_FILE_UNUSABLE, settled, now.secure_faults.clone());
        self.note(&PASSWORD_DIFFERS, settled, secrets.password);
        self.note(&ACCESS_KEYS_DIFFER, settled, secrets.keys);
    }

    fn judge_worker(&mut self, sample: &HealthSample, before: &HealthCounters) {
        let (readings, now) = (&sample.readings, &sample.counters);
        let stuck = || "its worker is stuck, waiting for its disk or a core".into();
        self.note(&WORKER_STUCK, lasting(2, 2), sample.is_stuck.then(stuck));
        let stop = readings.write_stop.map(String::from);
        self.note(&WRITES_STOPPED, lasting(5, 0), stop);
        let has_refused = now.refused_for_memory > before.refused_for_memory;
        let refused = has_refused.then(|| "it refuses requests for lack of memory".into());
        let short = readings.memory_short.clone().or(refused);
        self.note(&MEMORY_SHORT, lasting(0, 5), short);
        let failures = &readings.search_failures;
        let degraded = |why| format!("{} of its search shards fail, one in {why}", failures.len());
        let degraded = failures.first().map(degraded);
        self.note(&SEARCH_DEGRADED, lasting(0, 5), degraded);
        let slow =
            (now.held_up > before.held_up).then_some("it runs a command that holds up others");
        let paused = readings
            .pauses_clients
            .then_some("its clients are held by CLIENT PAUSE");
        let waits = slow.into_iter().chain(paused).map(String::from);
        self.note(&CLIENTS_WAIT, lasting(3, 2), waits);
        let count = now.old_locks;
        let locks = || format!("it has the locks of {count} transactions that do not end");
        self.note(&OLD_LOCKS, AT_ONCE, (count > 0).then(locks));
        let has_won = now.elections > before.elections;
        let elections = has_won.then(|| "it wins one election after the other".into());
        self.note(&ELECTIONS, STEADY, elections);
        let syncs = now.syncs.slow_since(before.syncs, 1).map(|it| {
            format!(
                "its disk has taken more than 100 ms for {} syncs",
                it.share()
            )
        });
        self.note(&SLOW_DISK, STEADY, syncs);
        let waits = now.lock_waits.slow_since(before.lock_waits, 10);
        let waits = waits.filter(|it| it.sum_ms > 1_000).map(|it| {
            format!(
                "it has let {} transactions wait for hot keys in a second, for {} in all",
                it.all,
                duration(it.sum_ms)
            )
        });
        self.note(&HOT_KEYS, STEADY, waits);
    }

    fn judge_gc(&mut self, now: &HealthCounters) {
        let is_behind = |it: &&Debt| it.reading.pressure() >= DEBT_PRESSURE_MAX;
        let behind = Vec::from_iter(now.debts.iter().filter(is_behind));
        let text = |debt: &&Debt| {
            let (kind, tenant, reading) = (debt.kind, &debt.tenant, debt.reading);
            format!(
                "its debt {} ({tenant}) is {} {}, with a bound of {}",
                kind.name, reading.size, kind.unit, reading.bound
            )
        };
        // A store that was upgraded or added may count its keys for long.
        let is_counting = behind.iter().all(|it| *it.kind == RECOUNT);
        let rule = lasting(if is_counting { 3_600 } else { 600 }, 30);
        self.note(&GC_BEHIND, rule, behind.iter().map(text));
    }

    fn judge_clients(&mut self, now: &ProcessMetrics, before: &ProcessMetrics) {
        let added = |kind: &str| {
            let count = |of: &ProcessMetrics| of.errors.get(kind).copied().unwrap_or(0);
            count(now).saturating_sub(count(before))
        };
        let requests = now.requests.saturating_sub(before.requests);
        let refused: u64 = REFUSED.into_iter().map(added).sum();
        let is_unavailable = UNAVAILABLE.into_iter().any(|kind| added(kind) > 0);
        let errors = (is_unavailable || refused > 0 && refused * 100 >= requests).then(|| {
            let kinds = UNAVAILABLE.into_iter().chain(REFUSED);
            let kinds = kinds.filter(|kind| added(kind) > 0);
            let counts = Vec::from_iter(kinds.map(|kind| format!("{} {kind}", added(kind))));
            format!("its clients get errors: {} in a second", counts.join(", "))
        });
        // A client that waits for each deadline gets an error every five seconds.
        self.note(&CLIENT_ERRORS, lasting(3, 8), errors);
        let has_refused = now.refused_connections > before.refused_connections;
        let refused = match &now.exhausted_quotas[..] {
            [] => has_refused.then(|| "it refuses new connections".into()),
            quotas => Some(quotas.join(", and ")),
        };
        self.note(&TOO_MANY_CLIENTS, lasting(3, 8), refused);
        let [now, before] = [now, before].map(|it| TimingSummary::of_requests(&it.latencies));
        let slow = now.slow_since(before, 1).map(|it| {
            format!(
                "its clients have waited more than half a second for {} requests",
                it.share()
            )
        });
        self.note(&CLIENT_LATENCY, STEADY, slow);
    }
}

/// A time in days, or in a smaller unit below two days.
fn days(ms: u64) -> String {
    match ms / DAY_MS {
        0 | 1 => duration(ms),
        days => format!("{days} days"),
    }
}
