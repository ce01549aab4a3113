//! Eviction chooses the oldest keys of a database wherever they lie, and leaves other databases alone.

use crate::scaling::key;
use bytes::Bytes;
use rand::distr::{Distribution, weighted::WeightedIndex};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use rangekv_model::slots::slot;
use rangekv_sim::measures::scripted::{Scripted, Setup};
use std::collections::BTreeMap;

/// An entry of the cache takes so many bytes, and the cache holds so many entries.
const ENTRY_BYTES: usize = 200;
const ENTRIES: usize = 2_000;

/// Database 0 is the cache. Connections 0 and 1 use the databases with their numbers.
fn cache(seed: u64, policy: &str) -> Scripted {
    let mut cluster = Scripted::with(Setup {
        seed,
        ..Setup::default()
    });
    cluster.set_database(0, "policy", policy);
    cluster.set_database(0, "maxmemory", &(ENTRIES * ENTRY_BYTES).to_string());
    let [_, other] = [0, 0].map(|node| cluster.connect(node));
    ask(&mut cluster, other, "SELECT 1");
    cluster
}

/// No command may fail.
fn ask(cluster: &mut Scripted, c: usize, pipeline: &str) -> Vec<Bytes> {
    cluster.send(c, pipeline);
    let replies = cluster.replies(c);
    assert_eq!(replies.iter().find(|it| it.starts_with(b"-")), None);
    replies
}

fn lines(numbers: std::ops::Range<usize>, line: impl Fn(usize) -> String) -> String {
    numbers.map(|n| line(n) + "\n").collect()
}

/// A record with an expiry has 16 bytes besides its key and value.
fn set(name: &str) -> String {
    format!(
        "SET {name} {} EX 99999",
        "x".repeat(ENTRY_BYTES - 16 - name.len())
    )
}

fn fill(cluster: &mut Scripted, prefix: &str, count: usize) {
    for first in (0..count).step_by(50) {
        ask(
            cluster,
            0,
            &lines(first..first + 50, |n| set(&format!("{prefix}{n:05}"))),
        );
        cluster.pass_ms(100);
    }
}

fn left(cluster: &mut Scripted, prefix: &str, count: usize) -> usize {
    let replies = ask(
        cluster,
        0,
        &lines(0..count, |n| format!("OBJECT REFCOUNT {prefix}{n:05}")),
    );
    replies.iter().filter(|it| it.starts_with(b":")).count()
}

/// An exact LRU of [`ENTRIES`] keys.
#[derive(Default)]
struct Lru {
    now: u64,
    times: BTreeMap<usize, u64>,
    keys: BTreeMap<u64, usize>,
}

impl Lru {
    fn touch(&mut self, key: usize) {
        self.now += 1;
        if let Some(then) = self.times.insert(key, self.now) {
            self.keys.remove(&then);
        }
        self.keys.insert(self.now, key);
        if self.keys.len() > ENTRIES {
            self.times.remove(&self.keys.pop_first().unwrap().1);
        }
    }
}

/// The cache turns over ten times while leaders move, ranges split and stores crash. Database 1 has a queue and locks.
fn hits_are_those_of_an_exact_lru(seed: u64, name: fn(usize) -> String) {
    const ROUNDS: usize = 480;
    let (mut cluster, mut rng) = (cache(seed, "allkeys-lru"), SmallRng::seed_from_u64(seed));
    let zipf = WeightedIndex::new((1..10 * ENTRIES).map(|rank| (rank as f64).powf(-0.85))).unwrap();
    let (mut lru, mut hits, mut exact_hits) = (Lru::default(), 0, 0);
    for round in 0..ROUNDS {
        let keys = Vec::from_iter((0..100).map(|_| zipf.sample(&mut rng)));
        let replies = ask(
            &mut cluster,
            0,
            &lines(0..100, |at| format!("GET {}", name(keys[at]))),
        );
        let missed = Vec::from_iter(
            keys.iter()
                .zip(replies)
                .filter(|it| it.1 == "$-1\r\n")
                .map(|it| *it.0),
        );
        ask(
            &mut cluster,
            0,
            &lines(0..missed.len(), |at| set(&name(missed[at]))),
        );
        hits += keys.len() - missed.len();
        exact_hits += keys
            .iter()
            .filter(|key| lru.times.contains_key(key))
            .count();
        keys.into_iter().for_each(|key| lru.touch(key));
        ask(
            &mut cluster,
            1,
            &format!("RPUSH jobs {round}\nSET lock{round} 1 EX 99999"),
        );
        cluster.pass_ms(100);
        match round % 80 {
            20 | 60 => {
                (0..16).for_each(|range| cluster.transfer(1_024 * range, rng.random_range(0..3)))
            }
            39 => cluster.split(2_048 * (round / 80) as u16 + 500),
            70 => cluster.restart(rng.random_range(1..3)),
            _ => {}
        }
    }
    let [rate, exact] = [hits, exact_hits].map(|it| it as f64 / ROUNDS as f64);
    println!(
        "seed {seed}, {}: {rate:.1} % hits, an exact LRU has {exact:.1} %",
        name(1)
    );
    assert!((rate - exact).abs() < 1.0 && 100 * ROUNDS - hits > 10 * ENTRIES);
    assert_eq!(
        ask(&mut cluster, 1, "LLEN jobs\nDBSIZE"),
        [ROUNDS, ROUNDS + 1].map(|it| format!(":{it}\r\n"))
    );
}

#[test]
fn skewed_keys_hit_as_in_an_exact_lru() {
    hits_are_those_of_an_exact_lru(1, |n| format!("key:{n}"));
}

/// The hot keys share a tag, and lie in the order of their heat.
#[test]
fn keys_with_hash_tags_hit_as_in_an_exact_lru() {
    hits_are_those_of_an_exact_lru(2, |n| format!("{{{}}}{n:05}", (n / 1_000 + 1).ilog2()));
}

#[test]
fn fresh_locks_beside_a_large_list_outlive_old_entries_elsewhere() {
    let (mut cluster, jobs) = (cache(1, "volatile-lru"), slot(b"b"));
    cluster.transfer(slot(b"a"), 0);
    cluster.transfer(jobs, 1);
    ask(
        &mut cluster,
        0,
        &lines(0..200, |_| format!("RPUSH {{b}}jobs {:0950}", 0)),
    );
    fill(&mut cluster, "{a}old", ENTRIES / 2);
    let faults: [&dyn Fn(&mut Scripted); 3] =
        [&|_| {}, &|it| it.transfer(jobs, 2), &|it| it.restart(2)];
    for (turn, fault) in faults.into_iter().enumerate() {
        let locks = format!("{{b}}lock{turn}:");
        fill(&mut cluster, &locks, 300);
        fault(&mut cluster);
        fill(&mut cluster, &format!("{{a}}new{turn}:"), 300);
        cluster.pass_ms(5_000);
        assert_eq!(left(&mut cluster, &locks, 300), 300, "{turn}");
    }
    assert!(left(&mut cluster, "{a}old", ENTRIES / 2) < 10);
}

#[test]
fn a_queue_takes_all_room_that_a_cache_at_another_store_can_give() {
    let mut cluster = cache(1, "volatile-lru");
    cluster.transfer(slot(b"a"), 1);
    cluster.transfer(slot(b"b"), 2);
    fill(&mut cluster, "{a}", ENTRIES + 200);
    cluster.pass_ms(5_000);
    let push = format!("RPUSH {{b}}jobs {:0975}", 0);
    ask(&mut cluster, 0, &lines(0..390, |_| push.clone()));
    cluster.pass_ms(2_000);
    ask(&mut cluster, 0, &lines(0..20, |_| push.clone()));
    cluster.pass_ms(2_000);
    cluster.send(0, &push);
    assert!(cluster.replies(0)[0].starts_with(b"-OOM"));
    assert_eq!(ask(&mut cluster, 0, "DBSIZE\nDEL {b}jobs")[0], ":1\r\n");
    cluster.pass_ms(5_000);
    ask(&mut cluster, 0, &push);
}

/// refused-at-the-gateway
#[test]
fn whether_a_command_is_refused_does_not_depend_on_the_splits() {
    for range in [0, 9] {
        let (mut cluster, a, b) = (cache(1, "noeviction"), key("a", 0), key("b", range));
        ask(
            &mut cluster,
            0,
            &format!("RPUSH {a} 1 2 3\nSADD {{{a}}}set 1"),
        );
        cluster.set_database(0, "maxmemory", "1");
        for (c, commands, expected) in [
            (
                0,
                "EVAL return(redis.call('rpush',KEYS[2],redis.call('lpop',KEYS[1]))) 2 $a $b",
                ":1",
            ),
            (
                0,
                "EVAL redis.call('llen',KEYS[1])redis.call('rpush',KEYS[2],1) 2 $a $b",
                "-OOM",
            ),
            (
                0,
                "EVAL redis.pcall('rpush',KEYS[2],1)return(redis.call('llen',KEYS[1])) 2 $a $b",
                ":2",
            ),
            (0, "MULTI\nRENAME $a $b\nLLEN $b\nEXEC", "*2\r\n+OK\r\n:2"),
            (0, "SMOVE {$a}set {$b}set 1", ":1"),
            (0, "LMOVE $a $b LEFT LEFT", "-OOM"),
            (0, "MSET $a 1 $b 2", "-OOM"),
            (0, "MULTI\nDEL $b\nSET $a 1\nEXEC", "-EXECABORT"),
            (0, "COPY $b $a DB 1", ":1"),
            (1, "MSET $a 1 $b 2", "+OK"),
            (1, "COPY $b $a DB 0", "-OOM"),
            (1, "MOVE $a 0", "-OOM"),
            (1, "MULTI\nSELECT 0\nSET $a 1\nEXEC", "-EXECABORT"),
            (
                1,
                "EVAL redis.call('select',0)redis.call('set',KEYS[1],1) 2 $a $b",
                "-OOM",
            ),
        ] {
            cluster.send(c, &commands.replace("$a", &a).replace("$b", &b));
            let reply = cluster.replies(c).pop().unwrap();
            assert!(
                reply.starts_with(expected.as_bytes()),
                "range {range}: {commands}: {reply:?}"
            );
        }
    }
}
