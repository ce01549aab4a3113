//! Adds voters to ranges that have too few: the cluster has grown, the replication factor was
//! raised, or a store was removed when no other could take its place.
//!
//! One operator adds all missing voters. So a range grows from one voter to three without ever
//! having two. If there are not enough stores, the range grows to the next lower odd number,
//! because an even number survives no more failures.

use super::SchedulerOutput;
use super::store_chooser::{StoreChooser, is_free};
use crate::operator::OperatorGoal;
use crate::view::ClusterView;

/// The smallest number of voters that survives the loss of one.
const SAFE_VOTERS: usize = 3;

/// Proposes as many additions as `store-snapshots-max` allows each store to receive.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let mut chooser = StoreChooser::new(view);
    let mut affected = 0;
    for range in &view.ranges {
        let now = range.expected_voters();
        let target = view.target(range);
        if now.len() >= target {
            continue;
        }
        affected += 1;
        if !is_free(range) || range.range.is_joint() {
            continue;
        }
        // If a person has just removed a replica, don't add it back, as long as the range survives
        // a failure without it.
        if range.held && now.len() >= SAFE_VOTERS {
            let text = format!("{} voters of {target}, as a person wants it", now.len());
            output.because_of(range.range.id, text);
            continue;
        }
        let now = range.voter_stores();
        let mut voters = now.clone();
        let mut chosen = Vec::new();
        let mut refusals = None;
        while voters.len() < target {
            match chooser.choose(range, &voters) {
                Ok(store) => {
                    voters.insert(store);
                    chosen.push(store);
                }
                Err(why) => {
                    refusals = Some(why);
                    break;
                }
            }
        }
        if voters.len().is_multiple_of(2) {
            voters.retain(|s| chosen.last() != Some(s));
            chosen.pop();
        }
        if let Some(why) = refusals.filter(|_| chosen.is_empty()) {
            let text = format!(
                "{} voters of {target}, and no store can take another: {}",
                now.len(),
                chooser.explain(&why)
            );
            output.because_of(range.range.id, text);
            continue;
        }
        chosen.iter().for_each(|s| chooser.take(range, *s));
        let reason = format!("{} voters of {target}", now.len());
        output.propose(range.range.id, OperatorGoal::only_voters(voters), reason);
    }
    match affected {
        0 => output.because("every range has its voters"),
        n => {
            let begun = output.proposals.len();
            output.because(format!("{n} ranges lack voters; {begun} begun now"));
        }
    }
}
