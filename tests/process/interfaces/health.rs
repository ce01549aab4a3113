//! All tools show the same checks, with a majority and without.

use super::status::{get, metric};
use crate::cluster::{Cluster, Node, rangekv, until};
use crate::resp::describe;

/// Repeats `rangekv ctl status` at `node` until it exits with `code` and prints all `lines`.
fn wait_for_status(node: &Node, code: i32, lines: &[&str]) -> String {
    until(&format!("the status has {lines:?}"), || {
        let words = ["ctl", "--endpoints", &node.grpc.to_string(), "status"];
        let output = rangekv().args(words).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let has_all = lines.iter().all(|line| text.contains(line));
        if has_all && output.status.code() == Some(code) {
            Ok(text)
        } else {
            Err(format!("{}: {text}", output.status))
        }
    })
}

/// Waits until the history at `node` has events of all `checks`.
fn wait_for_history(node: &Node, checks: &[&str]) {
    until(&format!("the history has {checks:?}"), || {
        let history = get(node.http, "/health/history").body;
        let has_all = checks
            .iter()
            .all(|it| history.contains(&format!("\"{it}\"")));
        has_all.then_some(()).ok_or(history)
    });
}

fn fails(node: &Node, check: &str) -> bool {
    metric(node.http, "rangekv_health_check", Some(("check", check))) == 1
}

#[test]
fn without_a_majority_the_status_is_critical() {
    let mut cluster = Cluster::serving(3);
    let no_backup = "WARNING         no-backup: the cluster has no backup";
    wait_for_status(
        &cluster.nodes[0],
        0,
        &["health            warning", no_backup],
    );
    assert!(fails(&cluster.nodes[0], "no-backup"));

    cluster.nodes[2].kill();
    let at_risk = [
        "store-down: n3 is down",
        "one more failure stops 4 of 4 ranges",
    ];
    let text = wait_for_status(&cluster.nodes[0], 0, &at_risk);
    assert!(!text.contains("catching up"), "{text}");

    cluster.nodes[1].kill();
    let lost = [
        "health            critical",
        "no-majority: 4 of 4 ranges have no majority that n1 can reach: it does not hear n2, n3",
        "clients feel  reads and writes of the keys in these ranges fail",
        "to mend it    start the stores",
        "/runbooks/no-majority",
    ];
    let n1 = &cluster.nodes[0];
    println!("{}", wait_for_status(n1, 6, &lost));
    assert!(fails(n1, "no-majority") && !fails(n1, "disk-full"));
    let detailed = get(n1.http, "/health/detailed").json();
    assert_eq!(detailed["health"], "critical");
    assert_eq!(detailed["checks"][0]["name"], "no-majority");
    let mut client = n1.client();
    until("the errors of clients show", || {
        let reply = describe(&client.call(&[b"SET", b"k", b"v"]));
        fails(n1, "client-errors").then_some(()).ok_or(reply)
    });

    let runbook = get(n1.http, "/runbooks/no-majority");
    assert!(
        runbook.body.contains("<h1>no-majority</h1>"),
        "{}",
        runbook.body
    );
    assert_eq!(get(n1.http, "/runbooks/none").status, 404);
    wait_for_history(n1, &["no-majority"]);

    // After a restart, it knows the others from its disk alone.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    wait_for_status(&cluster.nodes[0], 6, &lost);

    cluster.start_all();
    let over = [
        "health            warning",
        "last incident     ",
        "rangekv ctl history",
    ];
    wait_for_status(&cluster.nodes[0], 0, &over);
    // n3 was down during the outage, and gets its record from n1.
    wait_for_history(
        &cluster.nodes[2],
        &["no-majority", "store-down", "node-crashed"],
    );
    until("each store reports its resources", || {
        let stores = get(cluster.nodes[1].http, "/pd/api/v1/stores").body;
        let version = format!("\"{}\"", env!("CARGO_PKG_VERSION"));
        // The node that answers names its version, too.
        (stores.matches(&version).count() == 4)
            .then_some(())
            .ok_or(stores)
    });
}
