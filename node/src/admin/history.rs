//! The load of the last hours: keeps this node's copy of the [history](crate::activity::history), and shows it.

use super::ClusterAdmin;
use super::key_names::TableNameLookup;
use super::wire::CtlCommand;
use crate::Node;
use crate::activity::history::{LoadHistory, LoadInterval, LoadTotals, RangeEvent, ResponseStats};
use futures::future::join_all;
use rangekv_backup::{deletions, time_text};
use rangekv_proto::StoreId;
use rangekv_router_redis::metrics::LATENCY_BOUNDS_US;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const RECORD_EVERY: Duration = Duration::from_secs(1);

/// A process that has just started asks so often for the history of the others.
const TAKEOVER_TRIES: u32 = 20;

/// All nodes have ended a column so long after this one.
const ENDED_AFTER: Duration = Duration::from_millis(1_200);

/// The history, for people.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LoadTimeline {
    /// What each row of the heat map is, by its first key in hex.
    pub bands: BTreeMap<String, String>,
    /// Oldest first. The last one may still grow.
    pub periods: Vec<LoadPeriod>,
}

/// The load of the whole cluster in one interval.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LoadPeriod {
    /// Since the Unix epoch.
    pub start_ms: u64,
    pub length_ms: u64,
    /// Requests that the Redis and DynamoDB frontends have answered.
    pub requests: u64,
    /// Those that got an error.
    pub errors: u64,
    /// Half of them were answered within this time, blocking commands left out; `None` = there were none.
    pub p50_us: Option<u64>,
    /// The same for 99 in a hundred.
    pub p99_us: Option<u64>,
    /// Reads, writes, bytes, and µs of waits for locks, by band.
    pub heat: BTreeMap<String, LoadTotals>,
    /// The ids of ranges, 32 at most of each kind.
    pub events: BTreeMap<RangeEvent, BTreeSet<u64>>,
    /// The flushes, dropped tables and bursts of deletions that began in it, for people.
    #[serde(default)]
    pub deletions: Vec<String>,
}

/// The upper bound of the bucket that has the answer at `percent`. The last bucket has none, and gets that of the one before it.
pub(super) fn percentile_us(latencies: &[u64], percent: u64) -> Option<u64> {
    let rank = (latencies.iter().sum::<u64>() * percent)
        .div_ceil(100)
        .max(1);
    let mut seen = 0;
    let bucket = latencies.iter().position(|count| {
        seen += count;
        seen >= rank
    })?;
    Some(LATENCY_BOUNDS_US[bucket.min(LATENCY_BOUNDS_US.len() - 1)])
}

impl From<LoadInterval> for LoadPeriod {
    fn from(column: LoadInterval) -> LoadPeriod {
        let answered = column.answered;
        LoadPeriod {
            start_ms: column.start_ms,
            length_ms: column.length_ms,
            requests: answered.requests,
            errors: answered.errors,
            p50_us: percentile_us(&answered.latencies, 50),
            p99_us: percentile_us(&answered.latencies, 99),
            heat: column.heat,
            events: column.events,
            deletions: Vec::new(),
        }
    }
}

impl ClusterAdmin<'_> {
    /// The periods that begin at `since_ms` or later. It needs no other node, except for the names of tables.
    pub async fn timeline(self, since_ms: u64) -> LoadTimeline {
        let history = &self.node.activity.history;
        let copy = |(_, column): (_, &LoadInterval)| column.clone();
        let columns = Vec::from_iter(history.lock().columns.range(since_ms..).map(copy));
        let names = TableNameLookup::read(self.node).await;
        let bands = BTreeSet::from_iter(columns.iter().flat_map(|it| it.heat.keys()));
        let named = |band: &String| (band.clone(), names.band(band));
        let bands = bands.into_iter().map(named).collect();
        let mut periods = Vec::from_iter(columns.into_iter().map(LoadPeriod::from));
        for it in &history.lock().deletions {
            if let Some(period) = periods.iter_mut().rfind(|p| p.start_ms <= it.began_ms) {
                let (what, time) = (deletions::text(it), time_text(it.began_ms));
                let line = format!("{what} at {time} (event {:08x})", it.id);
                period.deletions.push(line);
            }
        }
        LoadTimeline { bands, periods }
    }
}

/// Records this store's work, and fetches that of the others, until the process ends. `answered` reads the frontends' counters.
pub async fn keep(node: Arc<Node>, answered: impl Fn() -> ResponseStats) {
    let mut tries_left = TAKEOVER_TRIES;
    loop {
        if node.activity.record(&node, node.time_ms(), &answered) {
            node.world.spawn(fetch(node.clone()));
        }
        if tries_left > 0 && take_over(&node).await {
            tries_left = 0;
        }
        tries_left = tries_left.saturating_sub(1);
        node.world.sleep(RECORD_EVERY).await;
    }
}

/// The other stores to which a link is up.
pub(crate) fn connected(node: &Node) -> Vec<StoreId> {
    let mut others = node.book.others(node.identity.store_id());
    others.retain(|store| node.machine.is_connected(*store));
    others
}

/// Takes the longest history of the other stores, if this one's is shorter. Returns whether it has.
async fn take_over(node: &Node) -> bool {
    let ask =
        |store| ClusterAdmin::of(node).ask_store::<LoadHistory>(store, CtlCommand::NodeHistory);
    let all = join_all(connected(node).into_iter().map(ask)).await;
    let mut own = node.activity.history.lock();
    let longest = all.into_iter().flatten().max_by_key(|it| it.columns.len());
    let longer = longest.filter(|it| it.columns.len() > own.columns.len());
    longer.map(|it| *own = it).is_some()
}

/// Adds the new columns of all stores to the history.
async fn fetch(node: Arc<Node>) {
    node.world.sleep(ENDED_AFTER).await;
    let cluster = ClusterAdmin::of(&node);
    let history = &node.activity.history;
    let me = node.identity.store_id();
    let others = connected(&node);
    let added_ms = history.lock().added_ms.clone();
    let after_ms = |store: u64| added_ms.get(&store).copied().unwrap_or(0);
    let ask = |store: &StoreId| {
        let after_ms = after_ms(store.0);
        cluster.ask_store::<Vec<LoadInterval>>(*store, CtlCommand::NodeColumns { after_ms })
    };
    // A store that does not answer keeps its columns for the next time.
    let answers = join_all(others.iter().map(ask)).await;
    let answers = answers.into_iter().map(Result::unwrap_or_default);
    let own = node.activity.columns(after_ms(me.0));
    let mut history = history.lock();
    for (store, columns) in others.into_iter().zip(answers).chain([(me, own)]) {
        columns
            .into_iter()
            .for_each(|column| history.add(store.0, column));
    }
}
