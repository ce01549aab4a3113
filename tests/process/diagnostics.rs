//! A failed test keeps logs, status pages and stacks. `tests/launcher/diagnostics.py` collects them.

use crate::cluster::Cluster;
use std::path::Path;

#[test]
fn the_stacks_of_a_silent_store_and_the_metrics_of_the_others_are_kept() {
    let mut cluster = Cluster::new(3);
    // The process that the test knows is then a wrapper around the store.
    cluster.nodes[0].sync_ms = Some(0);
    cluster.start_all();
    cluster.wait_until_serving();
    cluster.nodes[2].pause();
    cluster.nodes[0].wait_until_serving();

    let results = cluster.root().join("results");
    println!("{}", cluster.keep_diagnostics(Some(&results)));
    let kept = std::fs::read_dir(&results).unwrap().next().unwrap();
    let kept = kept.unwrap().path();
    for (file, expected) in [
        ("summary.txt", "n3: does not answer"),
        ("n3.stacks.txt", "\"worker\""),
        ("n3.stacks.txt", "/worker_threads/"),
        ("n3.threads.txt", "worker: T (stopped)"),
        ("n3.log", "the data directory is empty"),
        ("n1.threads.txt", " worker: "),
        ("n1.metrics.json", "rangekv_replicas"),
    ] {
        assert_contains(&kept.join(file), expected);
    }

    // A run goes on after a slow step, so the store must survive gdb.
    cluster.nodes[2].resume();
    cluster.wait_until_serving();
}

fn assert_contains(file: &Path, expected: &str) {
    let name = file.display();
    let text = std::fs::read_to_string(file).unwrap_or_else(|e| panic!("{name}: {e}"));
    // A frame names its file if the binary has line tables, and else its module.
    assert!(
        text.replace("::", "/").contains(expected),
        "{text}\nno {expected:?} in {name}"
    );
}
