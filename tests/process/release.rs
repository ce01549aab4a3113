//! What a release consists of: the package, the tarball, and the workflows that test it. Also the upgrade from earlier
//! releases, whose scripts are in tests/upgrade.

use crate::cluster::{Cluster, TIME_BUDGET, take_turn};
use crate::interfaces::grpc::python;
use crate::process::Process;
use rangekv_testing::skip;
use std::process::{Command, Output};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Packs the binary of the tests, which needs no RocksDB from source.
#[test]
fn the_package_is_installed_and_runs_a_store() {
    let _turn = take_turn();
    let packed = tempfile::tempdir().unwrap();
    let packed = packed.path().to_str().unwrap();
    let binary = env!("CARGO_BIN_EXE_rangekv");
    run("deploy/dist.sh", &["--allow-rpath", binary, packed]);
    run("tests/package/install.py", &[packed]);
}

/// The rule by which `./x soak` decides that something keeps growing.
#[test]
fn the_soak_tells_leaks_from_noise() {
    let mut python = Command::new("python3");
    python.args(["-B", &format!("{ROOT}/tests/soak/test_growth.py")]);
    assert_success(&python.output().unwrap());
}

#[test]
fn actionlint_accepts_the_workflows() {
    let workflows = std::fs::read_dir(format!("{ROOT}/.github/workflows")).unwrap();
    let workflows = workflows.map(|file| file.unwrap().path());
    match Command::new("actionlint").args(workflows).output() {
        Ok(output) => assert_success(&output),
        Err(error) => skip!("needs actionlint from conda-forge: {error}"),
    }
}

#[test]
fn the_data_of_each_release_is_read() {
    run_upgrade_script("fixtures.py", &[]);
}

/// The next release needs this.
#[test]
#[ignore = "long tier"]
fn a_fixture_is_made_of_this_program_as_of_the_last_release() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = folder.path().join("next.tar.xz");
    for script in ["make_fixture.py", "fixtures.py"] {
        run_upgrade_script(script, &[fixture.to_str().unwrap()]);
    }
}

#[test]
#[ignore = "long tier"]
fn the_last_release_is_upgraded_under_load() {
    let built = Command::new(format!("{ROOT}/tests/upgrade/build.sh"))
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .expect("build.sh runs");
    assert_success(&built);
    let release = String::from_utf8(built.stdout).unwrap();
    run_upgrade_script("last_release.py", &[release.trim()]);
}

/// Runs a script of tests/upgrade in an empty directory. Its first argument is the binary of the tests.
fn run_upgrade_script(script: &str, arguments: &[&str]) {
    let scratch = Cluster::new(0);
    let mut command = Command::new(python());
    command
        .args(["-Bu", &format!("{ROOT}/tests/upgrade/{script}")])
        .arg(env!("CARGO_BIN_EXE_rangekv"))
        .args(arguments)
        .current_dir(scratch.root());
    let mut process = Process::spawn(script, &mut command, &scratch.root().join("output"));
    let status = process.wait(TIME_BUDGET * 12);
    println!("{}", process.output());
    assert!(
        status.is_some_and(|status| status.success()),
        "{script}: {status:?}"
    );
}

/// Runs a script of the repository. It must succeed, or print `SKIPPED: why`.
fn run(script: &str, arguments: &[&str]) {
    let output = Command::new(format!("{ROOT}/{script}"))
        .args(arguments)
        // The test runner puts RocksDB's directory there, whose libraries would hide those of the system.
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .unwrap_or_else(|error| panic!("{script}: {error}"));
    match String::from_utf8_lossy(&output.stdout).split_once("SKIPPED: ") {
        Some((_, why)) => skip!("{}", why.trim()),
        None => assert_success(&output),
    }
}

fn assert_success(output: &Output) {
    println!("{}", String::from_utf8_lossy(&output.stdout));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{errors}", output.status);
}
