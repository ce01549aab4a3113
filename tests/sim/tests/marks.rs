//! How long the marks of batches stay when their gateways forward no more transactions.

use super::scaling::{COUNT, key, with_connections};
use rangekv_model::slots::slot;
use rangekv_sim::measures::scripted::Scripted;

/// Runs conflicting scripts, so that the last batches leave marks with idempotency records. Returns the slots of their keys.
fn leave_marks(cluster: &mut Scripted) -> [u16; 2] {
    let [a, b] = [key("a", 0), key("b", 1)];
    cluster.load(10, |_| format!("EVAL {COUNT} 2 {a} {b}"));
    [a, b].map(|key| slot(key.as_bytes()))
}

#[track_caller]
fn assert_marks_stay_for_30_s(cluster: &mut Scripted) {
    let took_ms = cluster.wait_until_well();
    assert!((29_000..33_000).contains(&took_ms), "{took_ms} ms");
}

/// The new leader has not seen the `Forget`, so it needs a recovery.
#[test]
fn a_new_leader_keeps_a_mark_for_30_s() {
    let mut cluster = with_connections(9);
    let slots = leave_marks(&mut cluster);
    cluster.pass_ms(5_000);
    for slot in slots {
        cluster.transfer(slot, (cluster.leader(slot) + 1) % 3);
    }
    assert_marks_stay_for_30_s(&mut cluster);
}

/// The last reads of a run may leave marks, however long the recovery before them has taken.
#[test]
fn each_wait_for_marks_has_its_own_time_limit() {
    let mut cluster = with_connections(9);
    // Together they take longer than one limit.
    for _ in 0..4 {
        leave_marks(&mut cluster);
        assert_marks_stay_for_30_s(&mut cluster);
    }
}
