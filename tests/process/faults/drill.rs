//! `./x compare drill`: under load, stores are killed, limp, restart, join, and are drained and
//! replaced. After each step the cluster must become well, and have all keys.

use crate::interfaces::grpc::python;
use std::process::Command;

#[test]
#[ignore = "long tier"]
fn every_step_of_the_drill_ends_well() {
    run(
        "--keys 10000 --ranges 8 --rate 300 --away 2 --limp-period 0.4 --window 1 --rest 0 --time-budget 120",
    );
}

#[test]
#[ignore = "long tier"]
fn every_step_ends_well_with_more_data_and_longer_absences() {
    run("--keys 200000 --rate 1000 --away 10,60 --rest 5 --time-budget 900");
}

fn run(flags: &str) {
    let output = Command::new(python())
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/deploy/bench/compare.py"
        ))
        .arg("drill")
        .args(flags.split(' '))
        .env("RANGEKV", env!("CARGO_BIN_EXE_rangekv"))
        .output()
        .expect("a Python that runs");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
