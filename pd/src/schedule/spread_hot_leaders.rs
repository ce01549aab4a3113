//! Spreads load by moving leaders from stores that lead clearly more than [their share](LeaderLoads) of the requests.
//!
//! The difference between the two stores must shrink by a clear margin, as in balance_replicas.rs. After a transfer the range is left
//! alone for `leader-transfer-cooldown`. If a store is busy and no voter can relieve it, a follower first moves to a store that can.

use super::fair_share::LeaderLoads;
use super::spread_zones::moved;
use super::store_chooser::StoreChooser;
use super::{SchedulerOutput, balance_replicas};
use crate::operator::OperatorGoal;
use crate::view::{ClusterView, RangeView};
use rangekv_proto::StoreId;
use std::cmp::Reverse;

/// Before a large range is copied, its leader must have been busy for as long as the copy takes at this rate, or for [`LASTING_MS`].
const COPIED_BYTES_PER_MS: u64 = (64 << 20) / 1_000;
const LASTING_MS: u64 = 60_000;

/// Proposes at most one operator for each store that leads too much.
pub fn schedule(view: &ClusterView, output: &mut SchedulerOutput) {
    let mut loads = LeaderLoads::of(view);
    let mut sources = Vec::from_iter(loads.qps.clone());
    sources.retain(|(_, qps)| *qps > loads.fair_qps * 11 / 10);
    sources.sort_by_key(|(_, qps)| Reverse(*qps));
    if sources.is_empty() {
        return output.because("no store is much busier than others");
    }
    let mut chooser = StoreChooser::new(view);
    let (mut transfers_left, mut moves_left) =
        (view.transfers_left(), balance_replicas::moves_left(view));
    for (from, qps) in sources {
        let led = Vec::from_iter(view.data_ranges().filter(|r| r.leader == Some(from)));
        let shown = format!("{} serves {qps} requests/s", view.name(from));
        let helpful = helpful_transfers(&loads, &led, from);
        let transfer = helpful
            .iter()
            .find(|(r, to)| r.balance_obstacle(*to).is_none());
        let needs_copy = view.store(from).is_some_and(|s| s.is_busy)
            && view.config.is_on("replica-balance")
            && led.iter().all(|r| r.goal.is_none())
            && helpful
                .iter()
                .all(|(r, to)| r.range.replica_on(*to).is_none());
        let mut copies = helpful.iter().filter(|_| needs_copy && moves_left > 0);
        let (range, to, goal) = if let Some(&(range, to)) = transfer.filter(|_| transfers_left > 0)
        {
            transfers_left -= 1;
            (range, to, OperatorGoal::Lead(to))
        } else if let Some(copy) =
            copies.find_map(|&(r, to)| Some((r, to, with_follower_on(view, &chooser, r, to)?)))
        {
            moves_left -= 1;
            chooser.take(copy.0, copy.1);
            copy
        } else {
            output.because(format!(
                "no transfer that could be made would spread the load: {shown}"
            ));
            continue;
        };
        let reason = format!("{shown}, {} {}", view.name(to), loads.qps[&to]);
        loads.qps.entry(to).and_modify(|sum| *sum += range.qps());
        output.propose(range.range.id, goal, reason);
    }
}

/// The ranges of `led` and the stores that could lead them in place of `from`, wherever their replicas are. The best comes first.
fn helpful_transfers<'a>(
    loads: &LeaderLoads,
    led: &[&'a RangeView],
    from: StoreId,
) -> Vec<(&'a RangeView, StoreId)> {
    if led.iter().any(|r| r.reshaped) {
        return Vec::new();
    }
    let own = loads.qps[&from];
    let large = led.iter().filter(|r| r.qps() > own / 4 / led.len() as u64);
    let mut all = Vec::from_iter(large.flat_map(|r| loads.qps.keys().map(move |to| (*r, *to))));
    all.retain(|(r, to)| loads.qps[to] + r.qps() * 5 / 4 <= own);
    all.sort_by_key(|(r, to)| ((own - r.qps()).max(loads.qps[to] + r.qps()), loads.qps[to]));
    all
}

/// The goal that moves a follower of `range` to `to`, from the store that holds most.
fn with_follower_on(
    view: &ClusterView,
    chooser: &StoreChooser<'_>,
    range: &RangeView,
    to: StoreId,
) -> Option<OperatorGoal> {
    let voters = range.expected_voters();
    let busy_ms = view.store(range.leader?)?.busy_ms;
    let may_move = balance_replicas::is_movable(view, range)
        && (!range.is_large() || busy_ms >= LASTING_MS.min(range.size_bytes / COPIED_BYTES_PER_MS))
        && !(range.cooling || range.is_colocated)
        && !chooser.is_receiving(to)
        && chooser.refusal(range, &voters, to).is_none()
        && chooser.has_ample_space(range, to);
    let followers = voters
        .iter()
        .filter(|it| may_move && range.leader != Some(**it));
    let fit = followers.filter(|it| view.fits_as_well(range, &moved(&voters, **it, to)));
    let from = fit.max_by_key(|it| chooser.weight(**it))?;
    Some(OperatorGoal::only_voters(moved(&voters, *from, to)))
}
