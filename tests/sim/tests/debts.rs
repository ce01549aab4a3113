//! Debts stay bounded when clients write faster than the background can work, and other databases are not delayed.

use rangekv_sim::measures::scripted::{Scripted, Setup};

/// With such slow syncs, one partition removes about 2,000 records a second.
const SYNC_MS: u64 = 120;

/// The writers make so many records in a round trip each. Together that is three times what the removal takes in one.
const WRITERS: usize = 6;
const RECORDS: usize = 400;

/// Lets the writers send `pipeline` of a new number again and again, through a store that leads nothing of it. The store's records must
/// stay below `records_max` in the last third.
fn debt_stays_bounded(maxmemory: u64, records_max: u64, pipeline: impl Fn(usize) -> String) {
    let mut cluster = Scripted::with(Setup {
        sync_ms: SYNC_MS,
        ..Setup::default()
    });
    cluster.set_database(0, "policy", "allkeys-lru");
    cluster.set_database(0, "maxmemory", &maxmemory.to_string());
    let gateway = (cluster.leader(rangekv_model::slots::slot(b"t")) + 1) % 3;
    (0..WRITERS).for_each(|_| _ = cluster.connect(gateway));
    let (began_ms, mut sent, mut records) = (cluster.now_ms(), 0, Vec::new());
    let mut longest_ns = [0, 0];
    while cluster.now_ms() < began_ms + 50_000 {
        cluster.load(1, |_| {
            sent += 1;
            pipeline(sent)
        });
        records.push(cluster.stored_records(gateway));
        longest_ns = [0, 1].map(|db| {
            cluster
                .write_delay_ns(gateway, db)
                .max(longest_ns[usize::from(db)])
        });
    }
    println!("{sent} pipelines, records: {records:?}, delays: {longest_ns:?}");
    let most = records[records.len() * 2 / 3..].iter().max().unwrap();
    assert!(*most < records_max, "{records:?}");

    assert!(longest_ns[0] > 0 && longest_ns[1] == 0, "{longest_ns:?}");
    cluster.pass_ms(20_000);
    assert_eq!(cluster.write_delay_ns(gateway, 0), 0);
}

fn words(of: impl Fn(usize) -> String) -> String {
    (0..RECORDS).map(of).collect()
}

#[test]
fn expired_keys_stay_bounded() {
    debt_stays_bounded(0, 30_000, |n| {
        format!(
            "MSETEX {RECORDS}{} PX 500",
            words(|at| format!(" {{t}}{n}:{at} v"))
        )
    });
}

#[test]
fn a_transaction_pays_in_the_database_that_it_selects() {
    debt_stays_bounded(0, 30_000, |n| {
        let pairs = words(|at| format!(" {{t}}{n}:{at} v"));
        format!("SELECT 1\nMULTI\nSELECT 0\nMSETEX {RECORDS}{pairs} PX 500\nSELECT 1\nEXEC")
    });
}

#[test]
fn elements_of_a_trimmed_list_stay_bounded() {
    debt_stays_bounded(0, 30_000, |_| {
        format!("RPUSH {{t}}{}\nLTRIM {{t}} -1 -1", words(|_| " v".into()))
    });
}

#[test]
fn elements_of_deleted_lists_stay_bounded() {
    debt_stays_bounded(0, 30_000, |n| {
        format!("RPUSH {{t}}{n}{}\nDEL {{t}}{n}", words(|_| " v".into()))
    });
}

#[test]
fn a_cache_stays_near_its_limit() {
    // A record has about 50 bytes, so the limit is 10,000 of them.
    debt_stays_bounded(500_000, 16_000, |n| {
        format!(
            "MSET{}",
            words(|at| format!(" {{t}}{n:05}:{at:03} {:030}", 0))
        )
    });
}

#[test]
fn a_large_deleted_value_goes_by_a_range_deletion() {
    let mut cluster = Scripted::new(3);
    cluster.connect(0);
    cluster.load(100, |_| format!("RPUSH t{}", words(|_| " v".into())));
    let [_, _, records] = cluster.cost(|cluster| {
        cluster.load(0, |_| "DEL t".into());
        cluster.pass_ms(20_000);
    });
    assert_eq!(cluster.stored_records(0), 0);
    assert!(records < 10 * RECORDS, "{records}");
}
