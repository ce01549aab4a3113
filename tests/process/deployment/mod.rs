//! The tools that set up a whole cluster. Their checks and drills are scripts in tests/deployment.

use crate::cluster::take_turn;
use crate::interfaces::grpc::python;
use rangekv_testing::skip;
use std::process::Command;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/deployment");

#[test]
fn the_helm_chart_fits_the_schemas() {
    run("helm_lint.py");
}

#[test]
#[ignore = "long tier"]
fn the_helm_chart_keeps_its_data_in_kubernetes() {
    let _turn = take_turn();
    run("helm_drill.py");
}

#[test]
#[ignore = "long tier"]
fn ansible_installs_changes_and_upgrades_a_cluster() {
    let _turn = take_turn();
    run("ansible_drill.py");
}

#[test]
#[ignore = "long tier"]
fn the_unit_works_with_tls_a_backup_and_a_data_disk() {
    let _turn = take_turn();
    run("systemd_drill.py");
}

/// Runs a script with the binary of the tests as its argument. It must succeed, or print `SKIPPED: why`.
fn run(script: &str) {
    let output = Command::new(python())
        .args(["-Bu", &format!("{FOLDER}/{script}")])
        .arg(env!("CARGO_BIN_EXE_rangekv"))
        // The test runner puts RocksDB's directory there, whose libraries would hide those of the system.
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .expect("a Python that runs");
    let said = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    print!("{said}");
    match said.split_once("SKIPPED: ") {
        Some((_, why)) => skip!("{}", why.trim()),
        None => assert!(output.status.success(), "{}\n{errors}", output.status),
    }
}
