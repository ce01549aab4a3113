//! Races that random seeds rarely hit. Each test must fail with the planted bug that `finds` names for it.

use super::scaling::{COUNT, key, with_connections};
use rangekv_model::slots::slot;
use rangekv_sim::measures::scripted::{RANGES, Scripted, Setup};

/// The test that finds this planted bug.
#[cfg(feature = "planted-bugs")]
pub fn finds(bug: &str) -> Option<fn()> {
    match bug {
        "order_lost_in_split" => Some(a_split_lets_no_command_pass_one_that_waits_for_a_lock),
        "stamps_not_compared" => {
            Some(a_late_read_of_two_stores_sees_no_write_without_an_earlier_one)
        }
        "forwarded_twice" => {
            Some(a_gateway_that_hears_nothing_from_its_sequencer_runs_nothing_twice)
        }
        "expiry_over_locks" => Some(a_read_expires_no_key_that_a_transaction_has_replaced),
        "no_vote_ban" => Some(super::a_restarted_store_is_not_elected_under_a_lease),
        _ => None,
    }
}

fn key_led_by(cluster: &Scripted, node: usize) -> String {
    let mut keys = (0..RANGES).map(|range| key("key", range));
    keys.find(|key| cluster.leader(slot(key.as_bytes())) == node)
        .unwrap()
}

/// pipeline-in-order
#[test]
fn a_split_lets_no_command_pass_one_that_waits_for_a_lock() {
    let mut cluster = Scripted::new(6);
    let [holder, writer, reader] = [0, 1, 2].map(|node| cluster.connect(node));
    let [a, b, lost] = [key("a", 0), key("b", 0), key("lost", 1)];
    cluster.crash(4);
    cluster.crash(5);
    cluster.send(holder, &format!("MSET {a} 0 {lost} 0"));
    cluster.pass_ms(100);
    cluster.send(writer, &format!("SET {a} 1\nSET {b} 1"));
    cluster.pass_ms(100);
    cluster.split(slot(a.as_bytes()).max(slot(b.as_bytes())));
    cluster.pass_ms(2_000);
    cluster.send(reader, &format!("GET {b}"));
    assert_eq!(cluster.replies(reader), ["$-1\r\n"]);
}

/// true-when-asked
#[test]
fn a_late_read_of_two_stores_sees_no_write_without_an_earlier_one() {
    let mut cluster = with_connections(3);
    let (reader, far, writer) = (0, 1, 2);
    let [a, b] = [reader, far].map(|node| key_led_by(&cluster, node));
    cluster.send(writer, &format!("SET {a} 0\nSET {b} 0"));
    cluster.replies(writer);
    cluster.clog(reader, far, 100);
    cluster.send(reader, &format!("MGET {a} {b}"));
    cluster.pass_ms(1);
    cluster.send(writer, &format!("SET {a} 1\nSET {b} 1"));
    assert_eq!(cluster.replies(reader), ["*2\r\n$1\r\n1\r\n$1\r\n1\r\n"]);
}

/// only-the-holder-writes
#[test]
fn a_read_expires_no_key_that_a_transaction_has_replaced() {
    let mut cluster = Scripted::with(Setup {
        sync_ms: 20,
        ..Setup::default()
    });
    let [writer, reader] = [0, 1].map(|node| cluster.connect(node));
    let [b, a] = [writer, reader].map(|node| key_led_by(&cluster, node));
    cluster.send(writer, &format!("SET {a} 0 PX 300"));
    cluster.replies(writer);
    cluster.send(writer, &format!("MSET {a} 1 {b} 1"));
    // The `Prepare` arrives, and the `Commit` is late.
    cluster.pass_ms(5);
    cluster.clog(writer, reader, 600);
    assert_eq!(cluster.replies(writer), ["+OK\r\n"]);
    cluster.pass_ms(300);
    cluster.send(reader, &format!("STRLEN {a}"));
    assert_eq!(cluster.replies(reader), [":1\r\n"]);
}

/// forwarded-once
#[test]
fn a_gateway_that_hears_nothing_from_its_sequencer_runs_nothing_twice() {
    let (mut cluster, a) = (with_connections(9), key("a", 0));
    // The other key has the same leader, so that a batch needs no answer of the gateway.
    let sequencer = cluster.leader(slot(a.as_bytes()));
    let mut others = (1..RANGES).map(|range| key("b", range));
    let b = others
        .find(|key| cluster.leader(slot(key.as_bytes())) == sequencer)
        .unwrap();
    let (script, gateway) = (format!("EVAL {COUNT} 2 {a} {b}"), (sequencer + 1) % 3);
    let before = cluster
        .replies_to_load(10, |_| script.clone())
        .concat()
        .len();
    cluster.clog(sequencer, gateway, 2_000);
    cluster.send(gateway, &script);
    assert_eq!(cluster.replies(gateway)[0], "$-1\r\n");
    cluster.send(gateway, &format!("INCRBY {a} 0"));
    assert_eq!(cluster.replies(gateway), [format!(":{}\r\n", before + 1)]);
}
