//! The names that metrics had in release 0.2.0. They stay as aliases until 0.4, so that dashboards
//! and alerts go on working after an upgrade.

use super::MetricFamily;

/// A label that was renamed together with its metric.
#[derive(Clone, Copy)]
pub(super) enum MetricLabelRename {
    /// The label has another name.
    Name {
        new: &'static str,
        old: &'static str,
    },
    /// One of the label's values has another name.
    Value {
        new: &'static str,
        old: &'static str,
    },
}

const FRONTEND: Option<MetricLabelRename> = Some(MetricLabelRename::Name {
    new: "frontend",
    old: "door",
});

const PENDING_WRITES: Option<MetricLabelRename> = Some(MetricLabelRename::Value {
    new: "pending_writes",
    old: "overlay",
});

/// The new name, the old name and the renamed label of each renamed metric.
#[rustfmt::skip]
pub(super) const RENAMED: &[(&str, &str, Option<MetricLabelRename>)] = &[
    ("rangekv_backup_barrier_seconds", "rangekv_backup_hold_seconds", None),
    ("rangekv_backup_failing", "rangekv_backup_trouble", None),
    ("rangekv_frontend_connections", "rangekv_door_connections", FRONTEND),
    ("rangekv_frontend_connections_accepted_total", "rangekv_door_connections_accepted_total", FRONTEND),
    ("rangekv_frontend_connections_cut_off_total", "rangekv_door_connections_cut_off_total", FRONTEND),
    ("rangekv_frontend_connections_refused_total", "rangekv_door_connections_refused_total", FRONTEND),
    ("rangekv_frontend_errors_total", "rangekv_door_errors_total", FRONTEND),
    ("rangekv_frontend_received_bytes_total", "rangekv_door_received_bytes_total", FRONTEND),
    ("rangekv_frontend_request_seconds", "rangekv_door_request_seconds", FRONTEND),
    ("rangekv_frontend_requests_total", "rangekv_door_requests_total", FRONTEND),
    ("rangekv_frontend_sent_bytes_total", "rangekv_door_sent_bytes_total", FRONTEND),
    ("rangekv_gateway_group_members_total", "rangekv_door_group_members_total", None),
    ("rangekv_gateway_groups_total", "rangekv_door_groups_total", None),
    ("rangekv_gateway_outcomes_asked_total", "rangekv_door_outcomes_asked_total", None),
    ("rangekv_gateway_outcomes_found_total", "rangekv_door_outcomes_found_total", None),
    ("rangekv_gateway_snapshot_reads_total", "rangekv_door_snapshot_reads_total", None),
    ("rangekv_gateway_speculative_runs_total", "rangekv_door_trials_total", None),
    ("rangekv_gateway_transaction_repeats_total", "rangekv_door_transaction_repeats_total", None),
    ("rangekv_gateway_transactions_fenced_total", "rangekv_door_transactions_fenced_total", None),
    ("rangekv_gateway_transactions_forwarded_total", "rangekv_door_transactions_forwarded_total", None),
    ("rangekv_gateway_transactions_returned_total", "rangekv_door_transactions_returned_total", None),
    ("rangekv_gateway_transactions_total", "rangekv_door_transactions_total", None),
    ("rangekv_requests_rejected_total", "rangekv_requests_refused_total", PENDING_WRITES),
    ("rangekv_sequencer_batches_total", "rangekv_home_batches_total", None),
    ("rangekv_sequencer_members_total", "rangekv_home_members_total", None),
    ("rangekv_slow_evaluations_total", "rangekv_long_evaluations_total", None),
    ("rangekv_transaction_participants_ended_total", "rangekv_transaction_parts_ended_total", None),
];

const HELP: &str =
    "Deprecated, and will be removed in 0.4. The reference of metrics has the new name.";

/// A copy of each renamed metric among `families`, with its old name and labels.
pub(super) fn aliases(families: &[MetricFamily]) -> Vec<MetricFamily> {
    let alias = |family: &MetricFamily| {
        let &(_, name, change) = RENAMED.iter().find(|it| it.0 == family.name)?;
        let mut alias = MetricFamily {
            name,
            help: HELP,
            ..family.clone()
        };
        for (label, value) in alias.samples.iter_mut().flat_map(|it| &mut it.labels) {
            match change {
                Some(MetricLabelRename::Name { new, old }) if *label == new => *label = old,
                Some(MetricLabelRename::Value { new, old }) if *value == new => *value = old.into(),
                _ => {}
            }
        }
        Some(alias)
    };
    families.iter().filter_map(alias).collect()
}
