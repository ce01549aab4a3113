//! Spreads load by moving the leaders of busy ranges, from the store whose leaders serve the most
//! requests to the one whose leaders serve the fewest.
//!
//! If a transfer would make the *numbers* of leaders uneven, a less busy leader moves back in
//! exchange. Otherwise balance_leaders.rs would undo the transfer. The difference in load must be
//! large and must shrink by a clear margin, as in balance_replicas.rs. After a transfer the range
//! is left alone for `leader-transfer-cooldown`, so that its load can be measured anew.

use super::Verdict;
use crate::operator::{Goal, Proposal, Scheduler};
use crate::view::{ClusterView, RangeView};
use rangekv_proto::{StoreId, PLACEMENT_RANGE};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const ME: Scheduler = Scheduler::SpreadHotLeaders;

/// A smaller difference in requests per second between two stores is left alone.
const QPS_MIN: u64 = 1_000;

/// Proposes one transfer, or one exchange, per round.
pub fn schedule(view: &ClusterView) -> Verdict {
    let mut load: BTreeMap<StoreId, u64> = view.can_lead_data().map(|s| (s, 0)).collect();
    for range in &view.ranges {
        if let Some(sum) = range.expected_leader().and_then(|s| load.get_mut(&s)) {
            *sum += range.qps();
        }
    }
    if load.len() < 2 {
        return Verdict::quiet(ME, "fewer than two stores can lead");
    }
    let most = load.iter().min_by_key(|(s, n)| (Reverse(**n), **s));
    let least = load.iter().min_by_key(|(s, n)| (**n, **s));
    let (from, to) = (*most.expect("two").0, *least.expect("two").0);
    let gap = load[&from] - load[&to];
    let mean = load.values().sum::<u64>() / load.len() as u64;
    let (most, least) = (view.name(from), view.name(to));
    let shown = format!(
        "{most} serves {} requests/s, {least} {}",
        load[&from], load[&to]
    );
    if gap <= (mean / 3).max(QPS_MIN) {
        return Verdict::quiet(ME, format!("no store is much busier than others: {shown}"));
    }
    if view.transfers_left() < 2 {
        return Verdict::quiet(ME, format!("no more transfers at a time: {shown}"));
    }
    let Some((hot, cold)) = best(view, from, to, gap) else {
        let text = format!("no transfer that could be made would spread the load: {shown}");
        return Verdict::quiet(ME, text);
    };
    let mut verdict = Verdict::default();
    verdict.propose(ME, hot.range.id, Goal::Lead(to), shown.clone());
    verdict.proposals.extend(cold.map(|cold| Proposal {
        range: cold.range.id,
        goal: Goal::Lead(from),
        scheduler: ME,
        reason: format!("in exchange for range {}: {shown}", hot.range.id),
    }));
    verdict
}

/// The leader that moves, and the leader that moves back in exchange, if one must.
fn best(
    view: &ClusterView,
    from: StoreId,
    to: StoreId,
    gap: u64,
) -> Option<(&RangeView, Option<&RangeView>)> {
    let leaders = view.leaders();
    // After the transfer, `to` leads this many more ranges than `from`.
    let more = (leaders[&to] + 2).saturating_sub(leaders[&from]);
    let alone = more <= view.config.leader_balance_tolerance;
    let movable = |on: StoreId, to: StoreId| {
        let led = view.ranges.iter().filter(move |r| r.leader == Some(on));
        led.filter(move |r| r.range.id != PLACEMENT_RANGE && r.balance_obstacle(to).is_none())
    };
    let back: Vec<Option<&RangeView>> = if alone {
        vec![None]
    } else {
        movable(to, from).map(Some).collect()
    };
    let pairs = movable(from, to).flat_map(|hot| back.iter().map(move |cold| (hot, *cold)));
    let moved = |(hot, cold): &(&RangeView, Option<&RangeView>)| {
        hot.qps().saturating_sub(cold.map_or(0, RangeView::qps))
    };
    pairs
        .filter(|pair| moved(pair) > 0 && gap >= moved(pair) * 5 / 4)
        // Ranges with the same load seem to differ a little, since reports are rounded and of different seconds.
        .filter(|pair| moved(pair) >= QPS_MIN.max(pair.0.qps()) / 4)
        .min_by_key(|pair| (gap.abs_diff(2 * moved(pair)), pair.0.range.id))
}
