//! Moves leaders off stores whose disks are low or full, each to a voter whose disk is in a better [class](FreeSpaceLevel). So it
//! comes to rest, and moves nothing if all disks are full. Range 1 comes last: its leader gives the orders to the others.
//!
//! All leaders move at once, whatever `leader-transfers-max` is. A leader on a full disk refuses writes, so its move is more
//! urgent than a repair: it interrupts a running operator, and takes a slow or draining store if there is no other.

use super::SchedulerOutput;
use crate::operator::{OperatorGoal, SchedulerKind};
use crate::view::{ClusterView, FreeSpaceLevel, RangeView, StoreView};
use rangekv_proto::{PLACEMENT_RANGE, ReplicaRole};

/// Also moves leaders that a person, or another scheduler, moved a moment ago.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    // A silent store can't receive orders. The others elect new leaders without it.
    let is_short = |store: &&StoreView| store.live && store.disk != FreeSpaceLevel::Enough;
    if !view.stores.iter().any(|store| is_short(&store)) {
        return output.because("no live store is short of disk space");
    }
    let mut leaders = view.leaders();
    let (mut led, mut is_data_moving) = (0, false);
    let is_data = |range: &&RangeView| range.range.id != PLACEMENT_RANGE;
    let data = view.ranges.iter().filter(is_data);
    for range in data.chain(view.range(PLACEMENT_RANGE)) {
        let Some(from) = range.leader.and_then(|it| view.store(it)).filter(is_short) else {
            continue;
        };
        led += 1;
        let is_moving = matches!(range.goal, Some(OperatorGoal::Lead(_)));
        is_data_moving |= is_moving;
        if is_moving || is_data_moving && !is_data(&range) {
            continue;
        }
        let why = match from.disk {
            FreeSpaceLevel::Full => format!("the disk of {} is full", from.name),
            _ => format!("{} is low on disk space", from.name),
        };
        let takes = |to: &&StoreView| may_take(view, range, from, to);
        let best = view.stores.iter().filter(takes).min_by_key(|to| {
            let (is_unfit, is_outside) = (!to.can_lead_but_for_disk(), !view.is_in_leader_zone(to));
            (is_unfit, to.disk, is_outside, leaders[&to.id], to.id)
        });
        if let Some(to) = best {
            *leaders.get_mut(&to.id).expect("a store") += 1;
            is_data_moving = true;
            output.propose(range.range.id, OperatorGoal::Lead(to.id), why);
        } else {
            let text = format!("{why}, and no voter with more space can lead now");
            output.because_of(range.range.id, text);
        }
    }
    let begun = output.proposals.len();
    output.because(format!(
        "stores that are short of disk space lead {led} ranges; {begun} begun now"
    ));
}

/// Whether the leader of `range` may move between these stores now.
fn may_take(view: &ClusterView, range: &RangeView, from: &StoreView, to: &StoreView) -> bool {
    // Range 1 refuses no command on a full disk. It only moves away from a store that may run out of space and stop.
    if from.disk == FreeSpaceLevel::Low || range.range.id == PLACEMENT_RANGE {
        return to.can_lead() && range.obstacle(to.id).is_none();
    }
    let replica = range.range.replica_on(to.id);
    to.disk < from.disk
        && replica.is_some_and(|r| r.role == ReplicaRole::Voter)
        && range.is_healthy(&view.stores, to.id)
        // An operator that demotes the new leader would hand the range back.
        && range.expected_voters().contains(&to.id)
        && !range.range.is_joint()
        && range.goal_of != Some(SchedulerKind::FinishJoint)
}
