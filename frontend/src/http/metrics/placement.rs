//! Metrics of the placement driver, on the store that leads it.

use super::{counter, gauge, MetricFamily, SampleValue};
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::moves::MoveProgress;
use rangekv_pd::schedule::split_ranges::SplitVeto;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::StoreId;
use rangekv_runtime::clock::now_ms;
use rangekv_runtime::running_node::RunningNode;
use std::borrow::Cow;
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
        let stores = state.stores.iter().map(|record| StoreId(record.store));
        let lags = stores.filter_map(|store| leader.catching_up(store));
        let view = leader.view(now_ms(), state);
        PlacementGauges {
            cross_range_share: view.cross_range_share(),
            split_veto: view.ranges.iter().filter_map(SplitVeto::of).collect(),
            catching_up: lags.fold((0, 0), |(entries, ms), lag| {
                (entries + lag.left_entries, ms.max(lag.left_ms.unwrap_or(0)))
            }),
            running: names.chain(["manual"]).map(running).collect(),
            proposed: status
                .iter()
                .map(|s| (s.scheduler.name(), s.proposed_in_all))
                .collect(),
            under_replicated: view.under_replicated() as u64,
            moves: leader.moves().unwrap_or_default(),
        }
    }
}

/// The metrics made from `facts`.
pub(super) fn of(facts: &PlacementGauges) -> Vec<MetricFamily> {
    let mut running = gauge(
        "rangekv_placement_operators",
        "Operators under way, by scheduler. Only the placement driver's leader has the metrics \
         rangekv_placement_….",
    );
    let mut proposed = counter(
        "rangekv_placement_proposals_total",
        "Operators that schedulers have proposed; from 0 with each term of the placement driver.",
    );
    for (family, metrics) in [
        (&mut running, &facts.running),
        (&mut proposed, &facts.proposed),
    ] {
        for (scheduler, count) in metrics {
            let labels = [("scheduler", Cow::Borrowed(*scheduler))];
            family.add(labels, SampleValue::Whole(*count));
        }
    }
    let under_replicated = gauge(
        "rangekv_placement_ranges_under_replicated",
        "Ranges with fewer healthy voters than they should have.",
    );
    let left_bytes = gauge(
        "rangekv_placement_moves_left_bytes",
        "Estimated size of the replicas that are still to be copied between stores.",
    );
    let left_seconds = gauge(
        "rangekv_placement_moves_left_seconds",
        "How long the copying goes on at its pace so far; 0 until the first replica has arrived.",
    );
    let left_ms = facts.moves.left_ms.unwrap_or(0);
    let missed_entries = gauge(
        "rangekv_placement_catching_up_entries",
        "Log entries that the voters on live stores miss while they lag.",
    );
    let missed_seconds = gauge("rangekv_placement_catching_up_seconds",
        "How long the stores need for these entries at their pace so far; 0 if there is no estimate.",
    );
    let (entries, missed_ms) = facts.catching_up;
    let mut all = vec![
        missed_entries.with(SampleValue::Whole(entries)),
        missed_seconds.with(SampleValue::Whole(missed_ms.div_ceil(1_000))),
        left_bytes.with(SampleValue::Whole(facts.moves.left_bytes)),
        left_seconds.with(SampleValue::Whole(left_ms.div_ceil(1_000))),
        running,
        proposed,
        under_replicated.with(SampleValue::Whole(facts.under_replicated)),
    ];
    all.extend(of_transactions(facts));
    all
}

/// How transactions and the bounds of ranges affect each other.
fn of_transactions(facts: &PlacementGauges) -> [MetricFamily; 2] {
    let share = gauge(
        "rangekv_placement_cross_range_ratio",
        "The part of the cluster's requests that are transactions across ranges, from 0 to 1, over the last few seconds.",
    );
    let mut split_veto = gauge(
        "rangekv_placement_ranges_not_split",
        "Ranges that are busy, and stay whole, by reason. \
         would_divide: a split would divide the requests that make the load; splits_undone: splits have slowed them down; \
         hot_key: no key divides the load.",
    );
    for reason in SplitVeto::ALL {
        let count = facts.split_veto.iter().filter(|is| **is == reason).count();
        split_veto.add(
            [("reason", reason.name().into())],
            SampleValue::Whole(count as u64),
        );
    }
    [
        share.with(SampleValue::Number(facts.cross_range_share)),
        split_veto,
    ]
}
