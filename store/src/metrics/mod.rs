//! A store's counters and measurements.
//!
//! The core has no clock. The driver may give the worker a stopwatch
//! ([`Worker::measure_with`](crate::worker::Worker::measure_with)), which is asked a few times per
//! round, never per command. Without one, as in the simulation, no duration is measured.
//!
//! [`Metrics::families`] lists every metric with its name, unit and help text, so an exporter needs to
//! know nothing else. The number of series is fixed: labels are closed enums, and no metric is per range.

mod database_lookups;
mod family;
mod instruments;

pub use database_lookups::DatabaseLookups;
pub use family::{MetricFamily, MetricKind, MetricSample, MetricUnit, SampleValue};
pub use instruments::{
    COUNTS, Counter, DURATIONS_NS, Gauge, Histogram, HistogramSnapshot, Label, LabeledCounters,
};
use rangekv_model::eval::KeyLookupCounts;

macro_rules! label {
    ($(#[$doc:meta])* $name:ident { $($(#[$value_doc:meta])* $value:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$value_doc])* $value,)* }

        impl Label for $name {
            const ALL: &'static [Self] = &[$($name::$value,)*];
            fn index(self) -> usize { self as usize }
            fn text(self) -> &'static str {
                match self { $($name::$value => $text,)* }
            }
        }
    };
}

label! {
    /// How a read was answered. Reads on the connection's own thread are counted per range, see
    /// [`StoreShared::local_reads`](crate::shared::StoreShared::local_reads).
    ReadPath {
        /// By the worker, under the leader's lease.
        Worker = "worker",
        /// After a ReadIndex round.
        ReadIndex = "read_index",
    }
}

label! {
    /// The role that a replica took in its group.
    Role {
        /// Takes entries from a leader.
        Follower = "follower",
        /// Asks whether it could be elected.
        PreCandidate = "pre_candidate",
        /// Asks for votes.
        Candidate = "candidate",
        /// Was elected.
        Leader = "leader",
    }
}

label! {
    /// Why a request was not carried out.
    Refusal {
        /// This store has no replica of the range.
        RangeNotFound = "range_not_found",
        /// The replica doesn't lead, or not in the term that the request was routed by.
        NotLeader = "not_leader",
        /// The request was routed by other bounds of the range.
        Epoch = "epoch",
        /// Too many requests wait behind a split, a merge, a transfer, or a leader's first entry.
        Blocked = "blocked",
        /// Too many bytes of writes are in flight in the range.
        PendingWrites = "pending_writes",
        /// The worker's mailbox is full.
        Mailbox = "mailbox",
        /// The process uses almost all memory that it may use.
        Memory = "memory",
        /// The disk is almost full.
        DiskFull = "disk_full",
        /// Raft did not take the proposal.
        Raft = "raft",
        /// The leadership was lost, and the request has not taken effect.
        LeadershipLost = "leadership_lost",
        /// The leadership was lost while the write was being replicated: it may still take effect.
        OutcomeUnknown = "outcome_unknown",
        /// The request is invalid for every replica.
        Invalid = "invalid",
        /// Another transaction has held a unit for too long.
        Locked = "locked",
        /// The sender has asked for the outcome of its write, and has heard that there is none.
        Absent = "absent",
    }
}

label! {
    /// A leader's answer to a transaction across ranges that wants to write or reserve something.
    Vote {
        /// The participant is prepared.
        Yes = "yes",
        /// A condition does not hold.
        No = "no",
        /// Another transaction or command has a unit.
        Locked = "locked",
        /// This leader does not know the transaction's earlier steps, or has refused it before.
        Gone = "gone",
    }
}

label! {
    /// How a transaction's participant in a range has ended.
    Ending {
        /// Its new values are there.
        Committed = "committed",
        /// It is gone without a trace.
        Aborted = "aborted",
    }
}

label! {
    /// Why a raft message was dropped.
    MessageDrop {
        /// The message doesn't decode, contradicts its envelope, or is of a kind that stores don't send.
        Malformed = "malformed",
        /// The receiving replica was removed from this store, or replaced.
        Stale = "stale",
        /// The receiving replica does not exist, and can't be created (yet).
        NoReplica = "no_replica",
        /// A vote request that arrived soon after this store's start, or while the replica's
        /// promise to a leader lasts.
        VotePromised = "vote_promised",
        /// Raft refused it.
        Raft = "raft",
        /// The address of the receiving store is unknown, its stream is down, or its queue full.
        Unsendable = "unsendable",
    }
}

label! {
    /// An event in the life of a snapshot.
    SnapshotEvent {
        /// Delivered, and accepted.
        Sent = "sent",
        /// Not delivered, or not accepted.
        SendFailed = "send_failed",
        /// Its stream broke, and the sender went on where the receiver was.
        Resumed = "resumed",
        /// Arrived whole and verified.
        Received = "received",
        /// Made visible.
        Installed = "installed",
    }
}

label! {
    /// Why a quiesced replica woke.
    Wake {
        /// A request that needs raft.
        Request = "request",
        /// A message from its leader, or to it as the leader.
        Message = "message",
        /// A vote was asked for.
        Vote = "vote",
        /// Another replica asked its leader to wake.
        Asked = "asked",
        /// The leader's store fell silent, or a leader heard no quorum any more.
        StoreSilent = "store_silent",
        /// A store of the group is heard again, or its process is another one.
        StoreBack = "store_back",
        /// Leaderships move away from this store, ranges merge, or an administrator handles the replica.
        Admin = "operator",
    }
}

label! {
    /// The direction of snapshot bytes.
    Direction {
        /// To other stores.
        Sent = "sent",
        /// From other stores.
        Received = "received",
    }
}

/// Durations of the stages of writes. Each stage is observed once per round or entry, not per
/// command, for all commands that share it.
#[derive(Debug, Default)]
pub struct WriteStageTimes {
    /// From the arrival of a round's oldest request to the beginning of the round.
    pub queue: Histogram,
    /// Stepping the round's messages and evaluating its requests.
    pub evaluate: Histogram,
    /// From staging a round's entries to their being durable here.
    pub log: Histogram,
    /// From an entry's being durable on its leader to its commit, per entry.
    pub commit: Histogram,
    /// From taking committed entries to their being visible.
    pub apply: Histogram,
}

/// How much work the rounds of a worker have had.
#[derive(Debug)]
pub struct RoundSizes {
    /// Events that a round began with.
    pub events: Histogram,
    /// Groups that took part in a round.
    pub groups: Histogram,
}

impl Default for RoundSizes {
    fn default() -> Self {
        RoundSizes {
            events: Histogram::new(COUNTS),
            groups: Histogram::new(COUNTS),
        }
    }
}

/// Lookups of the worker's evaluations. Those of local reads are counted per range, see
/// [`StoreShared::found_and_missed`](crate::shared::StoreShared::found_and_missed).
#[derive(Debug, Default)]
pub struct LookupCounters {
    /// Keys that reads have found.
    pub found: Counter,
    /// Keys that reads have looked for and not found.
    pub missed: Counter,
    /// Expired keys that were removed.
    pub expired: Counter,
    /// Expired fields of hashes that were removed.
    pub expired_fields: Counter,
    /// Unlike the fields above, this includes the local reads.
    pub by_database: DatabaseLookups,
}

impl LookupCounters {
    /// Adds the lookups of one evaluation.
    pub fn count(&self, lookups: KeyLookupCounts) {
        self.by_database.count(lookups);
        // Most evaluations write, and have nothing to add.
        for (counter, more) in [
            (&self.found, lookups.all.saturating_sub(lookups.missed)),
            (&self.missed, lookups.missed),
            (&self.expired, lookups.expired),
            (&self.expired_fields, lookups.expired_fields),
        ] {
            if more > 0 {
                counter.add(u64::from(more));
            }
        }
    }
}

/// Metrics of one store.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Which keys are used, and waited for.
    pub activity: crate::measure::activity::ActivityLog,
    /// How long writes take, by stage.
    pub write: WriteStageTimes,
    /// Durations of syncs of the raft log.
    pub fsync: Histogram,
    /// The sizes of the workers' rounds.
    pub rounds: RoundSizes,
    /// Entries proposed.
    pub proposals: Counter,
    /// Commands evaluated.
    pub commands: Counter,
    /// Lookups of these commands.
    pub lookups: LookupCounters,
    /// Slow evaluations that went to other threads.
    pub long_evaluations: Counter,
    /// Grows while a request waits for one of these that has run for five seconds.
    pub held_up: Counter,
    /// Votes on participants of transactions across ranges.
    pub votes: LabeledCounters<Vote>,
    /// Participants of transactions that ended on this store as their leader.
    pub participants_ended: LabeledCounters<Ending>,
    /// Requests that waited for a unit that a transaction, or a slow command, had to itself.
    pub lock_waits: Counter,
    /// How long transactions across ranges have waited for units.
    pub transaction_waits: Histogram,
    /// How often this store has asked for the end of a transaction.
    pub orphans: Counter,
    /// Participants of transactions and reservations in ranges that this store leads, and requests that wait for them.
    pub transactions: Gauge,
    /// Participants of transactions that have held keys for long.
    pub old_transactions: Gauge,
    /// Entries applied, on leaders and followers.
    pub entries_applied: Counter,
    /// Reads that this store's followers have served.
    pub follower_reads: Counter,
    /// Reads for which they have asked their leaders in vain.
    pub follower_reads_forwarded: Counter,
    /// Syncs of the raft log.
    pub syncs: Counter,
    /// Syncs of the raft log that no round waited for.
    pub syncs_beside: Counter,
    /// Entries written to the raft log.
    pub log_entries: Counter,
    /// Bytes written to the raft log.
    pub log_bytes: Counter,
    /// Times that the log was read for a replica that lagged.
    pub backlog_reads: Counter,
    /// Bytes that were read for checksums.
    pub checked_bytes: Counter,
    /// Replicas that this store has found to differ, or to be damaged.
    pub findings: Counter,
    /// Reads that reached the worker.
    pub reads: LabeledCounters<ReadPath>,
    /// Roles that replicas took.
    pub roles: LabeledCounters<Role>,
    /// Elections that replicas of this store began, pre-votes included.
    pub elections_started: Counter,
    /// Terms in which a replica of this store began to serve as leader.
    pub leaders_elected: Counter,
    /// Ranges that absorbed their right neighbour here, on leaders and followers.
    pub merges: Counter,
    /// Requests that were not carried out, by reason.
    pub refused: LabeledCounters<Refusal>,
    /// Raft messages that were not sent or not taken, by reason.
    pub messages_dropped: LabeledCounters<MessageDrop>,
    /// Range snapshots, by what became of them.
    pub snapshots: LabeledCounters<SnapshotEvent>,
    /// Bytes of range snapshots, sent and received.
    pub snapshot_bytes: LabeledCounters<Direction>,
    /// Leaders that quiesced their groups.
    pub quiesced_groups: Counter,
    /// Replicas that woke.
    pub woken: LabeledCounters<Wake>,
    /// Replicas that are quiesced.
    pub quiesced: Gauge,
    /// Replicas on this store, initialised or not.
    pub replicas: Gauge,
    /// Threads that share the work on replicas.
    pub workers: Gauge,
    /// Requests for which other threads have read the disk first.
    pub warmed: Counter,
    /// Replicas that lead.
    pub leaders: Gauge,
}

impl Metrics {
    /// Current values of all metrics, under names that don't change.
    pub fn families(&self) -> Vec<MetricFamily> {
        let mut all = vec![self.stages()];
        all.extend(self.rounds());
        all.extend(self.transactions());
        all.extend(self.log());
        all.extend(self.groups());
        all.extend(self.traffic());
        all.extend(self.replicas());
        all
    }

    /// How long a write takes, by stage.
    fn stages(&self) -> MetricFamily {
        let w = &self.write;
        let mut stages = MetricFamily::new(
            "rangekv_write_stage_seconds",
            MetricKind::Histogram,
            MetricUnit::Seconds,
            "Time per stage of a write, per round (commit: per entry). queue: a round's oldest request waits; \
             evaluate: on the leader; log: from staged to durable here; commit: from durable here to durable on a \
             majority; apply: from committed to visible.",
        );
        for (stage, histogram) in [
            ("queue", &w.queue),
            ("evaluate", &w.evaluate),
            ("log", &w.log),
            ("commit", &w.commit),
            ("apply", &w.apply),
        ] {
            let value = SampleValue::of(histogram, MetricUnit::Seconds);
            stages.add([("stage", stage.into())], value);
        }
        stages
    }

    /// The worker's rounds, and what it does in them.
    fn rounds(&self) -> Vec<MetricFamily> {
        vec![
            MetricFamily::histogram(
                "rangekv_log_sync_seconds",
                "Time of one sync of the raft log.",
                MetricUnit::Seconds,
                &self.fsync,
            ),
            MetricFamily::histogram(
                "rangekv_round_events",
                "Requests and frames that a worker's round began with.",
                MetricUnit::Count,
                &self.rounds.events,
            ),
            MetricFamily::histogram(
                "rangekv_round_groups",
                "Raft groups that took part in a worker's round.",
                MetricUnit::Count,
                &self.rounds.groups,
            ),
            self.proposals
                .family("rangekv_proposals_total", "Raft entries proposed."),
            self.long_evaluations.family(
                "rangekv_slow_evaluations_total",
                "Slow evaluations, which went to other threads.",
            ),
            self.warmed.family(
                "rangekv_cold_requests_total",
                "Requests whose records other threads have read from disk for the worker.",
            ),
            self.commands.family(
                "rangekv_commands_total",
                "Commands evaluated by the worker.",
            ),
        ]
    }

    /// Transactions across ranges, and requests that wait for them.
    fn transactions(&self) -> Vec<MetricFamily> {
        vec![
            self.votes.family(
                "rangekv_transaction_votes_total",
                "Answers of leaders to transactions across ranges that want to write here.",
                "vote"),
            self.participants_ended.family(
                "rangekv_transaction_participants_ended_total",
                "Participants of transactions across ranges that have ended here, by how.",
                "ending"),
            self.lock_waits.family(
                "rangekv_lock_waits_total",
                "Requests that waited for a key that another command or transaction had to itself."),
            MetricFamily::histogram(
                "rangekv_transaction_wait_seconds",
                "Time for which a transaction across ranges has waited here for keys that others held. Those that did not wait are not counted.",
                MetricUnit::Seconds,
                &self.transaction_waits,
            ),
            self.orphans.family(
                "rangekv_transactions_orphaned_total",
                "Requests of leaders to end a transaction whose gateway is silent, or which holds keys for too long."),
            self.transactions.family(
                "rangekv_transactions_open",
                "Participants of transactions across ranges in ranges that this store leads, and requests that wait for them."),
            self.old_transactions.family(
                "rangekv_transactions_old",
                "Participants of transactions across ranges that have held keys here for more than 10 seconds. They wait for a range that does not answer."),
        ]
    }

    /// The raft log.
    fn log(&self) -> Vec<MetricFamily> {
        vec![
            self.follower_reads.family(
                "rangekv_follower_reads_total",
                "Reads that this store's followers have served. They are part of rangekv_local_reads_total.",
            ),
            self.follower_reads_forwarded.family(
                "rangekv_follower_reads_forwarded_total",
                "Reads that went to the leader after a follower had asked it: the follower lagged, or the read needs the leader.",
            ),
            self.entries_applied.family(
                "rangekv_entries_applied_total",
                "Raft entries applied, as leader and as follower."),
            self.syncs.family(
                "rangekv_log_syncs_total",
                "Syncs of the raft log."),
            self.syncs_beside.family(
                "rangekv_log_syncs_beside_total",
                "Syncs of the raft log that ran beside the worker's rounds, because the disk is slow."),
            self.log_entries.family(
                "rangekv_log_entries_total",
                "Entries written to the raft log."),
            self.log_bytes.family(
                "rangekv_log_bytes_total",
                "Bytes written to the raft log.").in_bytes(),
            self.backlog_reads.family(
                "rangekv_log_backlog_reads_total",
                "Reads of the raft log for replicas that were away, about 1 MiB each."),
        ]
    }

    /// Reads, and changes of groups: leaders and merges.
    fn groups(&self) -> Vec<MetricFamily> {
        vec![
            self.reads.family(
                "rangekv_worker_reads_total",
                "Reads that the worker answered, by how.",
                "path"),
            self.roles.family(
                "rangekv_raft_role_changes_total",
                "Roles that replicas took in their groups.",
                "role"),
            self.elections_started.family(
                "rangekv_elections_started_total",
                "Elections that replicas of this store began, pre-votes included."),
            self.leaders_elected.family(
                "rangekv_leaders_elected_total",
                "Terms in which a replica of this store began to serve as leader."),
            self.merges.family(
                "rangekv_merges_total",
                "Ranges that absorbed their right neighbour on this store, as leaders and as followers."),
            self.checked_bytes.family(
                "rangekv_replica_check_bytes_total",
                "Bytes of keys and values that this store has read to compare its replicas with the others.").in_bytes(),
            self.findings.family(
                "rangekv_replica_check_findings_total",
                "Replicas on any store that were found to differ or to be damaged, while this store led range 1."),
        ]
    }

    /// Requests, messages and snapshots that went through, or did not.
    fn traffic(&self) -> Vec<MetricFamily> {
        vec![
            self.refused.family(
                "rangekv_requests_rejected_total",
                "Requests that were not carried out, by reason.",
                "reason",
            ),
            self.messages_dropped.family(
                "rangekv_messages_dropped_total",
                "Raft messages dropped, by reason.",
                "reason",
            ),
            self.snapshots.family(
                "rangekv_snapshots_total",
                "Range snapshots, by outcome, and how often one resumed after its stream broke.",
                "event",
            ),
            self.snapshot_bytes
                .family(
                    "rangekv_snapshot_bytes_total",
                    "Bytes of range snapshots, by direction.",
                    "direction",
                )
                .in_bytes(),
        ]
    }

    /// Replicas, and which of them are quiesced.
    fn replicas(&self) -> Vec<MetricFamily> {
        vec![
            self.quiesced_groups.family(
                "rangekv_quiesced_groups_total",
                "Groups without work that their leader here quiesced.",
            ),
            self.woken.family(
                "rangekv_replicas_woken_total",
                "Quiesced replicas that woke, by reason.",
                "reason",
            ),
            self.quiesced.family(
                "rangekv_replicas_quiesced",
                "Replicas on this store that are quiesced: no heartbeats, no ticks.",
            ),
            self.replicas
                .family("rangekv_replicas", "Replicas on this store."),
            self.workers.family(
                "rangekv_workers",
                "Threads that share the work on replicas now.",
            ),
            self.leaders
                .family("rangekv_leaders", "Replicas on this store that lead."),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_say_kind_and_unit() {
        let metrics = Metrics::default();
        let mut seen = BTreeSet::new();
        for family in metrics.families() {
            let name = family.name;
            assert!(seen.insert(name), "{name} twice");
            assert_eq!(
                name.ends_with("_total"),
                family.kind == MetricKind::Counter,
                "{name}"
            );
            assert_eq!(
                name.contains("_seconds"),
                family.unit == MetricUnit::Seconds,
                "{name}"
            );
            assert_eq!(
                name.contains("_bytes"),
                family.unit == MetricUnit::Bytes,
                "{name}"
            );
            assert!(
                family.help.ends_with('.') && !family.samples.is_empty(),
                "{name}"
            );
            let labels: BTreeSet<_> = family.samples.iter().map(|s| &s.labels).collect();
            assert_eq!(labels.len(), family.samples.len(), "{name}: a series twice");
        }
    }

    #[test]
    fn a_label_counts_under_its_own_text() {
        let metrics = Metrics::default();
        for (n, reason) in Refusal::ALL.iter().enumerate() {
            assert_eq!(reason.index(), n);
            metrics.refused.of(*reason).add(n as u64 + 1);
        }
        let families = metrics.families();
        let refused = families
            .iter()
            .find(|f| f.name == "rangekv_requests_rejected_total")
            .expect("it is there");
        for (n, sample) in refused.samples.iter().enumerate() {
            assert_eq!(sample.labels, [("reason", Refusal::ALL[n].text().into())]);
            assert_eq!(sample.value, SampleValue::Whole(n as u64 + 1));
        }
    }
}
