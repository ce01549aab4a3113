//! A command that crashes its store costs the range one replica, however often it is sent.

use crate::admin::{keep_leaders, leader_of};
use crate::cluster::{Cluster, until};
use crate::resp::Reply;
use std::time::Duration;

#[test]
fn a_command_that_crashes_a_store_crashes_no_other() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.environment.push(("RANGEKV_PLANTED_CRASH", "1".into()));
    }
    cluster.start_all();
    cluster.wait_until_serving();
    keep_leaders(&cluster);
    let commands: [&[&[u8]]; 2] = [
        &[b"EVAL_RO", b"return 1", b"1", b"k", b"planted-overflow"],
        &[b"SET", b"k", b"planted-abort"],
    ];
    for command in commands {
        let leader = leader_of(&cluster, "k");
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let is_refused = |cluster: &Cluster, n: usize| {
            until("the refusal", || {
                match cluster.nodes[n].client().call(command) {
                    Ok(Reply::Error(why)) if why.contains("has crashed a store") => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
        };
        others.into_iter().for_each(|n| is_refused(&cluster, n));
        let ended = cluster.nodes[leader]
            .take_process()
            .wait(Duration::from_secs(60));
        assert!(ended.is_some_and(|status| !status.success()), "{ended:?}");
        let written = cluster.nodes[others[0]]
            .client()
            .call(&[b"SET", b"k", b"v"]);
        assert_eq!(written.unwrap(), Reply::Simple("OK".into()));

        // The others tell the store when it is back.
        let told = |cluster: &Cluster| {
            cluster.nodes[leader]
                .output()
                .matches("and is refused")
                .count()
        };
        let before = told(&cluster);
        cluster.nodes[leader].start();
        cluster.wait_until_serving();
        until("the list", || {
            (told(&cluster) > before)
                .then_some(())
                .ok_or_else(String::new)
        });
    }
}
