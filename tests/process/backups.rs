//! Backups and restores of real clusters. The scripts in tests/backup start their own nodes.

use crate::interfaces::security::check;
use rangekv_testing::skip;
use std::process::Command;

#[test]
fn points_of_a_run_under_faults_are_restored_into_another_cluster() {
    check("../backup/points.py");
}

#[test]
#[ignore = "long tier"]
fn twenty_points_of_a_run_under_faults() {
    check("../backup/twenty_points.py");
}

#[test]
fn an_admin_restores_beside_clients_and_promotes_a_standby() {
    check("../backup/restores.py");
}

#[test]
fn a_green_backup_can_be_restored() {
    check("../backup/archives.py");
}

#[test]
fn a_flush_without_a_target_is_undone() {
    check("../backup/bad_days.py outage");
}

#[test]
#[ignore = "long tier"]
fn points_are_taken_of_starved_and_of_distant_nodes() {
    for parts in ["starved", "distant", "slow_target killed_after_damage"] {
        check(&format!("../backup/bad_days.py {parts}"));
    }
}

#[test]
#[ignore = "long tier"]
fn a_full_target_gets_room_and_a_clone_is_shut_out() {
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "--net", "ip", "link"]);
    if !probe.output().is_ok_and(|it| it.status.success()) {
        skip!("needs root, namespaces and iproute2");
    }
    check("../backup/bad_days.py full_target clone");
}

#[test]
fn a_secure_cluster_backs_its_tables_up_to_s3() {
    if let Err(error) = Command::new("weed").arg("version").output() {
        skip!("needs seaweedfs from conda-forge: {error}");
    }
    check("../backup/s3.py");
}
