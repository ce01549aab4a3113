//! Finds the ranges that transact together, and decides whether their leaders belong on one store. TiKV's placement
//! driver has such affinity groups too, but there a person names them.
//!
//! Leaders report the [keyspaces](rangekv_model::keyspace) that transactions across ranges use. Keyspaces that meet in a
//! transaction or in a range form a group, and all their ranges belong to it. So do small and quiet ranges between them,
//! such as those of a table that was made between another table and its index.
//!
//! - A group is co-located when many transactions cross its ranges for a while, and one store could serve its requests on
//!   single keys with ease. If it can't become one range, the transactions must also meet on hot keys.
//!   [`colocate_ranges`] then moves leaders and merges.
//! - It is spread when single keys are too much for that store, or when the transactions have stopped. Then the
//!   balancers move its leaders like all others.
//!
//! All of this is soft state of one term.

mod load;
mod overloads;

pub use load::Load;

use crate::leader::HOT_MS;
use crate::schedule::colocate_ranges;
use crate::schedule::split_ranges::BURDEN_QPS_MIN;
use crate::view::{ClusterView, RangeView};
use overloads::Overloads;
use rangekv_model::keyspace::Keyspace;
use rangekv_proto::{RangeId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// So many transactions across ranges per second co-locate a group. Half as many keep it co-located.
pub const COLOCATE_QPS_MIN: u64 = 20;
/// Fewer do if they wait so long for keys in each second: then it is the waiting that keeps them few.
const COLOCATE_WAITING_MS_MIN: u64 = 1_000;
/// A group that can't become one range is co-located only if its transactions wait so long in each second, as those of a
/// queue do. Others gain nothing from one leader, and would leave the other stores without any.
const HOT_WAITING_MS_MIN: u64 = 200;
/// A group is co-located when its transactions have lasted so long.
pub const COLOCATE_AFTER_MS: u64 = 5_000;
/// A group is co-located only if requests on one key would take less of a core on its preferred store.
pub const COLOCATE_BUSY_PERCENT_MAX: u64 = 40;
/// A group stays as it is for so long after its transactions have stopped. Reports have gaps while leaders move.
pub const QUIET_MS: u64 = 30_000;

/// Ranges that transact together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AffinityGroup {
    /// The ids of the ranges.
    pub ranges: BTreeSet<RangeId>,
    /// Their load.
    pub load: Load,
    /// Whether they are co-located.
    pub standing: Standing,
}

/// Whether a group is co-located, and why not.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    /// Its leaders belong on this store.
    Colocated(StoreId),
    /// Its leaders may be anywhere, for this reason.
    Spread(String),
}

impl AffinityGroup {
    /// The store on which the group is co-located.
    pub fn preferred_store(&self) -> Option<StoreId> {
        match self.standing {
            Standing::Colocated(preferred_store) => Some(preferred_store),
            Standing::Spread(_) => None,
        }
    }

    /// The group's ranges in `view`, in key order.
    pub fn members<'a>(&self, view: &'a ClusterView) -> Vec<&'a RangeView> {
        let all = view.ranges.iter();
        all.filter(|r| self.ranges.contains(&r.range.id)).collect()
    }

    /// One sentence for people.
    pub fn describe(&self, view: &ClusterView) -> String {
        let standing = match &self.standing {
            Standing::Colocated(preferred_store) => {
                format!("co-located on {}", view.name(*preferred_store))
            }
            Standing::Spread(why) => format!("not co-located: {why}"),
        };
        format!(
            "{} transactions/s cross {} ranges, {:.1} % of their requests; {standing}",
            self.load.cross_range_per_minute / 60,
            self.ranges.len(),
            self.load.cross_range_share() * 100.0
        )
    }
}

/// What is remembered of a group. Each of its keyspaces has a copy, because groups join and part.
#[derive(Clone, Copy, Debug, Default)]
struct Phase {
    /// The group is co-located until then.
    colocated_until_ms: u64,
    /// Since when the group should change: be co-located if it is not, or be spread if it is.
    due_since_ms: Option<u64>,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Affinity {
    /// When two keyspaces were last seen in the transactions of one range. A keyspace is also paired with itself.
    links: BTreeMap<(Keyspace, Keyspace), u64>,
    phases: BTreeMap<Keyspace, Phase>,
    overloads: Overloads,
    groups: Vec<AffinityGroup>,
}

impl Affinity {
    /// Forms the groups anew, and decides on each. Call it once a round.
    pub fn judge(&mut self, now_ms: u64, view: &ClusterView) {
        self.link(now_ms, view);
        self.overloads.observe(now_ms, view);
        let phases = std::mem::take(&mut self.phases);
        self.groups.clear();
        for (keyspaces, indexes) in self.components(view) {
            let ranges = with_gaps(view, &indexes);
            let known = keyspaces.iter().filter_map(|keyspace| phases.get(keyspace));
            let newest = known.max_by_key(|phase| (phase.colocated_until_ms, phase.due_since_ms));
            let mut phase = newest.copied().unwrap_or_default();
            let load = Load::of(view, &ranges);
            let standing = self.decide(now_ms, view, &ranges, &load, &mut phase);
            self.phases.extend(keyspaces.iter().map(|k| (*k, phase)));
            // One range is left of a group that has been merged.
            if ranges.len() > 1 {
                self.groups.push(AffinityGroup {
                    ranges: ranges.iter().map(|r| r.range.id).collect(),
                    load,
                    standing,
                });
            }
        }
    }

    /// `view` with what the last round has found.
    pub fn inform(&self, mut view: ClusterView) -> ClusterView {
        for range in &mut view.ranges {
            range.is_kept_whole = self.overloads.keeps_whole(range);
        }
        view.with_groups(self.groups.clone())
    }

    /// `range` is split because of its load. Its group must not be co-located for that same load.
    pub fn split_by_load(&mut self, now_ms: u64, view: &ClusterView, range: &RangeView) {
        self.overloads.spread(now_ms, view, &[range]);
        self.phases
            .retain(|keyspace, _| !keyspace.overlaps(&range.range));
    }

    fn link(&mut self, now_ms: u64, view: &ClusterView) {
        let loads = view.ranges.iter().map(|r| &r.transactions);
        for load in loads.filter(|load| load.cross_range_per_minute > 0) {
            for keyspace in &load.keyspaces {
                let pair = (Keyspace(load.keyspaces[0]), Keyspace(*keyspace));
                self.links.insert(pair, now_ms);
            }
        }
        self.links.retain(|_, seen_ms| now_ms < *seen_ms + QUIET_MS);
    }

    /// The linked keyspaces that belong together, each set with the indexes of its ranges in `view`.
    fn components(&self, view: &ClusterView) -> Vec<(BTreeSet<Keyspace>, BTreeSet<usize>)> {
        let mut components: Vec<(BTreeSet<Keyspace>, BTreeSet<usize>)> = Vec::new();
        for (first, second) in self.links.keys() {
            let mut keyspaces = BTreeSet::from([*first, *second]);
            let is_member = |at: &usize| {
                keyspaces
                    .iter()
                    .any(|k| k.overlaps(&view.ranges[*at].range))
            };
            let mut indexes: BTreeSet<usize> = (0..view.ranges.len()).filter(is_member).collect();
            let own = indexes.clone();
            for mut met in components.extract_if(.., |(_, other)| !other.is_disjoint(&own)) {
                keyspaces.append(&mut met.0);
                indexes.append(&mut met.1);
            }
            components.push((keyspaces, indexes));
        }
        components
    }

    fn decide(
        &mut self,
        now_ms: u64,
        view: &ClusterView,
        ranges: &[&RangeView],
        load: &Load,
        phase: &mut Phase,
    ) -> Standing {
        let Some(preferred_store) = colocate_ranges::preferred_store(view, ranges) else {
            return Standing::Spread("no store can lead them".into());
        };
        if !view.config.is_on("range-gather") {
            *phase = Phase::default();
            return Standing::Spread("range-gather is off".into());
        }
        let colocated = Phase {
            colocated_until_ms: now_ms + QUIET_MS,
            due_since_ms: None,
        };
        if now_ms < phase.colocated_until_ms {
            let may_spread =
                ranges.len() > 1 && !ranges.iter().any(|r| self.overloads.keeps_whole(r));
            if !phase.has_lasted(
                now_ms,
                may_spread && load.overloads(view, preferred_store),
                HOT_MS,
            ) {
                let is_wanted = colocate_ranges::may_unite(view, ranges)
                    || load.waiting_ms >= HOT_WAITING_MS_MIN / 4;
                if is_wanted && are_many(load, COLOCATE_QPS_MIN / 2) {
                    phase.colocated_until_ms = colocated.colocated_until_ms;
                }
                return Standing::Colocated(preferred_store);
            }
            self.overloads.spread(now_ms, view, ranges);
            *phase = Phase::default();
        }
        let obstacle = self.obstacle(view, ranges, load);
        if !phase.has_lasted(now_ms, obstacle.is_none(), COLOCATE_AFTER_MS) {
            let young = format!("they have not lasted {} s", COLOCATE_AFTER_MS / 1_000);
            return Standing::Spread(obstacle.unwrap_or(young));
        }
        self.overloads.colocated(now_ms, ranges);
        *phase = colocated;
        Standing::Colocated(preferred_store)
    }

    /// Why `ranges` should not be co-located now.
    fn obstacle(&self, view: &ClusterView, ranges: &[&RangeView], load: &Load) -> Option<String> {
        let (qps, busy_percent) = (load.single_key_qps, load.single_key_busy_percent);
        if !are_many(load, COLOCATE_QPS_MIN) {
            Some(format!("that begins at {COLOCATE_QPS_MIN} a second"))
        } else if load.waiting_ms < HOT_WAITING_MS_MIN && !colocate_ranges::may_unite(view, ranges)
        {
            Some(
                "they can't become one range, and their transactions hardly wait for each other"
                    .into(),
            )
        } else if busy_percent >= COLOCATE_BUSY_PERCENT_MAX && qps >= BURDEN_QPS_MIN {
            Some(format!(
                "single keys would keep one store {busy_percent} % busy"
            ))
        } else if 3 * load.local_qps >= 2 * view.config.range_split_qps {
            Some(format!(
                "{} requests/s that cross no ranges are near range-split-qps, or above",
                load.local_qps
            ))
        } else {
            let spread_qps = self.overloads.lasting(ranges, load)?;
            Some(format!("{spread_qps} requests/s were too many for one store, and much of that load goes on"))
        }
    }
}

impl Phase {
    /// Notes whether a change is due now. Returns whether it has been for `ms`.
    fn has_lasted(&mut self, now_ms: u64, is_due: bool, ms: u64) -> bool {
        self.due_since_ms = is_due.then(|| self.due_since_ms.unwrap_or(now_ms));
        self.due_since_ms
            .is_some_and(|since_ms| now_ms >= since_ms + ms)
    }
}

fn are_many(load: &Load, qps_min: u64) -> bool {
    let wait_long = load.cross_range_per_minute > 0 && load.waiting_ms >= COLOCATE_WAITING_MS_MIN;
    load.cross_range_per_minute >= qps_min * 60 || wait_long
}

/// The ranges at `indexes`, and between two of them those that are quiet and small enough to be merged with both.
fn with_gaps<'a>(view: &'a ClusterView, indexes: &BTreeSet<usize>) -> Vec<&'a RangeView> {
    let mut ranges = Vec::new();
    let mut last = None;
    for at in indexes {
        if let Some(last) = last.replace(*at) {
            let gap = &view.ranges[last + 1..*at];
            let size_bytes: u64 = view.ranges[last..=*at].iter().map(|r| r.size_bytes).sum();
            let is_quiet = gap.iter().map(RangeView::qps).sum::<u64>() < BURDEN_QPS_MIN;
            // Such a range belongs to another group.
            let has_participants = gap.iter().any(|r| r.transactions.parts > 0);
            if size_bytes < view.config.colocated_merge_bytes && is_quiet && !has_participants {
                ranges.extend(gap);
            }
        }
        ranges.push(&view.ranges[*at]);
    }
    ranges
}
