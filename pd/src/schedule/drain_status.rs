//! Explains why the replicas of a draining or removed store stay where they are, and what a person can do about it.

use super::store_chooser::{PlacementVeto, Refusals, StoreChooser};
use crate::config::ReplicationMode;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::settings::{PLACEMENT_REPLICAS, REPLICATION_FACTOR};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};

/// Why `store` can't be emptied until a person acts, with the commands that help; `None` = it can. The store need not be
/// draining yet.
pub fn obstacle(view: &ClusterView, store: StoreId) -> Option<String> {
    let mut view = view.clone();
    if let Some(leaving) = view.stores.iter_mut().find(|s| s.id == store) {
        leaving.draining = true;
    }
    let successor = view.store(store).map_or("", |s| &s.successor);
    let holds_any = view.ranges_on(store).next().is_some();
    let stuck = stuck_ranges(&view, store);
    // The replicas of a lost store go to any store that can take them.
    let go_elsewhere = view.store(store).is_some_and(|s| s.lost) && stuck.is_empty();
    if holds_any && !successor.is_empty() && !go_elsewhere {
        let remedy = match view.store_named(successor) {
            None => Some(format!(
                "If it does not run yet, start it with `rangekv start --id {successor} --join`"
            )),
            // A store that has just joined is silent until its first heartbeat.
            Some(new) if !new.live && !new.lost => {
                Some("It has joined, but is silent. If that lasts, read its log".into())
            }
            Some(_) => None,
        };
        if let Some(remedy) = remedy {
            return Some(format!("its replicas wait for {successor}. {remedy}"));
        }
    }
    let (_, refusals) = stuck.first()?;
    let mut text = format!("no store can take {} of its replicas", stuck.len());
    if !refusals.is_empty() {
        text += &format!(" ({})", StoreChooser::new(&view).explain(refusals));
    }
    let is_placement = |(range, _): &StuckRange<'_>| range.range.id == PLACEMENT_RANGE;
    text += if view.has_placement_nodes() && stuck.iter().all(is_placement) {
        ". Add a placement node with `rangekv pd --join`"
    } else {
        ". Add a store with `rangekv start --join`"
    };
    let commands = lower_factors(view.clone(), store);
    if !commands.is_empty() {
        let copies = if commands[0].ends_with(" 1") {
            "a single copy, which survives no failure"
        } else {
            "fewer copies"
        };
        text += &format!(", or keep {copies}: `{}`", commands.join(" && "));
    }
    Some(text)
}

/// A range, and why the stores that could hold it, and don't, refuse it.
type StuckRange<'a> = (&'a RangeView, Refusals);

/// The ranges that need their voter on `store`, because no other store can take it.
fn stuck_ranges(view: &ClusterView, store: StoreId) -> Vec<StuckRange<'_>> {
    let chooser = StoreChooser::new(view);
    let stuck = view.ranges.iter().filter_map(|range| {
        let voters = range.expected_voters();
        if !voters.contains(&store) || staying(view, range) >= view.target(range) {
            return None;
        }
        let mut refusals = chooser.choose(range, &voters).err()?;
        refusals.retain(|_, why| !matches!(why, PlacementVeto::Holds | PlacementVeto::Role));
        let passes = |why: &_| matches!(why, PlacementVeto::Busy | PlacementVeto::Stopping);
        (!refusals.values().any(passes)).then_some((range, refusals))
    });
    stuck.collect()
}

/// The number of voters of `range` on stores that are neither draining nor removed.
fn staying(view: &ClusterView, range: &RangeView) -> usize {
    let stays = |store: &StoreId| view.store(*store).is_some_and(|s| !s.draining);
    range.expected_voters().into_iter().filter(stays).count()
}

/// The commands after which no range needs its voter on `store`, as far as there are any.
fn lower_factors(mut view: ClusterView, store: StoreId) -> Vec<String> {
    let fitting = |view: &ClusterView, is_placement: bool| {
        let stuck = stuck_ranges(view, store).into_iter();
        let stuck = stuck.filter(|(range, _)| (range.range.id == PLACEMENT_RANGE) == is_placement);
        let least = stuck.map(|(range, _)| staying(view, range)).min()?;
        (least > 0).then(|| ReplicationMode::Auto.replicas(least))
    };
    let set = |name: &str, voters: usize| format!("rangekv ctl config set {name} {voters}");
    let mut commands = Vec::new();
    if let Some(voters) = fitting(&view, false) {
        commands.push(set(REPLICATION_FACTOR.name, voters));
        // Range 1 may follow.
        view.config.replication_factor = ReplicationMode::Fixed(voters);
    }
    commands.extend(fitting(&view, true).map(|voters| set(PLACEMENT_REPLICAS.name, voters)));
    commands
}
