//! `--secure`, as real clients see it. The scripts in tests/security start their own nodes.

use super::grpc::python;
use crate::cluster::{Cluster, TIME_BUDGET, rangekv, until};
use crate::process::Process;
use ::redis::cluster::ClusterClientBuilder;
use ::redis::{Client, ClientTlsConfig, TlsCertificates, TypedCommands, cmd};
use std::path::Path;
use std::process::Command;

#[test]
fn the_table_of_ports_and_roles_is_true() {
    check("table.py");
}

#[test]
#[ignore = "long tier"]
fn a_cluster_goes_to_tls_and_to_new_certificates_without_a_failed_request() {
    check("rolling.py");
}

#[test]
fn secrets_are_rotated_as_the_guide_says_and_each_slip_fails_a_check() {
    check("rotation.py");
}

#[test]
fn outputs_that_hang_or_are_closed_stop_neither_a_node_nor_a_command() {
    check("outputs.py");
}

#[test]
fn unauthenticated_clients_hold_neither_memory_nor_connections() {
    check("unauthenticated.py");
}

#[test]
fn data_in_bulk_is_audited_and_stays_out_of_logs() {
    check("bulk.py");
}

#[test]
fn the_demo_and_placement_nodes_start_with_tls() {
    check("starting.py");
}

#[test]
fn redis_rs_logs_in_over_tls() {
    let mut cluster = Cluster::new(1);
    let (certs, address) = (cluster.root().join("certs"), cluster.nodes[0].redis);
    let node = &mut cluster.nodes[0];
    node.single = true;
    let flags = [
        "--require-client-certificates",
        "--secure",
        certs.to_str().unwrap(),
    ];
    node.flags = flags.map(String::from).into();
    node.start();
    let read = |name: &str| {
        until(name, || {
            std::fs::read(certs.join(name)).map_err(|e| e.to_string())
        })
    };
    until("the port is open", || {
        std::net::TcpStream::connect(address).map_err(|e| e.to_string())
    });
    let certificates = || TlsCertificates {
        root_cert: Some(read("ca.crt")),
        client_tls: Some(ClientTlsConfig {
            client_cert: read("client.admin.crt"),
            client_key: read("client.admin.key"),
        }),
    };
    let url =
        |login: &str, protocol: u8| format!("rediss://{login}@{address}/?protocol=resp{protocol}");
    let connect = |url: String, tls| Client::build_with_tls(url, tls)?.get_connection();

    let password = String::from_utf8(read("redis-password")).unwrap();
    let administrator = format!("default:{}", password.trim());
    let create = cmd("ACL")
        .arg(&["SETUSER", "shop", "on", ">hunter2", "~cart:*", "+@all"])
        .clone();
    until("a user is created", || {
        let admin = connect(url(&administrator, 2), certificates());
        admin
            .and_then(|mut admin| create.exec(&mut admin))
            .map_err(|e| e.to_string())
    });
    for protocol in [2, 3] {
        let mut shop = connect(url("shop:hunter2", protocol), certificates()).unwrap();
        until("the store serves", || {
            shop.set("cart:1", protocol).map_err(|e| e.to_string())
        });
        assert_eq!(shop.get_int("cart:1").unwrap(), Some(protocol.into()));
        assert_eq!(shop.get("orders").unwrap_err().code(), Some("NOPERM"));
        assert!(connect(url("shop:wrong", protocol), certificates()).is_err());
    }
    let nameless = TlsCertificates {
        client_tls: None,
        ..certificates()
    };
    assert!(connect(url("shop:hunter2", 2), nameless).is_err());
    let by_slots = ClusterClientBuilder::new([url("shop:hunter2", 2)]).certs(certificates());
    let mut shop = by_slots.build().unwrap().get_connection().unwrap();
    assert_eq!(shop.get_int("cart:1").unwrap(), Some(3));
}

/// Runs a script that starts its own nodes. Its path begins at tests/security. Arguments may follow it, with spaces between them.
pub fn check(script: &str) {
    let mut words = script.split(' ');
    let script = words.next().unwrap();
    let scratch = Cluster::new(0);
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/security");
    let mut command = Command::new(python());
    command.env("GRPC_VERBOSITY", "NONE");
    command.arg("-Bu").arg(scripts.join(script));
    command
        .arg(rangekv().get_program())
        .args(words)
        .current_dir(scratch.root());
    let mut process = Process::spawn(script, &mut command, &scratch.root().join("output"));
    let status = process.wait(TIME_BUDGET * 5);
    println!("{}", process.output());
    assert!(
        status.is_some_and(|status| status.success()),
        "{script}: {status:?}"
    );
}
