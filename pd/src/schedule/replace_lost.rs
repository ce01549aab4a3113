//! Replaces voters on stores that were removed, or have been silent for `max-store-down-time`.
//!
//! A voter is replaced only if another store can take its place. Otherwise the range keeps its
//! members, and the scheduler gives the reason. A lost store never causes the removal of a healthy
//! voter.

use super::SchedulerOutput;
use super::store_chooser::{StoreChooser, is_free};
use crate::operator::OperatorGoal;
use crate::view::ClusterView;
use rangekv_proto::StoreId;
use std::collections::BTreeSet;

/// Proposes as many replacements as `store-snapshots-max` allows each store to receive.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let mut chooser = StoreChooser::new(view);
    let mut affected = 0;
    for range in &view.ranges {
        let voters = range.expected_voters().into_iter();
        let lost: BTreeSet<StoreId> = voters.filter(|s| view.is_lost(*s)).collect();
        if lost.is_empty() {
            continue;
        }
        affected += 1;
        if !is_free(range) {
            continue;
        }
        let names: Vec<String> = lost.iter().map(|s| view.name(*s)).collect();
        let names = names.join(" and ");
        match chooser.replace(range, &lost) {
            Ok(voters) => {
                let reason = format!("{names} is gone");
                output.propose(range.range.id, OperatorGoal::only_voters(voters), reason);
            }
            Err(refusals) => {
                let others = chooser.explain(&refusals);
                let text = format!("{names} is gone, and no store can take its place: {others}");
                output.because_of(range.range.id, text);
            }
        }
    }
    match affected {
        0 => output.because("no range has a voter on a store that is gone"),
        n => {
            let begun = output.proposals.len();
            let text = format!("{n} ranges have voters on stores that are gone; {begun} begun now");
            output.because(text);
        }
    }
}
