//! Moves replicas off draining stores, as far as other stores can take them. Also moves replicas
//! off stores on which they don't belong: when placement nodes join a cluster of stores, range 1
//! moves to them, one voter at a time, as far as there are enough placement nodes.
//!
//! This never reduces the number of voters of a range. If no store can take a replica, it stays,
//! and the scheduler gives the reason.

use super::SchedulerOutput;
use super::store_chooser::{StoreChooser, is_free};
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use std::collections::BTreeSet;

/// Proposes as many moves as `store-snapshots-max` allows each store to receive.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let draining = view.stores.iter().filter(|s| s.draining);
    let draining = BTreeSet::from_iter(draining.map(|s| s.id));
    let strays = |range: &RangeView| -> BTreeSet<StoreId> {
        if range.range.id == PLACEMENT_RANGE && view.config.placement_replicas.is_none() {
            return BTreeSet::new(); // By hand.
        }
        let on = range.expected_replicas().into_iter();
        on.filter(|s| !view.belongs(range.range.id, *s)).collect()
    };
    if draining.is_empty() && view.ranges.iter().all(|r| strays(r).is_empty()) {
        return output.because("no store is draining");
    }
    let mut chooser = StoreChooser::new(view);
    let mut left = 0;
    for range in &view.ranges {
        let drained = &range.expected_replicas() & &draining;
        let on = &drained | &strays(range);
        if on.is_empty() {
            continue;
        }
        left += on.len();
        if !is_free(range) || range.range.is_joint() {
            continue;
        }
        let names: Vec<String> = on.iter().map(|s| view.name(*s)).collect();
        let names = names.join(" and ");
        let why = if drained.is_empty() {
            format!("{names} is not where range {} belongs", range.range.id)
        } else {
            format!("{names} is draining")
        };
        match chooser.replace(range, &on) {
            Ok(voters) => output.propose(range.range.id, OperatorGoal::only_voters(voters), why),
            Err(refusals) => {
                let others = chooser.explain(&refusals);
                let text = format!("{why}, and no store can take its place: {others}");
                output.because_of(range.range.id, text);
            }
        }
    }
    match left {
        0 => output.because("the draining stores are empty"),
        n => {
            let begun = output.proposals.len();
            let who = if draining.is_empty() {
                "stores that are not for them"
            } else {
                "draining stores"
            };
            let text = format!("{who} hold {n} replicas to be moved; {begun} begun now");
            output.because(text);
        }
    }
}
