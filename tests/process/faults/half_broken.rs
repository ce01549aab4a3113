//! Machines that are half broken: damaged files, lying links and clocks, clones. The scripts in tests/faults start their own nodes.

use crate::interfaces::security::check;

#[test]
#[ignore = "long tier"]
fn no_key_expires_early_after_a_start_with_wrong_clocks() {
    check("../faults/wrong_clocks.py");
}

#[test]
#[ignore = "long tier"]
fn old_passwords_and_keys_let_nobody_in_at_stores_that_have_missed_the_change() {
    check("../faults/stale_credentials.py");
}

#[test]
#[ignore = "long tier"]
fn a_wrong_replica_and_its_copy_do_not_overrule_the_right_one() {
    check("../faults/copied_replica.py");
}

#[test]
#[ignore = "long tier"]
fn a_node_stops_when_its_files_are_taken_away() {
    check("../faults/lost_directory.py");
}

#[test]
#[ignore = "long tier"]
fn idle_connections_leave_descriptors_for_storage_and_stores() {
    check("../faults/idle_connections.py");
}

#[test]
#[ignore = "long tier"]
fn a_lone_founder_yields_to_its_earlier_cluster() {
    check("../faults/lone_founder.py");
}

#[test]
#[ignore = "long tier"]
fn copies_of_a_directory_are_shut_out_and_moves_are_not() {
    check("../faults/copied_directories.py");
}

#[test]
#[ignore = "long tier"]
fn the_only_store_refuses_damaged_files_and_destroys_nothing() {
    check("../faults/mending.py alone");
}

#[test]
#[ignore = "long tier"]
fn a_bad_block_of_the_only_store_fails_its_reads_and_no_others() {
    check("../faults/mending.py block");
}

#[test]
#[ignore = "long tier"]
fn a_store_that_has_forgotten_writes_does_not_vote_and_is_replaced() {
    check("../faults/mending.py manifest cut flip founder");
}

#[test]
#[ignore = "long tier"]
fn two_damaged_stores_of_a_range_are_not_replaced() {
    check("../faults/mending.py two");
}

#[test]
#[ignore = "long tier"]
fn a_bit_that_flips_between_stores_changes_no_value() {
    check("../faults/flipped_bits.py");
}

#[test]
#[ignore = "long tier"]
fn a_link_that_drops_large_packets_is_relayed_around() {
    let mut probe = std::process::Command::new("unshare");
    probe.args(["--net", "nft", "list", "ruleset"]);
    if !probe.output().is_ok_and(|it| it.status.success()) {
        rangekv_testing::skip!("needs root, network namespaces and nft");
    }
    check("../faults/large_packets.py");
    check("../faults/large_packets.py tls");
}

#[test]
#[ignore = "long tier"]
fn no_command_takes_a_store_that_a_majority_needs() {
    check("../faults/needed_stores.py");
}

#[test]
#[ignore = "long tier"]
fn a_recovery_does_not_count_stale_survivors_as_members() {
    check("../faults/stale_survivors.py");
}

#[test]
fn a_sample_of_damaged_files_loses_no_write() {
    check(
        "../faults/damaged_files.py one:*MANIFEST*:cut one:*CURRENT:missing one:log/*newest:cut one:STORES:bit",
    );
}

#[test]
#[ignore = "long tier"]
fn no_damaged_file_of_a_single_store_loses_a_write() {
    check("../faults/damaged_files.py one:*");
}

#[test]
#[ignore = "long tier"]
fn no_damaged_file_loses_a_write_while_another_store_lags() {
    // Each run must end within the time budget of a script.
    for files in ["log*", "state*", "[A-Za]*"] {
        check(&format!("../faults/damaged_files.py three:{files}"));
    }
}

#[test]
#[ignore = "long tier"]
fn the_faults_of_jepsens_reports_lose_no_write() {
    check("../faults/jepsen_cases.py blocks");
    check("../faults/jepsen_cases.py clusters");
}
