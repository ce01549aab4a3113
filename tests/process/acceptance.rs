//! The drills of tests/acceptance: commands as users type them, against hosts with their own addresses.
//!
//! A drill is one cluster and its rows, which build on each other. So each drill is one test.

use crate::cluster::take_turn;
use crate::interfaces::grpc::python;
use rangekv_testing::record_skip;
use std::process::Command;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/acceptance");

macro_rules! drills {
    ($($(#[$tier:meta])? $drill:ident,)+) => {
        $(
            #[test]
            $(#[$tier])?
            fn $drill() {
                run(&["--drill", stringify!($drill)]);
            }
        )+

        #[test]
        fn every_drill_has_its_test() {
            let files = std::fs::read_dir(FOLDER).unwrap().map(|file| file.unwrap().file_name());
            let mut drills: Vec<String> = files
                .filter_map(|file| Some(file.to_str()?.strip_prefix("drill_")?.replace(".py", "")))
                .collect();
            drills.sort();
            assert_eq!(drills, [$(stringify!($drill)),+]);
        }
    };
}

drills! {
    #[ignore = "long tier"] backups,
    compose,
    #[ignore = "long tier"] disk_space,
    #[ignore = "long tier"] docker,
    #[ignore = "long tier"] faults,
    guides,
    image,
    #[ignore = "long tier"] placement,
    #[ignore = "long tier"] six,
    upgrade,
    vms,
}

/// The rows of the drill `faults` that every change must pass.
#[test]
fn partitions_between_hosts() {
    run(&["--only", "F1,F2,F4,F13"]);
}

#[test]
#[ignore = "long tier"]
fn random_faults_for_minutes() {
    run(&["--only", "F10,F12", "--long", "300"]);
}

/// Each command in the users' documents is typed by a test or marked, and has only flags that exist.
#[test]
fn commands_of_the_documents_are_tested() {
    let output = Command::new(python())
        .args(["-B", &format!("{FOLDER}/pages.py")])
        .arg(env!("CARGO_BIN_EXE_rangekv"))
        .output()
        .expect("a Python that runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
}

/// Runs run.py. Records the rows that it skips, and names those that fail.
fn run(arguments: &[&str]) {
    let _turn = take_turn();
    // The output is piped and printed here, because the test harness does not capture a child's own output.
    let output = Command::new(python())
        .args(["-B", &format!("{FOLDER}/run.py")])
        .arg(env!("CARGO_BIN_EXE_rangekv"))
        .args(arguments)
        .output()
        .expect("a Python that runs");
    let said = String::from_utf8_lossy(&output.stdout);
    print!("{said}");
    for skip in said.lines().filter_map(|line| line.strip_prefix("SKIPPED")) {
        record_skip(skip.split_whitespace().collect::<Vec<_>>().join(" "));
    }
    assert!(
        output.status.success(),
        "{}\n{}",
        said.lines().last().unwrap_or_default(),
        String::from_utf8_lossy(&output.stderr)
    );
}
