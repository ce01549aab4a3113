//! Metrics of the placement driver, on the store that leads it.

use super::{MetricFamily, SampleValue, counter, gauge, labelled};
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::move_progress::MoveProgress;
use rangekv_pd::schedule::split_ranges::SplitVeto;
use rangekv_proto::StoreId;
use rangekv_proto::internal::PlacementState;
use rangekv_runtime::clock::now_ms;
use rangekv_runtime::running_node::RunningNode;
use std::time::Duration;

/// Time limit, so that a stuck worker does not delay a scrape.
const COLLECT_TIME_MAX: Duration = Duration::from_secs(1);

/// The state of the placement driver at one moment.
#[derive(Debug, Default)]
pub(super) struct PlacementGauges {
    /// Number of running operators by scheduler.
    pub(super) running: Vec<(&'static str, u64)>,
    /// Number of operators proposed in this term, by scheduler.
    pub(super) proposed: Vec<(&'static str, u64)>,
    pub(super) under_replicated: u64,
    pub(super) moves: MoveProgress,
    /// The log entries that all live stores miss, and the longest time that one of them needs for its own, ms.
    pub(super) catching_up: (u64, u64),
    /// The part of all requests that are transactions across ranges.
    pub(super) cross_range_share: f64,
    /// The reason of each range that is busy, and stays whole.
    pub(super) split_veto: Vec<SplitVeto>,
}

/// The metrics, if this store leads the placement driver.
pub async fn collect(node: &RunningNode) -> Option<Vec<MetricFamily>> {
    let seen = node
        .placement
        .inspect(|leader, _, state| PlacementGauges::of(leader, state));
    let seen = tokio::time::timeout(COLLECT_TIME_MAX, seen).await.ok()?;
    Some(of(&seen.ok()?))
}

impl PlacementGauges {
    fn of(leader: &DriverLeaderState, state: &PlacementState) -> Self {
        let status = leader.scheduler_status();
        let running = |name| {
            let of_it = leader.operators().filter(|o| o.scheduler.name() == name);
            (name, of_it.count() as u64)
        };
        let names = status.iter().map(|s| s.scheduler.name());
        let proposals = status.iter().map(|s| s.proposed_in_all);
        let stores = state.stores.iter().map(|record| StoreId(record.store));
        let lags = stores.filter_map(|store| leader.catching_up(store));
        let view = leader.view(now_ms(), state);
        PlacementGauges {
            cross_range_share: view.cross_range_share(),
            split_veto: view.ranges.iter().filter_map(SplitVeto::of).collect(),
            catching_up: lags.fold((0, 0), |(entries, ms), lag| {
                (entries + lag.left_entries, ms.max(lag.left_ms.unwrap_or(0)))
            }),
            running: names.clone().chain(["manual"]).map(running).collect(),
            proposed: names.zip(proposals).collect(),
            under_replicated: view.under_replicated() as u64,
            moves: leader.moves().unwrap_or_default(),
        }
    }
}

/// The metrics made from `facts`.
pub(super) fn of(facts: &PlacementGauges) -> Vec<MetricFamily> {
    let running = gauge(
        "rangekv_placement_operators",
        "Operators under way, by scheduler. Only the placement driver's leader has the metrics \
         rangekv_placement_….",
    );
    let proposed = counter(
        "rangekv_placement_proposals_total",
        "Operators that schedulers have proposed; from 0 with each term of the placement driver.",
    );
    let share = gauge(
        "rangekv_placement_cross_range_ratio",
        "The part of the cluster's requests that are transactions across ranges, from 0 to 1, over the last few seconds.",
    );
    let not_split = gauge(
        "rangekv_placement_ranges_not_split",
        "Ranges that are busy, and stay whole, by reason. \
         would_divide: a split would divide the requests that make the load; splits_undone: splits have slowed them down; \
         hot_key: no key divides the load.",
    );
    let vetoes = SplitVeto::ALL.into_iter().map(|reason| {
        let count = facts.split_veto.iter().filter(|it| **it == reason).count();
        (reason.name(), count as u64)
    });
    let (entries, missed_ms) = facts.catching_up;
    let [left_s, missed_s] =
        [facts.moves.left_ms.unwrap_or(0), missed_ms].map(|it| it.div_ceil(1_000));
    #[rustfmt::skip]
    let numbers = [
        ("rangekv_placement_ranges_under_replicated", "Ranges with fewer healthy voters than they should have.", facts.under_replicated),
        ("rangekv_placement_moves_left_bytes", "Estimated size of the replicas that are still to be copied between stores.", facts.moves.left_bytes),
        ("rangekv_placement_moves_left_seconds", "How long the copying goes on at its pace so far; 0 until the first replica has arrived.", left_s),
        ("rangekv_placement_catching_up_entries", "Log entries that the voters on live stores miss while they lag.", entries),
        ("rangekv_placement_catching_up_seconds", "How long the stores need for these entries at their pace so far; 0 if there is no estimate.", missed_s),
    ];
    let mut families = vec![
        labelled(running, "scheduler", facts.running.iter().copied()),
        labelled(proposed, "scheduler", facts.proposed.iter().copied()),
        labelled(not_split, "reason", vetoes),
        share.with(SampleValue::Number(facts.cross_range_share)),
    ];
    families.extend(numbers.map(|(name, help, it)| gauge(name, help).with(SampleValue::Whole(it))));
    families
}
