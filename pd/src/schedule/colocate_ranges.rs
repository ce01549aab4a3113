//! Undoes splits that make transactions slow. It moves the leaders of an [affinity group](crate::affinity) to one store,
//! the group's preferred store, and merges the neighbours there.
//!
//! - A boundary that a person has made stays for `range-merge-after`. So does a person's choice of a leader or of
//!   replicas, for as long as it does against the balancers.
//! - While `leader-balance` is off, leaders move only for a merge: nothing would spread them again.
//! - Neighbours are merged up to half of the size at which they would be split again.
//! - Replicas move only if the whole group then becomes one range. Otherwise the copies would buy little, and would
//!   fill a few stores.

use super::members::Chooser;
use super::Verdict;
use crate::affinity::{AffinityGroup, Standing};
use crate::operator::{Goal, Proposal, Scheduler};
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{RangeId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

const ME: Scheduler = Scheduler::ColocateRanges;

/// Maximum number of merges that a round begins for one group.
const MERGES_MAX: usize = 4;
const MIB: f64 = (1 << 20) as f64;

/// Proposes the next operators for each group that is co-located.
pub fn schedule(view: &ClusterView) -> Verdict {
    if view.groups.is_empty() {
        return Verdict::quiet(ME, "no transactions cross ranges");
    }
    let mut round = Round {
        view: view.clone(),
        verdict: Verdict::default(),
    };
    for group in &view.groups {
        round.verdict.because(ME, group.describe(view));
    }
    for group in &view.groups {
        if let Standing::Colocated(preferred_store) = group.standing {
            round.move_leaders(group, preferred_store);
            round.move_replicas(group);
            round.merge(group, preferred_store);
        }
    }
    round.verdict
}

/// The store on which the leaders of `ranges` are co-located: the one that leads most of them. So the choice does not
/// change while they move. `None` = no store can lead them.
pub fn preferred_store(view: &ClusterView, ranges: &[&RangeView]) -> Option<StoreId> {
    let union = stores_of_union(view, ranges);
    let count = |is: &dyn Fn(&RangeView) -> bool| ranges.iter().filter(|r| is(r)).count();
    let rank = |store: &StoreId| {
        let holds_union = union.as_ref().is_some_and(|stores| stores.contains(store));
        let leads = count(&|r| r.expected_leader() == Some(*store));
        let holds = count(&|r| r.range.replica_on(*store).is_some());
        (holds_union, leads, holds, std::cmp::Reverse(*store))
    };
    view.can_lead_data().max_by_key(rank)
}

/// Whether all `ranges` may become one.
pub fn may_unite(view: &ClusterView, ranges: &[&RangeView]) -> bool {
    let size_bytes: u64 = ranges.iter().map(|r| r.size_bytes).sum();
    let may_join = |pair: &[&RangeView]| boundary_stays(view, pair[0], pair[1]).is_none();
    size_bytes < view.config.colocated_merge_bytes && ranges.windows(2).all(may_join)
}

/// If all `ranges` may become one: the stores on which most of their data lies already.
fn stores_of_union(view: &ClusterView, ranges: &[&RangeView]) -> Option<BTreeSet<StoreId>> {
    if !may_unite(view, ranges) {
        return None;
    }
    let mut weights: BTreeMap<BTreeSet<StoreId>, u64> = BTreeMap::new();
    for range in ranges {
        // Sizes below a MiB are not exact enough to decide.
        *weights.entry(range.expected_voters()).or_default() += 1 + (range.size_bytes >> 20);
    }
    let heaviest = weights.into_iter().max_by_key(|(_, weight)| *weight);
    heaviest.map(|(stores, _)| stores)
}

/// Why two ranges of a group, which follow each other in it, are not merged wherever they lie.
fn boundary_stays(view: &ClusterView, left: &RangeView, right: &RangeView) -> Option<String> {
    let (size_bytes, most) = (
        left.size_bytes + right.size_bytes,
        view.config.colocated_merge_bytes,
    );
    Some(match () {
        () if left.range.end != right.range.start => "other ranges lie between them".into(),
        () if !view.config.is_on("range-merge") => "range-merge is off".into(),
        () if right.split_by_hand => {
            "a person has made the boundary, which stays for range-merge-after".into()
        }
        () if size_bytes >= most => {
            format!(
                "together they hold {:.1} MiB, and merges end at {:.1} MiB",
                size_bytes as f64 / MIB,
                most as f64 / MIB
            )
        }
        () => return None,
    })
}

/// Whether a range may be merged or moved now. A merge needs all of its replicas.
fn is_ready(view: &ClusterView, range: &RangeView) -> bool {
    let is_well =
        |store: StoreId| range.is_healthy(&view.stores, store) && !view.is_draining(store);
    range.leader.is_some()
        && range.goal.is_none()
        && !(range.range.is_joint() || range.held || range.backing_off)
        && range.learners().next().is_none()
        && range.voters().all(|r| is_well(r.store))
}

/// One round of this scheduler. Its view treats the proposals so far as running.
struct Round {
    view: ClusterView,
    verdict: Verdict,
}

impl Round {
    fn propose(&mut self, proposals: Vec<Proposal>) {
        self.view.assume(&proposals);
        self.verdict.proposals.extend(proposals);
    }

    fn move_leaders(&mut self, group: &AffinityGroup, preferred_store: StoreId) {
        let (view, ranges) = (&self.view, group.members(&self.view));
        let pairs = ranges
            .windows(2)
            .filter(|pair| boundary_stays(view, pair[0], pair[1]).is_none());
        let to_merge: BTreeSet<RangeId> = pairs.flatten().map(|r| r.range.id).collect();
        let may_move = |r: &&RangeView| {
            let is_away = r.leader.is_some_and(|leader| leader != preferred_store);
            let is_wanted = view.config.is_on("leader-balance") || to_merge.contains(&r.range.id);
            is_away
                && is_wanted
                && r.obstacle(preferred_store).is_none()
                && !(r.held || r.led_by_hand)
        };
        let movable = ranges.iter().copied().filter(may_move);
        let proposals_max = view.transfers_left() as usize;
        let lead = |range| proposal(group, range, Goal::Lead(preferred_store));
        self.propose(movable.take(proposals_max).map(lead).collect());
    }

    fn move_replicas(&mut self, group: &AffinityGroup) {
        let (view, ranges) = (&self.view, group.members(&self.view));
        let Some(voters) = stores_of_union(view, &ranges) else {
            return;
        };
        let mut chooser = Chooser::new(view);
        let mut proposals = Vec::new();
        for range in ranges {
            let now = range.expected_voters();
            let new: Vec<StoreId> = voters.difference(&now).copied().collect();
            let is_taken = |store: &StoreId| chooser.refusal(range, &now, *store).is_none();
            // The repair of a range comes first, also of the one whose stores these are.
            let is_whole = voters.len() == view.target(range) && view.fits_as_well(range, &voters);
            if now != voters && is_whole && is_ready(view, range) && new.iter().all(is_taken) {
                new.iter().for_each(|store| chooser.take(range, *store));
                let goal = Goal::only_voters(voters.clone());
                proposals.push(proposal(group, range, goal));
            }
        }
        self.propose(proposals);
    }

    fn merge(&mut self, group: &AffinityGroup, preferred_store: StoreId) {
        let (view, ranges) = (&self.view, group.members(&self.view));
        let mut proposals = Vec::new();
        let mut absorbed = None;
        for pair in ranges.windows(2) {
            let (left, right) = (pair[0], pair[1]);
            let is_here = |r: &RangeView| r.leader == Some(preferred_store) && is_ready(view, r);
            let why = match boundary_stays(view, left, right) {
                Some(why) => why,
                None if left.expected_voters() != right.expected_voters() => {
                    "they lie on different stores".into()
                }
                None if !(is_here(left) && is_here(right)) => {
                    let ill = |r: &RangeView| {
                        r.voters()
                            .map(|v| v.store)
                            .find(|s| !r.is_healthy(&view.stores, *s))
                    };
                    match ill(left).or(ill(right)) {
                        Some(store) => format!(
                            "a merge needs all replicas, and {} is down or lags",
                            view.name(store)
                        ),
                        None => "one of them is changing, or has its leader elsewhere".into(),
                    }
                }
                None => {
                    if absorbed != Some(left.range.id) && proposals.len() < MERGES_MAX {
                        absorbed = Some(right.range.id);
                        let goal = Goal::Merge(right.range.id, right.range.epoch);
                        proposals.push(proposal(group, left, goal));
                    }
                    continue;
                }
            };
            let (left, right) = (left.range.id, right.range.id);
            let text = format!("ranges {left} and {right} are not merged: {why}");
            self.verdict.because_of(ME, right, text);
        }
        self.propose(proposals);
    }
}

fn proposal(group: &AffinityGroup, range: &RangeView, goal: Goal) -> Proposal {
    Proposal {
        range: range.range.id,
        goal,
        scheduler: ME,
        reason: format!("transactions cross {} ranges", group.ranges.len()),
    }
}
