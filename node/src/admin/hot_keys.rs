//! The keys of the whole cluster that cost most requests, time and bytes, that are waited for, and that are largest. Each store knows
//! those that it leads.

use super::ClusterAdmin;
use super::key_names::TableNameLookup;
use super::wire::CtlCommand;
use crate::Node;
use crate::activity::key_load::KeyLoad;
use crate::activity::largest_keys;
use crate::client::RouteTarget;
use rangekv_proto::hex::{hex, unhex};
use rangekv_router::last_minute::Summable;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The length of each list.
pub(super) const SHOWN: usize = 20;

/// A key is hot only with one part in so many of its store's load. Among very many cold keys, some get several samples by chance.
const SHARE_MIN: u64 = 1_000;

/// A store waits so long for its scan, before it answers with what it has.
const SCAN_WAIT: Duration = Duration::from_millis(1_500);

/// The lists for the whole cluster, each in descending order.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HotKeys {
    /// By requests in the last minute.
    pub hottest: Vec<HotKeyStats>,
    /// By the time that their commands have taken the leaders in the last minute.
    pub most_time: Vec<HotKeyStats>,
    /// By the bytes of their commands and replies in the last minute.
    pub most_bytes: Vec<HotKeyStats>,
    /// By the time for which requests have waited for them in the last minute.
    pub waited_for: Vec<HotKeyStats>,
    /// Empty unless it was asked for.
    pub largest: Vec<HotKeyStats>,
    /// No store is still looking for its largest keys.
    pub done: bool,
    /// For people; empty when done.
    pub waits_for: String,
    /// The names of the stores that have not answered.
    pub missing: Vec<String>,
    /// The caller's role may read keys. Otherwise no [`HotKeyStats::key`] is there.
    pub has_names: bool,
}

/// A Redis key, an item, the partition that queries read, or the quarter of a table that scans read.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HotKeyStats {
    /// Such as `database 0` or `table orders`.
    pub place: String,
    /// `None` = it is hidden, or is an entry of an index.
    pub key: Option<String>,
    /// The range that holds it; `None` = not known.
    pub range: Option<u64>,
    /// In the last minute.
    #[serde(flatten)]
    pub load: KeyLoad,
    /// Of its records; `None` = it is not among the largest.
    pub size_bytes: Option<u64>,
}

/// What one store knows, by lock key in hex.
#[derive(Serialize, Deserialize, Default)]
pub struct NodeKeyStats {
    loads: BTreeMap<String, KeyLoad>,
    sizes: BTreeMap<String, u64>,
    is_scanning: bool,
}

/// The order of a list: a key's weight, and whether that can be trusted.
type Ranking = (fn(&KeyLoad) -> u64, fn(&KeyLoad) -> bool);

const REQUESTS: Ranking = (|it| it.reads + it.writes, KeyLoad::is_frequent);
const TIME: Ranking = (|it| it.time_us, KeyLoad::is_costly);
const BYTES: Ranking = (|it| it.bytes, KeyLoad::is_costly);
const WAITS: Ranking = (|it| it.waited_us, |_| true);

/// The `count` items with the greatest weights above 0. Equal ones keep their order.
pub(super) fn top<T>(
    all: impl IntoIterator<Item = T>,
    count: usize,
    weight: impl Fn(&T) -> u64,
) -> Vec<T> {
    let mut all = Vec::from_iter(all.into_iter().filter(|it| weight(it) > 0));
    all.sort_by_key(|it| Reverse(weight(it)));
    all.truncate(count);
    all
}

/// The `count` hot keys of a ranking.
fn hottest<K>(all: &BTreeMap<K, KeyLoad>, count: usize, (weight, is_known): Ranking) -> Vec<&K> {
    let floor = all.values().map(weight).sum::<u64>() / SHARE_MIN;
    let hot = all
        .iter()
        .filter(|it| is_known(it.1) && weight(it.1) >= floor);
    let hot = top(hot, count, |it| weight(it.1));
    hot.into_iter().map(|it| it.0).collect()
}

/// The keys of this store.
pub async fn of_node(node: &Arc<Node>, wants_largest: bool) -> NodeKeyStats {
    let (all, mut keys) = (node.activity.keys(), NodeKeyStats::default());
    for ranking in [REQUESTS, TIME, BYTES, WAITS] {
        // A key may have had two leaders.
        let best = hottest(&all, 2 * SHOWN, ranking).into_iter();
        keys.loads
            .extend(best.map(|lock_key| (hex(lock_key), all[lock_key])));
    }
    if wants_largest {
        let (found, is_done) = largest_keys::find(node, SCAN_WAIT).await;
        for (lock_key, bytes) in found {
            keys.sizes
                .insert(hex(&lock_key[..lock_key.len().min(512)]), bytes);
        }
        keys.is_scanning = !is_done;
    }
    keys
}

/// Asks all stores. Keys are named only `with_names`.
pub async fn of_cluster(node: &Arc<Node>, largest: bool, with_names: bool) -> HotKeys {
    let (mut all, (answers, missing), names) = futures::join!(
        of_node(node, largest),
        ClusterAdmin::of(node).ask_others::<NodeKeyStats>(CtlCommand::NodeKeys { largest }),
        TableNameLookup::read(node)
    );
    for more in answers {
        for (lock_key, load) in more.loads {
            all.loads.entry(lock_key).or_default().add(&load);
        }
        all.sizes.extend(more.sizes);
        all.is_scanning |= more.is_scanning;
    }
    let info = |lock_key: &String| {
        let load = all.loads.get(lock_key).copied().unwrap_or_default();
        let size_bytes = all.sizes.get(lock_key).copied();
        let lock_key = unhex(lock_key).unwrap_or_default();
        let (place, key) = names.lock_key(&lock_key);
        let route = node.client.route(RouteTarget::Key(&lock_key));
        HotKeyStats {
            place,
            key: key.filter(|_| with_names),
            range: route.map(|it| it.range.id.0),
            load,
            size_bytes,
        }
    };
    let list = |ranking| Vec::from_iter(hottest(&all.loads, SHOWN, ranking).into_iter().map(info));
    let largest = top(&all.sizes, SHOWN, |it| *it.1);
    HotKeys {
        hottest: list(REQUESTS),
        most_time: list(TIME),
        most_bytes: list(BYTES),
        waited_for: list(WAITS),
        largest: largest.into_iter().map(|it| info(it.0)).collect(),
        done: !all.is_scanning,
        waits_for: if all.is_scanning {
            "the stores are reading their data, with a tenth of a core".into()
        } else {
            String::new()
        },
        missing,
        has_names: with_names,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So many samples, each for `weight` reads of so many bytes.
    fn load(samples: u64, weight: u64, bytes: u64) -> KeyLoad {
        KeyLoad {
            reads: samples * weight,
            bytes: samples * weight * bytes,
            samples,
            exact_samples: if weight == 1 { samples } else { 0 },
            ..KeyLoad::default()
        }
    }

    #[test]
    fn a_key_is_listed_only_if_chance_does_not_explain_its_samples() {
        let mut all = BTreeMap::from([
            ("lucky", load(3, 256, 100)),
            ("warm", load(4, 256, 100)),
            ("large", load(30, 1, 1 << 20)),
            ("once", load(1, 1, 1 << 20)),
        ]);
        assert_eq!(hottest(&all, 9, REQUESTS), [&"warm", &"large"]);
        assert_eq!(hottest(&all, 9, BYTES), [&"large", &"once", &"warm"]);
        all.insert("hot", load(10_000, 256, 1));
        assert_eq!(hottest(&all, 9, REQUESTS), [&"hot"]);
        assert_eq!(hottest(&all, 2, BYTES), [&"large", &"hot"]);
    }
}
