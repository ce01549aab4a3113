//! What a team needs in its first month: clients that fail over, a cache that evicts, zones, a view of its load, and search. The scripts in
//! tests/production start their own nodes.

use crate::cluster::{Cluster, Node, until};
use crate::interfaces::security::check;
use ::redis::sentinel::{SentinelClient, SentinelServerType};
use ::redis::{Connection, ConnectionAddr, cmd};
use std::process::Command;

#[test]
fn keys_are_evicted_or_writes_refused_beyond_maxmemory() {
    check("../production/cache.py");
}

#[test]
fn a_throwaway_node_stands_in_for_redis_server() {
    check("../production/throwaway.py");
}

#[test]
fn a_service_is_checked_and_notifies_and_has_a_unix_socket() {
    check("checking.py");
}

#[test]
fn a_confined_user_sees_no_other_database_on_any_node() {
    check("../production/confined.py");
}

#[test]
fn a_zone_is_lost_and_the_timeline_hot_keys_and_report_show_what_has_happened() {
    check("../production/insight.py");
}

#[test]
fn costly_keys_slow_commands_and_busy_clients_are_found_and_stores_are_named() {
    check("../production/hurts.py");
}

#[test]
fn the_load_of_tenants_is_shown_and_limited_users_are_slowed() {
    check("../production/tenants.py");
}

#[test]
fn a_tenant_changes_no_answer_of_its_neighbours() {
    check("../production/neighbours.py");
}

#[test]
fn followers_serve_reads_and_clients_of_replicas_spread() {
    check("../production/followers.py");
}

#[test]
fn searches_see_each_write_through_splits_kills_and_a_restore() {
    check("../production/search.py");
}

#[test]
#[ignore = "long tier"]
fn no_search_ends_a_node_or_holds_up_other_users() {
    check("../production/search_guards.py");
}

#[test]
#[ignore = "long tier"]
fn seven_libraries_use_json_and_search() {
    check("../redis/applications/search/run.py");
}

#[test]
fn applications_go_on_when_their_node_is_drained_stopped_killed_or_cut_off() {
    check("../production/failover.py");
}

#[test]
#[ignore = "long tier"]
fn an_encrypted_volume_holds_no_plaintext() {
    let needs = "losetup --find && fscrypt --version && test -e /sys/fs/ext4/features/encryption";
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "sh", "-c", needs]);
    if !probe.output().is_ok_and(|it| it.status.success()) {
        rangekv_testing::skip!("needs root, loop devices, fscrypt and ext4 with encryption");
    }
    check("../production/encrypted.py");
}

/// Runs checks of failover.py that give each node a network namespace.
fn check_on_hosts(names: &str) {
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "--net", "iptables", "--list"]);
    if !probe.output().is_ok_and(|it| it.status.success()) {
        rangekv_testing::skip!("needs root, network namespaces and iptables");
    }
    check(&format!("../production/failover.py {names}"));
}

#[test]
fn applications_go_on_when_a_machine_loses_its_power() {
    check_on_hosts("lose_power");
}

#[test]
#[ignore = "long tier"]
fn applications_go_on_however_a_node_fails() {
    for fault in "stop kill lose_power freeze isolate hang_disk".split(' ') {
        check_on_hosts(fault);
    }
}

#[test]
fn redis_rs_finds_another_node_when_its_node_is_killed() {
    let mut cluster = Cluster::serving(3);
    let admin = ::redis::Client::open(format!("redis://{}", cluster.nodes[0].redis)).unwrap();
    let rules = [
        "SETUSER",
        "sentinel",
        "on",
        ">word",
        "+@connection",
        "+sentinel",
        "+role",
    ];
    until("the user is made", || {
        let made = admin
            .get_connection()
            .and_then(|mut it| cmd("ACL").arg(&rules).exec(&mut it));
        made.map_err(|e| e.to_string())
    });
    let sentinels: Vec<String> = cluster.nodes.iter().map(sentinel_url).collect();
    let mut sentinels =
        SentinelClient::build(sentinels, "mymaster", None, SentinelServerType::Master).unwrap();
    let (first, mut connection) = connect(&mut sentinels);

    let mut acknowledged = Vec::new();
    for job in 0..200_u32 {
        let mut push = cmd("RPUSH");
        push.arg("jobs").arg(job);
        if job == 100 {
            let is_used = |node: &&mut Node| node.redis.to_string() == first;
            cluster.nodes.iter_mut().find(is_used).unwrap().kill();
        }
        until("a job is added", || {
            push.exec(&mut connection).map_err(|error| {
                connection = connect(&mut sentinels).1;
                error.to_string()
            })
        });
        acknowledged.push(job);
    }

    let mut stored: Vec<u32> = until("the jobs are read", || {
        let mut read = cmd("LRANGE");
        read.arg("jobs").arg(0).arg(-1);
        read.query(&mut connection).map_err(|e| e.to_string())
    });
    // A job whose reply was lost has been added again.
    stored.dedup();
    assert_eq!(stored, acknowledged);
}

fn sentinel_url(node: &Node) -> String {
    format!("redis://sentinel:word@{}", node.redis)
}

/// The address of the master, and a connection to it.
fn connect(sentinels: &mut SentinelClient) -> (String, Connection) {
    until("the sentinels name a master", || {
        let client = sentinels.get_client().map_err(|e| e.to_string())?;
        let address: &ConnectionAddr = client.get_connection_info().addr();
        let connection = client.get_connection().map_err(|e| e.to_string())?;
        Ok((address.to_string(), connection))
    })
}
