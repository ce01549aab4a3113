//! Moves the leaders of data into `leader-zone`, each to the voter there whose store leads least.
//!
//! The other schedulers move no leader of data out of that zone while one of its stores can lead ([`ClusterView::can_lead_data`]).

use super::{SchedulerOutput, TransferObstacle};
use crate::operator::OperatorGoal;
use crate::view::ClusterView;

/// Keeps at most `leader-transfers-max` transfers running.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let zone = &view.config.leader_zone;
    let stores = Vec::from_iter(view.can_lead_in_zone());
    if zone.is_empty() {
        return output.because("leader-zone is not set");
    }
    if stores.is_empty() {
        return output.because(format!("no store of zone {zone} can lead now"));
    }
    let (mut leaders, mut outside) = (view.leaders(), 0);
    let proposals_max = view.transfers_left() as usize;
    for range in view.data_ranges() {
        let leader = range.expected_leader().and_then(|it| view.store(it));
        if leader.is_none_or(|it| view.is_in_leader_zone(it)) {
            continue;
        }
        outside += 1;
        let (id, obstacle) = (range.range.id, |store| range.planned_obstacle(store));
        let hindrance = |store| obstacle(store).map(|it| (it == TransferObstacle::NoVoter, it));
        let best = stores
            .iter()
            .min_by_key(|it| (hindrance(**it), leaders[it]));
        let to = *best.expect("there are some");
        match obstacle(to).or(range.is_copying.then_some(TransferObstacle::Copying)) {
            _ if range.held || range.led_by_hand => {
                output.because_of(id, "its leader stays for a while where a person has put it")
            }
            Some(obstacle) => output.because_of(
                id,
                format!("its leader can't move to zone {zone}: {obstacle}"),
            ),
            None if output.proposals.len() < proposals_max => {
                *leaders.get_mut(&to).expect("a store") += 1;
                let reason = format!("leader-zone is {zone}");
                output.propose(id, OperatorGoal::Lead(to), reason);
            }
            None => {}
        }
    }
    match outside {
        0 => output.because(format!("zone {zone} leads all data")),
        n => output.because(format!(
            "{n} ranges are led outside zone {zone}; {} begun now",
            output.proposals.len()
        )),
    }
}
