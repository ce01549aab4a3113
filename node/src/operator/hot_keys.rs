//! The keys of the whole cluster that are used most, that are waited for, and that are largest. Each store knows those that it leads.

use super::names::Names;
use super::stores::store_name;
use super::wire::CtlCommand;
use super::Cluster;
use crate::activity::history::{add_heat, Heat};
use crate::activity::largest;
use crate::client::Target;
use crate::Node;
use futures::future::join_all;
use rangekv_proto::hex::{hex, unhex};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The length of each list.
const SHOWN: usize = 20;

/// A store waits so long for its scan, before it answers with what it has.
const SCAN_WAIT: Duration = Duration::from_millis(1_500);

/// The lists for the whole cluster, each in descending order.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HotKeys {
    /// By requests in the last minute.
    pub hottest: Vec<KeyInfo>,
    /// By the time for which requests have waited for them in the last minute.
    pub waited_for: Vec<KeyInfo>,
    /// Empty unless it was asked for.
    pub largest: Vec<KeyInfo>,
    /// No store is still looking for its largest keys.
    pub done: bool,
    /// For people; empty when done.
    pub waits_for: String,
    /// The names of the stores that have not answered.
    pub missing: Vec<String>,
    /// The caller's role may read keys. Otherwise no [`KeyInfo::key`] is there.
    pub has_names: bool,
}

/// A Redis key, or an item.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// Such as `database 0` or `table orders`.
    pub place: String,
    /// `None` = it is hidden, or is an entry of an index.
    pub key: Option<String>,
    /// The range that holds it; `None` = not known.
    pub range: Option<u64>,
    /// In the last minute, by samples of one request in 256.
    pub reads: u64,
    pub writes: u64,
    /// Of those requests and their replies.
    pub bytes: u64,
    /// The sum of the waits for it in the last minute.
    pub waited_us: u64,
    /// Of its records; `None` = it is not among the largest.
    pub size_bytes: Option<u64>,
}

/// What one store knows, by unit in hex.
#[derive(Serialize, Deserialize, Default)]
pub struct NodeKeys {
    heat: BTreeMap<String, Heat>,
    sizes: BTreeMap<String, u64>,
    is_scanning: bool,
}

fn requests([reads, writes, ..]: Heat) -> u64 {
    reads + writes
}

fn waited_us([.., waited_us]: Heat) -> u64 {
    waited_us
}

/// The `count` keys with the greatest weights above 0.
fn top<'a, K: Ord + 'a, V: Copy + 'a>(
    all: impl IntoIterator<Item = (&'a K, &'a V)>,
    count: usize,
    weight: fn(V) -> u64,
) -> impl Iterator<Item = (&'a K, V)> {
    let all = all.into_iter().map(|(key, value)| (key, *value));
    let mut all = Vec::from_iter(all.filter(|it| weight(it.1) > 0));
    all.sort_by(|a, b| (Reverse(weight(a.1)), &a.0).cmp(&(Reverse(weight(b.1)), &b.0)));
    all.into_iter().take(count)
}

/// The keys of this store.
pub async fn of_node(node: &Arc<Node>, wants_largest: bool) -> NodeKeys {
    let (all, mut keys) = (node.activity.keys(), NodeKeys::default());
    for weight in [requests, waited_us] {
        // A key may have had two leaders.
        let best = top(&all, 2 * SHOWN, weight);
        keys.heat.extend(best.map(|(unit, heat)| (hex(unit), heat)));
    }
    if wants_largest {
        let (found, is_done) = largest::find(node, SCAN_WAIT).await;
        for (unit, bytes) in found {
            keys.sizes.insert(hex(&unit[..unit.len().min(512)]), bytes);
        }
        keys.is_scanning = !is_done;
    }
    keys
}

/// Asks all stores. Keys are named only `with_names`.
pub async fn of_cluster(node: &Arc<Node>, largest: bool, with_names: bool) -> HotKeys {
    let others = node.book.others(node.identity.store_id());
    let ask = |store: &_| {
        Cluster::of(node).ask_store::<NodeKeys>(*store, CtlCommand::NodeKeys { largest })
    };
    let (mut all, answers, names) = futures::join!(
        of_node(node, largest),
        join_all(others.iter().map(ask)),
        Names::read(node)
    );
    let mut missing = Vec::new();
    for (store, answer) in others.into_iter().zip(answers) {
        let Ok(more) = answer else {
            missing.push(store_name(node, store));
            continue;
        };
        more.heat
            .into_iter()
            .for_each(|(unit, heat)| add_heat(all.heat.entry(unit).or_default(), heat));
        all.sizes.extend(more.sizes);
        all.is_scanning |= more.is_scanning;
    }
    let info = |unit: &String| {
        let [reads, writes, bytes, waited_us] = all.heat.get(unit).copied().unwrap_or_default();
        let size_bytes = all.sizes.get(unit).copied();
        let unit = unhex(unit).unwrap_or_default();
        let (place, key) = names.unit(&unit);
        let route = node.client.route(Target::Key(&unit));
        KeyInfo {
            place,
            key: key.filter(|_| with_names),
            range: route.map(|it| it.range.id.0),
            reads,
            writes,
            bytes,
            waited_us,
            size_bytes,
        }
    };
    let list = |weight| Vec::from_iter(top(&all.heat, SHOWN, weight).map(|it| info(it.0)));
    let largest = top(&all.sizes, SHOWN, |bytes| bytes);
    HotKeys {
        hottest: list(requests as fn(Heat) -> u64),
        waited_for: list(waited_us),
        largest: largest.map(|it| info(it.0)).collect(),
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
