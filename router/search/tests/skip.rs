//! Which keys an index with `SKIPINITIALSCAN` has.

use crate::cluster::{Cluster, words};
use crate::commands::check;
use futures::FutureExt;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::value::ValueRecord;
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_redis::table::action::SearchCommand;

#[test]
fn an_older_key_is_found_after_any_write() {
    let long = "x".repeat(3_000);
    let spread = format!("HSET k t a x {long} y {long} z {long}");
    for (on, field, set) in [
        ("HASH", "t", "HSET k t a"),
        ("HASH", "t", spread.as_str()),
        ("JSON", "$.t", r#"JSON.SET k $ {"t":"a"}"#),
    ] {
        for (write, key) in [
            (set, "k"),
            ("EXPIRE k 99", "k"),
            ("RENAME k l", "l"),
            ("COPY k l", "l"),
        ] {
            let cluster = Cluster::new(1 << 30);
            cluster.run(set);
            let dump = cluster.run("DUMP k");
            let create = format!("FT.CREATE i ON {on} SKIPINITIALSCAN SCHEMA {field} TAG");
            assert_eq!(cluster.run(&create), "OK");
            assert_eq!(cluster.run("DUMP k"), dump);
            assert_eq!(cluster.run("FT.SEARCH i * NOCONTENT"), "[0]");
            cluster.run(write);
            let found = cluster.run("FT.SEARCH i * NOCONTENT");
            assert_eq!(found, format!("[1 {key}]"), "{write}");
        }
    }
}

#[test]
fn the_expiry_of_a_field_is_no_write() {
    for (before, fields) in [("HLEN k", "1"), ("HPERSIST k FIELDS 1 u", "2")] {
        let cluster = Cluster::new(1 << 30);
        check(&cluster, "HSET k t a u b → 2");
        check(&cluster, "HPEXPIRE k 10 FIELDS 1 u → [1]");
        cluster.run(before);
        check(&cluster, "FT.CREATE i SKIPINITIALSCAN SCHEMA t TAG → OK");
        cluster.store.0.lock().now_ms += 20;
        check(&cluster, "HDEL k absent → 0");
        assert_eq!(cluster.run("HLEN k"), fields);
        check(&cluster, "FT.SEARCH i * NOCONTENT → [0]");
        check(&cluster, "HSET k t a → 0");
        check(&cluster, "FT.SEARCH i * NOCONTENT → [1 k]");
    }
}

#[test]
fn each_index_skips_its_own_keys_until_it_is_altered() {
    let cluster = Cluster::new(1 << 30);
    // Several pages in a range.
    for n in 0..4_000 {
        cluster.run(&format!("HSET k{n} t a"));
    }
    check(
        &cluster,
        r"
        FT.CREATE i SKIPMARK 1 SCHEMA t TAG → -ERR Unknown argument 'SKIPMARK'
        FT.CREATE i SKIPINITIALSCAN SCHEMA t TAG → OK
        HSET k1 t a → 0
        FT.CREATE j SKIPINITIALSCAN SCHEMA t TAG → OK
        FT.SEARCH i * NOCONTENT → [1 k1]
        FT.SEARCH j * NOCONTENT → [0]
    ",
    );
    cluster.store.0.lock().cuts.insert(8_000);
    check(
        &cluster,
        r"
        FT.ALTER i SKIPINITIALSCAN SCHEMA ADD u TAG → OK
        FT.SEARCH i * NOCONTENT → [1 k1]
        FT.ALTER i SCHEMA ADD v TAG → OK
        FT.SEARCH i * LIMIT 0 0 → [4000]
        FT.SEARCH j * NOCONTENT → [0]
    ",
    );
}

#[test]
fn marks_do_not_travel_between_ranges_or_change_a_digest() {
    let cluster = Cluster::new(1 << 30);
    check(&cluster, "JSON.SET k $ 1 → OK");
    let size = cluster.run("MEMORY USAGE k");
    let record = ValueRecord::parse(b"\x07\x001").with_skip_marks(&[7]);
    let value = [&(record.len() as u32).to_be_bytes()[..], &record[..]].concat();
    let put = vec![
        InternalCommand::Put.arg(),
        "l".into(),
        value.into(),
        "rename".into(),
    ];
    assert_eq!(cluster.run_args(put), "OK");
    assert_eq!(cluster.run("MEMORY USAGE l"), size);
    let digest = || cluster.run_args(vec![InternalCommand::Digest.arg(), "k".into()]);
    let before = digest();
    check(
        &cluster,
        "FT.CREATE i ON JSON SKIPINITIALSCAN SCHEMA $.t TAG → OK",
    );
    assert_ne!(cluster.run("MEMORY USAGE k"), size);
    assert_eq!(digest(), before);
}

#[test]
fn marks_of_dropped_indexes_do_not_pile_up() {
    let cluster = Cluster::new(1 << 30);
    cluster.run("HSET k t a");
    let sizes = [(); 5].map(|()| {
        cluster.store.0.lock().now_ms += 1;
        check(&cluster, "FT.CREATE i SKIPINITIALSCAN SCHEMA t TAG → OK");
        check(&cluster, "FT.DROPINDEX i → OK");
        cluster.run("MEMORY USAGE k").parse::<u64>().unwrap()
    });
    assert_eq!(sizes[0], sizes[4]);
}

#[test]
fn a_slow_creation_changes_no_other_index() {
    for polls in 1..usize::MAX {
        let cluster = Cluster::new(1 << 30);
        check(&cluster, "HSET old t a → 1");
        let command = SearchInvocation {
            name: SearchCommand::Create,
            args: words("FT.CREATE slow SKIPINITIALSCAN SCHEMA t TAG"),
            db: cluster.db,
            protocol: cluster.protocol,
            rights: None,
        };
        let mut running = Box::pin(cluster.coordinator.run(&cluster, &command));
        if (0..polls).any(|_| running.as_mut().now_or_never().is_some()) {
            assert!(polls > 3, "{polls}");
            break;
        }
        cluster.store.0.lock().now_ms -= 1_000;
        check(&cluster, "FT.CREATE fast SKIPINITIALSCAN SCHEMA t TAG → OK");
        check(&cluster, "HSET new t b → 1");
        futures::executor::block_on(running).unwrap();
        check(&cluster, "FT.SEARCH fast * NOCONTENT → [1 new]");
        check(&cluster, "FT.SEARCH slow @t:{a} NOCONTENT → [0]");
    }
}
