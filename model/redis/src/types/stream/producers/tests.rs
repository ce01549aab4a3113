//! What the comparison with Redis can't show: expiry, the records that stay, and older cluster versions.

use super::content_id;
use crate::harness::Keyspace;
use bytes::Bytes;

/// The expected ids are from dumps of Redis 8.8.
#[test]
fn ids_of_contents_are_those_of_redis() {
    for (fields, expected) in [
        ("f v", 0x6e95729ee727f0814aedffba55730079_u128),
        ("g w f v", 0x845d09935adce8c49c7b239550de2bcd),
        ("f v f v", 0x9a79073b2d2a35cba229f103f1b26a64),
    ] {
        let pairs: Vec<Bytes> = fields.split(' ').map(Bytes::from).collect();
        assert_eq!(content_id(&pairs)[..], expected.to_be_bytes(), "{fields}");
    }
}

#[test]
fn an_id_is_remembered_for_the_duration() {
    let mut keyspace = Keyspace::new();
    for (passed_ms, expected) in [(0, 1_000_000), (99_999, 1_000_000), (100_000, 1_100_000)] {
        keyspace.now_ms = 1_000_000 + passed_ms;
        let reply = keyspace.run("XADD s IDMP p i * f v");
        assert_eq!(reply, format!("$9 {expected}-0 "));
    }
    // The stream, two entries, the producer, and two records for its id.
    assert_eq!(keyspace.records.len(), 6);
    keyspace.now_ms += 100_000;
    let expected = "pids-tracked :0 $12 iids-tracked :0 $10 iids-added :2 $15 iids-duplicates :1 ";
    assert!(keyspace.run("XINFO STREAM s").contains(expected));
}

#[test]
fn producers_that_have_gone_do_not_pile_up() {
    let mut keyspace = Keyspace::new();
    for n in 0..2000 {
        // Ten producers are live at a time.
        keyspace.now_ms += 10_000;
        keyspace.run(&format!("XADD s IDMPAUTO p{n} MAXLEN 0 * f v"));
    }
    assert!(
        keyspace.records.len() < 3 * 40,
        "{}",
        keyspace.records.len()
    );
    keyspace.run("XCFGSET s IDMP-MAXSIZE 5");
    assert_eq!(keyspace.records.len(), 1);
}

#[test]
fn an_id_can_be_recorded_again_for_an_entry_that_is_a_duration_later() {
    let mut keyspace = Keyspace::new();
    for (entry, is_taken) in [(2_000_000, true), (2_099_999, false), (2_100_000, true)] {
        keyspace.run(&format!("XADD s {entry} f v"));
        let reply = keyspace.run(&format!("XIDMPRECORD s p i {entry}"));
        assert_eq!(reply == "+OK ", is_taken, "{entry}: {reply}");
    }
    assert_eq!(keyspace.run("XADD s IDMP p i * f v"), "$9 2100000-0 ");
}
