//! Golden scripts: a cluster of workers over memory, driven line by line. `storage_support/script.rs` describes their form.

use crate::storage_support::script;
use crate::support;

use script::Subject;

impl Subject for support::Cluster {
    fn run(&mut self, words: &[&str]) -> String {
        support::Cluster::run(self, &words.join(" "))
    }
}

macro_rules! scripts {
    ($folder:literal: $($name:ident),* $(,)?) => {$(
        #[test]
        fn $name() {
            let name = concat!($folder, stringify!($name), ".txt");
            script::run(name, &mut [&mut support::Cluster::new()]);
        }
    )*};
}

scripts!(
    "":
    write_and_read,
    clocks_differ,
    newcomer_has_a_wrong_clock,
    disk_is_almost_full,
    full_disk_gives_up_its_log,
    disks_with_room_are_no_quorum,
    pending_writes_pipeline_one_key,
    leader_crashes_after_ok,
    clear_a_span,
    lost_replies_are_found_out,
    newcomer_wakes_its_leader,
    log_is_lost,
    state_is_set_back,
    replace_a_replica,
    removed_under_a_long_timeout,
    removed_while_it_leads_quiesced,
    shorter_timeout_ends_a_long_wait,
    transfer_ends_the_lease,
    transfer_is_followed,
    unfreeze_of_one_that_absorbs,
    restart_of_all,
    minority_answers_nothing,
    all_stop_at_once,
    barrier_and_proof,
    read_over_a_slow_network,
);

scripts!(
    "split/":
    replaced_before_it_has_replayed_a_split,
    split_at_a_key,
    split_child_keeps_its_vote,
    split_off_range_is_gone_already,
    split_off_replica_has_a_successor,
);

scripts!(
    "merge/":
    merge_two_ranges,
    merge_is_given_up,
    merge_leader_crashes_before_the_commit,
    merge_is_finished_by_the_next_leader,
    merge_is_replayed_by_one_alone,
    merge_by_a_snapshot,
    merge_before_a_late_split,
    merge_ends_the_log_of_a_successor,
    merge_needs_what_it_says,
);

scripts!(
    "transaction/":
    transaction_over_two_ranges,
    transaction_that_must_not_happen,
    transaction_outlives_its_leader,
    transaction_outlives_a_split,
    transaction_outlives_a_merge,
    transaction_in_steps,
    transaction_in_speculative_runs,
    transaction_in_parts,
    transaction_with_odd_messages,
    transaction_in_a_snapshot,
    transaction_without_a_gateway,
    groups_wait_for_older_ones,
    group_is_committed_in_part,
    idempotency_records,
);

scripts!(
    "recovery/":
    recover_two_of_five,
    recover_keeps_the_tail,
    recover_in_a_joint_configuration,
    recover_a_learner,
);

scripts!(
    "snapshot/":
    laggard_gets_a_snapshot,
    laggard_gets_what_it_missed,
    backlog_is_read_for_a_quiesced_leader,
    snapshot_before_a_split,
    snapshots_on_both_sides_of_a_split,
);

/// Too long for a script's file.
#[test]
fn a_replica_that_misses_a_few_large_entries_does_not_keep_up() {
    for (value_bytes, expected) in [(10, "p22 p23\n"), (1 << 20, "p22\n")] {
        let mut cluster = support::Cluster::new();
        for line in ["cluster 3", "campaign s1 r2", "tick 1", "cut-one-way s1 s3"] {
            cluster.run(line);
        }
        for _ in 0..5 {
            cluster.run(&format!("s1 set a {}", "v".repeat(value_bytes)));
        }
        cluster.run("tick 5");
        assert_eq!(cluster.run("keeping-up s1 r2"), expected);
    }
}

/// Runs `lines`, and returns the output of the last one.
fn run_all(cluster: &mut support::Cluster, lines: &str) -> String {
    lines
        .split("; ")
        .fold(String::new(), |_, line| cluster.run(line))
}

/// The store that leads, and its term.
fn leader(cluster: &mut support::Cluster) -> (String, String) {
    let status = cluster.run("status");
    let line = status.lines().find(|line| line.contains(" leads "));
    let words = Vec::from_iter(line.expect(&status).split(' '));
    (words[0].into(), words[5].into())
}

#[test]
fn a_replica_that_stops_asking_for_a_snapshot_gets_entries_before_that_arrives() {
    let cluster = &mut support::Cluster::new();
    run_all(
        cluster,
        "cluster 3; campaign s1 r2; tick 1; s1 set a 1; slow-snapshots",
    );
    let (_, term) = leader(cluster);
    let progress = run_all(
        cluster,
        &format!("rebuild s2 r2 {term}; tick 52; progress s1 r2"),
    );
    assert!(progress.contains("p22@s2 snapshot"), "{progress}");
    assert_eq!(
        run_all(cluster, "crash s3; tick 15; s1 set a 2"),
        "s1 set a 2 → ok\n"
    );
    assert!(cluster.run("deliver r2").starts_with("snapshot of r2"));
    assert_eq!(run_all(cluster, "tick 1; s1 set b 3"), "s1 set b 3 → ok\n");
    assert_eq!(
        run_all(cluster, "tick 20; hashes"),
        "r2: 2 replicas, equal\n"
    );
}

/// s1 leads, keeps no history of its log, and sends a snapshot to s3.
fn with_a_snapshot_under_way() -> support::Cluster {
    let mut cluster = support::Cluster::new();
    let lines = "small-log; cluster 3; campaign s1 r2; tick 1; slow-snapshots; crash s3; s1 set a 1; s1 set b 2; s1 set c 3; \
                 s1 set d 4; flush s1; flush s2; tick 40; restart s3; tick 60; snapshots";
    assert_eq!(run_all(&mut cluster, lines), "r2 s1 → s3: wanted\n");
    cluster
}

/// log-follows-snapshot. The writes fill several segments, and far outweigh the range.
#[test]
fn a_long_snapshot_under_writes_is_followed_by_entries_from_the_disk() {
    let cluster = &mut with_a_snapshot_under_way();
    for n in 0..36 {
        cluster.run(&format!("s1 set a {n}{}", "v".repeat(1 << 20)));
        run_all(cluster, "flush s1; flush s2; tick 20");
    }
    let status = cluster.run("status");
    assert!(
        status.starts_with("s1 r2 p21 leads term 6 applied 46 last 46 truncated 46"),
        "{status}"
    );
    // The installation takes its time, too.
    run_all(cluster, "slow-threads; deliver r2; tick 60; finish-threads");
    assert_eq!(run_all(cluster, "tick 20; snapshots"), "");
    assert_eq!(cluster.run("hashes"), "r2: 3 replicas, equal\n");
}

#[test]
fn a_snapshot_whose_entries_are_gone_begins_again_once() {
    let cluster = &mut with_a_snapshot_under_way();
    cluster.run("no-room-for-log s1");
    for n in 0..22 {
        cluster.run(&format!("s1 set a {n}{}", "v".repeat(1 << 20)));
        run_all(cluster, "flush s1; flush s2; tick 20");
    }
    let snapshots = run_all(cluster, "tick 1000; snapshots");
    assert_eq!(snapshots, "r2 s1 → s3: cancelled\nr2 s1 → s3: wanted\n");
}

#[test]
fn a_snapshot_is_cancelled_when_its_sender_stops_leading_or_its_receiver_is_removed() {
    for lines in [
        "transfer s1 r2 s2",
        "change s1 r2 demote:p23; leave-joint s1 r2; change s1 r2 remove:p23",
    ] {
        let cluster = &mut with_a_snapshot_under_way();
        let snapshots = run_all(cluster, &format!("{lines}; tick 20; snapshots"));
        assert!(
            snapshots.starts_with("r2 s1 → s3: cancelled"),
            "{lines}: {snapshots}"
        );
    }
}

#[test]
fn a_damaged_replica_leads_only_if_no_other_one_does() {
    let start = "cluster 3; campaign s1 r2; tick 1; s1 set a 1";
    for (lines, expected) in [
        ("damage s1; tick 5", "s2"),
        ("damage s1; damage s2; tick 100", "s3"),
        ("damage s1; damage s2; damage s3; tick 100", "s1"),
        ("damage s2; transfer s1 r2 s2; tick 1", "s1"),
        // Only the damaged replica can win. It then hands over.
        ("cut s1 s3; s1 set a 2; damage s2; crash s1; tick 300", "s3"),
    ] {
        let cluster = &mut support::Cluster::new();
        run_all(cluster, &format!("{start}; {lines}"));
        assert_eq!(leader(cluster).0, expected, "{lines}");
    }
    // It would be the first in line. The other one wins the next term.
    let cluster = &mut support::Cluster::new();
    run_all(cluster, start);
    let next = leader(cluster).1.parse::<u64>().unwrap() + 1;
    run_all(cluster, "damage s2; crash s1; tick 100");
    assert_eq!(leader(cluster), ("s3".into(), next.to_string()));
}
