//! The syncs of a node never end, and clients go on using that node. The simulation checks how soon they are served
//! (`tests/sim/src/measures/hung_disk.rs`).

use crate::admin::ask;
use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::resp::describe;
use crate::writers::Writers;

fn wait_for_state(cluster: &Cluster, n: usize, state: &str) {
    until(state, || {
        let status = ask(cluster, &["store", "list"])?;
        let mut stores = status.as_array().into_iter().flatten();
        let name = cluster.nodes[n].name.as_str();
        let is_so = stores.any(|it| it["name"] == name && it["state"] == state);
        is_so.then_some(()).ok_or_else(|| status.to_string())
    });
}

/// The worker of n1 syncs by itself, and n2 has several workers.
#[test]
fn a_node_whose_disk_hangs_serves_through_the_others() {
    let mut cluster = Cluster::new(3);
    (cluster.nodes[0].sync_ms, cluster.nodes[1].sync_ms) = (Some(0), Some(0));
    cluster.start_all();
    cluster.wait_until_serving();
    for victim in 0..2 {
        let name = cluster.nodes[victim].name.clone();
        let writers = Writers::start(&name, 4, &cluster.redis_addresses()[victim..=victim]);
        let mut subscriber = cluster.nodes[victim].client();
        subscriber.call(&[b"SUBSCRIBE", b"news"]).unwrap();
        writers.wait_for(100, TIME_BUDGET);
        // This is the process that releases the node's syncs.
        cluster.nodes[victim].process().signal(libc::SIGSTOP);
        wait_for_state(&cluster, victim, "down");
        writers.wait_for(300, TIME_BUDGET);
        // The node can't keep the new user on its disk, and must know it all the same.
        let mut other = cluster.nodes[2].client();
        let user = [
            b"ACL".as_slice(),
            b"SETUSER",
            name.as_bytes(),
            b"on",
            b">word",
        ];
        other.call(&user).unwrap();
        until("the node knows the user", || {
            let login = [b"AUTH".as_slice(), name.as_bytes(), b"word"];
            let reply = describe(&cluster.nodes[victim].client().call(&login));
            reply.contains("OK").then_some(()).ok_or(reply)
        });
        other.call(&[b"PUBLISH", b"news", b"still here"]).unwrap();
        let message = describe(&subscriber.receive());
        assert!(message.contains("still here"), "{message}");
        cluster.nodes[victim].process().signal(libc::SIGCONT);
        wait_for_state(&cluster, victim, "up");
        writers.wait_for(100, TIME_BUDGET);
        println!("{} writes at {name} have failed", writers.failed());
        writers.finish().verify(&cluster.redis_addresses());
    }
}
