//! Metrics of the transactions across ranges that this node runs as a gateway, and of writes whose outcome it had to ask for.

use super::{MetricFamily, counter, labelled};
use rangekv_router::ambiguous_result;
use rangekv_router::txn::TxnMetrics;
use std::sync::atomic::{AtomicU64, Ordering};

/// The metrics made from the gateway's counters.
pub(super) fn of(metrics: &TxnMetrics) -> Vec<MetricFamily> {
    let ended = counter(
        "rangekv_gateway_transactions_total",
        "Transactions of this node's clients that locked keys in several ranges, by outcome. refused: a condition did not hold, \
         outside a batch; unknown: a range did not answer in time.",
    );
    let repeated = counter(
        "rangekv_gateway_transaction_repeats_total",
        "Tries at transactions across ranges that ended without an outcome, by reason. conflict: another one held \
         a key; disturbed: a range had another leader or other bounds, or did not answer; changed: what was read was \
         not of one moment.",
    );
    let outcomes = [
        ("committed", count(&metrics.committed)),
        ("refused", count(&metrics.refused)),
        ("unknown", count(&metrics.unknown)),
    ];
    let reasons = [
        ("conflict", count(&metrics.conflicts)),
        ("disturbed", count(&metrics.disturbed)),
        ("changed", count(&metrics.reads_repeated)),
    ];
    let mut families = Vec::from(of_batches(metrics));
    families.push(labelled(ended, "outcome", outcomes));
    families.push(labelled(repeated, "reason", reasons));
    families
}

fn count(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn of_batches(metrics: &TxnMetrics) -> [MetricFamily; 9] {
    [
        (
            "rangekv_gateway_groups_total",
            "Groups of pipelines and transactions that this node has sent to their ranges together (group commit).",
            &metrics.groups,
        ),
        (
            "rangekv_gateway_group_members_total",
            "Pipelines and transactions in these groups.",
            &metrics.group_members,
        ),
        (
            "rangekv_gateway_snapshot_reads_total",
            "Reads of several ranges that needed no message for each range.",
            &metrics.snapshot_reads,
        ),
        (
            "rangekv_gateway_transactions_forwarded_total",
            "Transactions of this node's clients that were sent to the sequencer, because others wanted their keys too.",
            &metrics.forwarded,
        ),
        (
            "rangekv_gateway_transactions_returned_total",
            "Forwarded transactions that the sequencer gave back without an effect, so that this node ran them.",
            &metrics.returned,
        ),
        (
            "rangekv_gateway_transactions_fenced_total",
            "Forwarded transactions whose sequencer was lost, so that this node checked their idempotency records.",
            &metrics.fenced,
        ),
        (
            "rangekv_gateway_speculative_runs_total",
            "Round trips in which this node tried the commands of a batch or a script. One for each means that all predictions were correct.",
            &metrics.speculative_runs,
        ),
        (
            "rangekv_sequencer_batches_total",
            "Batches that this node has begun as the sequencer.",
            &metrics.batches,
        ),
        (
            "rangekv_sequencer_members_total",
            "Transactions in the batches that this node has begun as the sequencer.",
            &metrics.members,
        ),
    ]
    .map(|(name, help, counter)| MetricFamily::counter(name, help, count(counter)))
}

/// The metrics made from the counters of writes whose outcome was unknown.
pub(super) fn of_ambiguous_results(
    metrics: &ambiguous_result::AmbiguityMetrics,
) -> Vec<MetricFamily> {
    let asked = MetricFamily::counter(
        "rangekv_gateway_outcomes_asked_total",
        "Writes of this node's clients whose leader was lost before it answered, so that the gateway began to ask what \
         became of them.",
        count(&metrics.asked),
    );
    let found = counter(
        "rangekv_gateway_outcomes_found_total",
        "What gateways found out about such writes. done: the write had taken effect, and the client got its reply; \
         absent: it had not, and was sent again; unknown: the client got an error, because nobody knew in time.",
    );
    let outcomes = [
        ("done", count(&metrics.done)),
        ("absent", count(&metrics.absent)),
        ("unknown", count(&metrics.unknown)),
    ];
    vec![asked, labelled(found, "outcome", outcomes)]
}
