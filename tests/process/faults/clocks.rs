//! Wall clocks that jump. Leases are measured by the monotonic clock, so no jump may cause a stale
//! read. Keys expire by the clocks of the majority.

use crate::cluster::{Cluster, TIME_BUDGET, rangekv, until};
use crate::interfaces::status::gauge;
use crate::resp::{RedisClient, Reply, describe};
use crate::stale::Probe;
use std::path::PathBuf;

/// Path of libfaketime for programs with threads, relative to /usr/lib/ARCHITECTURE.
const FAKETIME: &str = "faketime/libfaketimeMT.so.1";

/// Number of times to wait for a write to each register, after each jump.
const WRITES_PER_JUMP: usize = 50;

/// Number of keys that expire after half an hour.
const KEYS: usize = 200;

/// Finds libfaketime, which `./x test` installs.
fn faketime() -> PathBuf {
    let architectures = std::fs::read_dir("/usr/lib").unwrap().flatten();
    let mut places = architectures.map(|dir| dir.path().join(FAKETIME));
    let found = places.find(|place| place.exists());
    found.expect("Debian's package faketime is installed")
}

#[test]
fn wall_clocks_jump_and_reads_stay_linearizable() {
    let mut cluster = Cluster::new(3);
    let clock = cluster.root().join("clock-of-n1");
    let set = |offset: &str| std::fs::write(&clock, offset).unwrap();
    set("+0");
    cluster.nodes[0].environment = vec![
        ("LD_PRELOAD", faketime().into()),
        ("FAKETIME_TIMESTAMP_FILE", clock.clone().into()),
        ("FAKETIME_NO_CACHE", "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ];
    cluster.start_all();
    cluster.wait_until_serving();
    let mut client = cluster.nodes[0].client();
    for key in keys() {
        match client.call(&[b"SET", &key, b"v", b"EX", b"1800"]) {
            Ok(Reply::Simple(_)) => {}
            other => panic!("{}", describe(&other)),
        }
    }
    let probe = Probe::start("clock", 6, 2, &cluster.redis_addresses());
    for offset in [3600, -60, 1, 60, -3600, 0] {
        set(&format!("{offset:+}"));
        until("the others tell that the clock is off", || {
            let ahead = gauge(cluster.nodes[0].http, "rangekv_clock_ahead_seconds");
            let near = (ahead - f64::from(offset)).abs() < 1.0;
            near.then_some(())
                .ok_or(format!("{ahead} s ahead, not {offset}"))
        });
        if matches!(offset, 3600 | -3600) {
            status_names_the_clock(&cluster, offset);
        }
        let (before, told, after) = (now(), time(&mut client), now());
        assert!(
            before - 5 < told && told < after + 5,
            "TIME is {told}, between {before} and {after} of ours"
        );
        for key in keys() {
            match client.call(&[b"TTL", &key]) {
                Ok(Reply::Integer(left)) if (1..=1800).contains(&left) => {}
                other => panic!("{offset} s ahead: {}", describe(&other)),
            }
        }
        for _ in 0..WRITES_PER_JUMP {
            probe.wait_for_writes(TIME_BUDGET);
        }
    }
    probe.finish();
}

/// Waits until `rangekv ctl status`, asked at another store, says that the clock of n1 is an hour off.
fn status_names_the_clock(cluster: &Cluster, offset: i32) {
    let way = if offset > 0 { "ahead" } else { "behind" };
    let endpoint = cluster.nodes[1].grpc.to_string();
    until("the status names the clock", || {
        let ask = ["ctl", "--endpoints", &endpoint, "status"];
        let output = rangekv().args(ask).output().map_err(|e| e.to_string())?;
        let status = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = status
            .lines()
            .find(|line| line.contains("clock: n1's clock is "));
        let is_named = line.is_some_and(|line| line.contains(way));
        is_named.then_some(()).ok_or(status)
    });
}

fn keys() -> impl Iterator<Item = Vec<u8>> {
    (0..KEYS).map(|n| format!("expires:{n}").into_bytes())
}

/// The cluster's time, in seconds since 1970.
fn time(client: &mut RedisClient) -> i64 {
    match client.call(&[b"TIME"]) {
        Ok(Reply::Array(Some(parts))) => match &parts[0] {
            Reply::Bulk(Some(digits)) => String::from_utf8_lossy(digits).parse().unwrap(),
            other => panic!("{other:?}"),
        },
        other => panic!("{}", describe(&other)),
    }
}

/// This machine's time, in seconds since 1970.
fn now() -> i64 {
    let now = std::time::SystemTime::now();
    let since = now.duration_since(std::time::UNIX_EPOCH).unwrap();
    since.as_secs() as i64
}
