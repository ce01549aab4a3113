//! The costs of commands, counted instead of timed: reads, scans, records scanned or skipped, and records
//! written. They are measured in small collections, in collections of a thousand and of very many elements,
//! and after very many changes. `RANGEKV_ELEMENTS=n` and `RANGEKV_CHANGES=n` set the two large numbers.

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View, Visitor};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::table::spec::{self, CommandScope};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Cost {
    gets: u64,
    scans: u64,
    /// Of these, backwards: they cost an engine several times as much where records were changed often.
    backwards: u64,
    scanned: u64,
    /// Removed records that a scan steps over. An engine keeps them until it compacts.
    skipped: u64,
    written: u64,
}

#[derive(Default)]
struct Counting {
    records: BTreeMap<Bytes, Bytes>,
    removed: BTreeSet<Bytes>,
    cost: Cell<Cost>,
    read_bytes: Cell<usize>,
}

impl Counting {
    fn count(&self, change: impl FnOnce(&mut Cost)) {
        let mut cost = self.cost.get();
        change(&mut cost);
        self.cost.set(cost);
    }

    fn skip(&self, start: &[u8], end: &[u8]) {
        if start < end {
            let skipped = self
                .removed
                .range::<[u8], _>((Included(start), Excluded(end)));
            self.count(|cost| cost.skipped += skipped.count() as u64);
        }
    }
}

impl View for Counting {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.count(|cost| cost.gets += 1);
        let record = View::get(&self.records, key)?;
        self.read_bytes.set(self.read_bytes.get() + record.len());
        Some(record)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.count(|cost| cost.scans += 1);
        let mut reached = Bytes::copy_from_slice(end);
        self.records.scan(start, end, &mut |key, value| {
            self.count(|cost| cost.scanned += 1);
            let flow = visit(key, value);
            if flow.is_break() {
                reached = Bytes::copy_from_slice(key);
            }
            flow
        });
        self.skip(start, &reached);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.count(|cost| {
            cost.scans += 1;
            cost.backwards += 1;
        });
        let mut reached = Bytes::copy_from_slice(start);
        self.records.scan_reverse(start, end, &mut |key, value| {
            self.count(|cost| cost.scanned += 1);
            let flow = visit(key, value);
            if flow.is_break() {
                reached = Bytes::copy_from_slice(key);
            }
            flow
        });
        self.skip(&reached, end);
    }
}

#[derive(Default)]
struct Keyspace {
    view: Counting,
    seed: u64,
    /// Bytes of keys and values that the last command wrote.
    written_bytes: usize,
    is_frozen: bool,
}

impl Keyspace {
    /// Runs a command; returns its reply and its cost.
    fn run(&mut self, args: &[Bytes]) -> (Bytes, Cost) {
        self.seed += 1;
        self.view.cost.set(Cost::default());
        let context = EvalContext {
            now_ms: 1_000_000,
            uncertainty_ms: 0,
            latest_ms: 1_000_000,
            seed: self.seed,
            start: &keys::slot_start(0),
            end: &keys::all_databases().end,
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let command = encode_command(RespVersion::Resp2, Database::new(0), args);
        let mut txn = Txn::new(&self.view);
        let reply = RedisModel.evaluate(&context, &command, &mut txn);
        assert_ne!(reply[0], b'-', "{:?}: {reply:?}", args[0]);
        let writes = txn.into_writes();
        let mut cost = self.view.cost.get();
        cost.written = writes.len() as u64;
        let bytes = |(key, record): (&Bytes, &Option<Bytes>)| {
            key.len() + record.as_ref().map_or(0, Bytes::len)
        };
        self.written_bytes = writes.iter().map(bytes).sum();
        for (key, record) in writes.into_iter().filter(|_| !self.is_frozen) {
            match record {
                Some(record) => {
                    self.view.removed.remove(&key);
                    self.view.records.insert(key, record);
                }
                None => {
                    self.view.records.remove(&key);
                    self.view.removed.insert(key);
                }
            }
        }
        (reply, cost)
    }

    fn cost(&mut self, line: &str) -> Cost {
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        self.run(&args).1
    }

    /// The records that a command reads and writes. A large one counts once for each 8 KiB.
    fn work(&mut self, line: &str) -> u64 {
        self.view.read_bytes.set(0);
        let cost = self.cost(line);
        let bytes = self.view.read_bytes.get() + self.written_bytes;
        cost.gets + cost.scans + cost.scanned + cost.written + (bytes >> 13) as u64
    }

    /// Adds `size` elements, many with each command.
    fn fill(&mut self, name: &str, size: usize, element: impl Fn(usize) -> Vec<String>) {
        const AT_ONCE: usize = 1000;
        for start in (0..size).step_by(AT_ONCE) {
            let mut args: Vec<Bytes> = name.split(' ').map(|arg| arg.to_owned().into()).collect();
            for n in start..size.min(start + AT_ONCE) {
                args.extend(element(n).into_iter().map(Bytes::from));
            }
            self.run(&args);
        }
    }
}

fn filled(size: usize) -> Keyspace {
    let mut keyspace = Keyspace::default();
    keyspace.fill("SADD set", size, |n| vec![format!("member:{n}")]);
    keyspace.fill("HSET hash", size, |n| {
        vec![format!("field:{n}"), "value".to_owned()]
    });
    // Scores in another order than they are added in.
    keyspace.fill("ZADD sorted", size, |n| {
        vec![(n * 7919 % size).to_string(), format!("member:{n}")]
    });
    keyspace.fill("RPUSH list", size, |n| vec![format!("element:{n}")]);
    keyspace
}

fn from_environment(name: &str) -> usize {
    std::env::var(name).map_or(100_000, |number| number.parse().expect("a number"))
}

#[test]
fn small_collections_cost_one_record() {
    let mut keyspace = filled(10);
    for (line, written) in [
        ("SADD set new", 1),
        ("SADD set new", 0),
        ("SREM set member:5", 1),
        ("SMEMBERS set", 0),
        ("SPOP set", 1),
        ("HSET hash new value", 1),
        ("HGET hash field:3", 0),
        ("HDEL hash field:4", 1),
        ("HGETALL hash", 0),
        ("ZADD sorted 5 new", 1),
        ("ZINCRBY sorted 1 member:3", 1),
        ("ZREM sorted member:1", 1),
        ("ZRANK sorted member:3", 0),
        ("ZRANGE sorted 0 -1", 0),
        ("ZREMRANGEBYSCORE sorted 2 3", 1),
        ("ZPOPMIN sorted", 1),
    ] {
        let cost = Cost {
            gets: 1,
            written,
            ..Cost::default()
        };
        assert_eq!(keyspace.cost(line), cost, "{line}");
    }
}

/// A search among many places visits those near its area.
#[test]
fn a_geospatial_search_costs_what_it_covers() {
    let mut keyspace = Keyspace::default();
    keyspace.fill("GEOADD places", 10_000, |n| {
        vec![
            (n % 100).to_string(),
            (n / 100 - 50 * (n / 5000)).to_string(),
            format!("m{n}"),
        ]
    });
    let line = "GEOSEARCH places FROMLONLAT 50 20 BYRADIUS 120 km";
    let cost = keyspace.cost(line);
    assert!(cost.scans <= 9 && cost.scanned < 60, "{cost:?}");
}

/// Elements that come and go leave nothing behind that later commands have to step over.
#[test]
fn collections_do_not_age() {
    let changes = from_environment("RANGEKV_CHANGES");
    type Step = fn(usize) -> Vec<String>;
    let loads: [(&str, Step); 4] = [
        ("a sliding window", |n| {
            vec![
                format!("ZREMRANGEBYSCORE window -inf ({}", n.saturating_sub(49)),
                format!("ZADD window {n} hit:{n}"),
                "ZCARD window".to_owned(),
            ]
        }),
        ("users who are online", |n| {
            vec![
                format!("SADD online user:{n}"),
                format!("SREM online user:{}", n.saturating_sub(20)),
                "SMEMBERS online".to_owned(),
            ]
        }),
        ("a hash whose fields change", |n| {
            vec![
                format!("HSET hash field:{n} value"),
                format!("HDEL hash field:{}", n.saturating_sub(20)),
                "HGETALL hash".to_owned(),
            ]
        }),
        ("random members taken", |n| {
            let pop = if n < 20 { "SCARD" } else { "SPOP" };
            vec![format!("SADD pool member:{n}"), format!("{pop} pool")]
        }),
    ];
    for (name, step) in loads {
        let mut keyspace = Keyspace::default();
        let mut costs = Vec::new();
        for n in 0..changes {
            let cost: Vec<Cost> = step(n).iter().map(|line| keyspace.cost(line)).collect();
            if n == 100 || n == changes - 1 {
                costs.push(cost);
            }
        }
        assert_eq!(costs[1], costs[0], "{name}, after {changes} changes");
    }
}

/// The values that complexity.txt describes. No command changes them.
fn with_all_types(size: usize) -> Keyspace {
    let mut keyspace = filled(size);
    keyspace.fill("ZADD words", size, |n| {
        vec!["0".into(), format!("word:{n}")]
    });
    keyspace.fill("PFADD visitors", size.max(10_000), |n| vec![n.to_string()]);
    keyspace.fill("GEOADD places", size, |n| {
        let [x, y] = [n % 100, n / 100].map(|it| (it as f64 / 20.0).to_string());
        vec![x, y, format!("m{n}")]
    });
    for n in 1..=size {
        keyspace.cost(&format!("XADD stream {n} field value"));
        keyspace.cost(&format!("FT.SUGADD terms term:{n} 1"));
    }
    let numbers = Vec::from_iter(0..size);
    let object = BTreeMap::from_iter(numbers.iter().map(|it| (it, it)));
    let document =
        serde_json::json!({"object": object, "array": numbers, "flag": true, "text": ""});
    for line in [
        format!("JSON.SET document $ {document}"),
        format!("SET string {}", "x".repeat(100 * size)),
        "SETBIT bits 9000 1".into(),
        format!("SETRANGE bits 0 {}", "x".repeat(10 * size)),
        "SET number 7".into(),
        "SADD few member:1 new".into(),
        "XGROUP CREATE stream g 0".into(),
        format!("XREADGROUP GROUP g c COUNT {} STREAMS stream >", size / 2),
    ] {
        keyspace.cost(&line);
    }
    keyspace.is_frozen = true;
    keyspace
}

#[test]
fn each_command_grows_as_in_redis() {
    let size = from_environment("RANGEKV_ELEMENTS");
    let mut keyspaces = [1000, size].map(with_all_types);
    let of_data = spec::all()
        .iter()
        .filter(|it| it.scope == CommandScope::Data);
    let mut untested = BTreeSet::from_iter(of_data.map(|it| it.name.to_uppercase()));
    let (mut section, mut wrong) = ("", Vec::new());
    let rows = include_str!("complexity.txt").lines();
    let rows = rows.filter(|it| !it.is_empty() && !it.starts_with('#'));
    for line in rows.flat_map(|it| it.split("; ")) {
        untested.remove(line.split(' ').next().unwrap());
        if line.starts_with('[') {
            section = line;
        } else if section != "[whatever their arguments ask for]" {
            let [small, large] = keyspaces.each_mut().map(|it| it.work(line));
            let linear_max = 2 * small * size as u64 / 1000;
            let allowed = match section {
                "[constant]" => 0..=small + 4,
                // A level of a sorted set's skip list has about 32 records, and their number is random.
                "[logarithmic]" => 0..=2 * small + 300,
                "[linear]" => 0..=linear_max,
                "[linear, unlike in Redis]" => 10 * small..=linear_max,
                _ => panic!("there is no section {section}"),
            };
            if !allowed.contains(&large) {
                wrong.push(format!("{section} {line}: {small}, then {large}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(untested.is_empty(), "complexity.txt lacks {untested:?}");
}

#[test]
fn large_collections_write_little() {
    let size = from_environment("RANGEKV_ELEMENTS");
    let mut large = filled(size);
    // Metadata that stays the same is not written.
    for (line, written) in [
        ("HSET hash field:9 other", 1),
        ("HSET hash counter 1", 2),
        ("HINCRBY hash counter 1", 1),
        ("LSET list 7 other", 1),
        ("SADD another x", 1),
    ] {
        assert_eq!(large.cost(line).written, written, "{line}");
    }
    let middle = size / 2;
    // Bounds far above what is expected, and far below the size.
    for (line, reads_max, written_max) in [
        (format!("ZADD sorted {middle}.5 new"), 12, 8),
        ("ZINCRBY sorted 1000 member:77".to_owned(), 24, 14),
        ("ZREM sorted member:1234".to_owned(), 12, 8),
        ("ZRANK sorted member:4321".to_owned(), 1000, 0),
        (format!("ZRANGE sorted {middle} {}", middle + 9), 2500, 0),
        (format!("ZREVRANGE sorted {middle} {}", middle + 9), 2500, 0),
        (format!("ZCOUNT sorted 1000 {}", size - 1000), 2000, 0),
        ("ZRANGE sorted 0 9".to_owned(), 1500, 0),
        (
            format!("ZRANGEBYSCORE sorted {} +inf LIMIT {middle} 5", size / 4),
            3000,
            0,
        ),
        ("ZPOPMIN sorted".to_owned(), 12, 8),
        ("ZRANDMEMBER sorted".to_owned(), 20, 0),
        ("LTRIM list 10 -1000".to_owned(), 10, 1),
        ("LINSERT list BEFORE element:20 new".to_owned(), 40, 2),
        ("LREM list 1 element:21".to_owned(), 40, 2),
        // The remaining members are written anew.
        ("ZREMRANGEBYRANK sorted 100 -101".to_owned(), 6000, 500),
        ("ZREMRANGEBYSCORE sorted -inf +inf".to_owned(), 500, 1),
        ("SET hash string".to_owned(), 1, 1),
    ] {
        let cost = large.cost(&line);
        let reads = cost.gets + cost.scans + cost.scanned;
        println!("{line}: {cost:?}");
        assert!(reads <= reads_max, "{line}: {cost:?}");
        assert!(cost.written <= written_max, "{line}: {cost:?}");
        let counts = cost.written > 0 && line.contains("sorted");
        assert!(!counts || cost.backwards == 0, "{line}: {cost:?}");
    }
}

/// Streams that are used as queues stay as fast as they were, and long ones are as fast as short ones.
#[test]
fn streams_cost_what_is_touched() {
    let changes = from_environment("RANGEKV_CHANGES");
    type Step = fn(usize) -> Vec<String>;
    let deleting: Step = |n| {
        let done = n.saturating_sub(20).max(1);
        vec![
            format!("XADD s {n} job value"),
            "XREADGROUP GROUP g c COUNT 1 STREAMS s >".to_owned(),
            "XPENDING s g".to_owned(),
            "XAUTOCLAIM s g c 1000000 0 COUNT 5".to_owned(),
            format!("XACK s g {done}"),
            format!("XDEL s {done}"),
            "XRANGE s - + COUNT 1".to_owned(),
            "XREADGROUP GROUP g c COUNT 1 STREAMS s 0".to_owned(),
        ]
    };
    let trimming: Step = |n| {
        vec![
            format!("XADD s MAXLEN 20 {n} job value"),
            "XREADGROUP GROUP g c COUNT 1 STREAMS s >".to_owned(),
            format!("XACK s g {n}"),
            "XRANGE s - + COUNT 1".to_owned(),
        ]
    };
    for (name, step) in [("deleting", deleting), ("trimming", trimming)] {
        let mut keyspace = Keyspace::default();
        keyspace.cost("XGROUP CREATE s g 0 MKSTREAM");
        let mut costs = Vec::new();
        for n in 1..=changes {
            let cost: Vec<Cost> = step(n).iter().map(|line| keyspace.cost(line)).collect();
            if n == 100 || n == changes {
                costs.push(cost);
            }
        }
        assert_eq!(costs[1], costs[0], "{name}, after {changes} changes");
    }
    let size = from_environment("RANGEKV_ELEMENTS");
    let filled = |size: usize| {
        let mut keyspace = Keyspace::default();
        for n in 1..=size {
            keyspace.cost(&format!("XADD s {n} field value"));
        }
        keyspace.cost("XGROUP CREATE s g 0");
        keyspace.cost(&format!(
            "XREADGROUP GROUP g c COUNT {} STREAMS s >",
            size / 2
        ));
        keyspace
    };
    let (mut small, mut large) = (filled(1000), filled(size));
    for (line, written) in [
        (format!("XADD s {} field value", size + 1), 2),
        (
            format!("XADD s MAXLEN ~ {size} {} field value", size + 2),
            2,
        ),
        ("XLEN s".to_owned(), 0),
        ("XRANGE s 500 + COUNT 3".to_owned(), 0),
        ("XREVRANGE s + - COUNT 3".to_owned(), 0),
        ("XDEL s 300".to_owned(), 2),
        ("XINFO STREAM s".to_owned(), 0),
        ("XPENDING s g".to_owned(), 0),
        ("XACK s g 400".to_owned(), 4),
        ("XREADGROUP GROUP g d COUNT 1 STREAMS s >".to_owned(), 5),
        ("XCLAIM s g d 0 350".to_owned(), 6),
        ("XAUTOCLAIM s g d 0 0 COUNT 1".to_owned(), 6),
        ("XGROUP DESTROY s g".to_owned(), 3),
        ("DEL s".to_owned(), 1),
    ] {
        let cost = large.cost(&line);
        assert_eq!(small.cost(&line), cost, "{line}");
        assert_eq!(cost.written, written, "{line}");
    }
}

#[test]
fn a_large_string_costs_what_is_touched() {
    const MEGABYTE: usize = 1_000_000;
    let mut keyspace = Keyspace::default();
    let value = |length: usize| Bytes::from(vec![b'x'; length]);
    for (key, length) in [
        ("short", 8_000),
        ("long", 10 * MEGABYTE),
        ("longest", 64 * MEGABYTE),
    ] {
        let args = ["SET", key]
            .map(Bytes::from)
            .into_iter()
            .chain([value(length)]);
        let (_, cost) = keyspace.run(&args.collect::<Vec<_>>());
        assert!(
            cost.gets <= u64::from(length > 64 << 10),
            "a SET of a short value is blind"
        );
        assert!(keyspace.written_bytes < length + length / 50);
        // This cuts a short string into chunks.
        keyspace.cost(&format!("SETBIT {key} 0 1"));
        for (line, records_max) in [
            (format!("SETRANGE {key} {} changed", length / 2), 1),
            (format!("SETBIT {key} {} 1", length * 4), 1),
            (format!("BITFIELD {key} INCRBY i64 {} 1", length * 3), 1),
            (format!("APPEND {key} more"), 2),
            (format!("GETRANGE {key} 5000 5010"), 0),
            (format!("GETBIT {key} {}", length * 2), 0),
            (format!("BITCOUNT {key} 4000 5000"), 0),
            (format!("BITFIELD {key} GET i64 {}", length * 2), 0),
            (format!("STRLEN {key}"), 0),
            (format!("EXPIRE {key} 100"), 1),
            (format!("DEL {key}"), 1),
        ] {
            let cost = keyspace.cost(&line);
            println!("{line}: {cost:?}, {} bytes", keyspace.written_bytes);
            assert!(cost.gets + cost.scanned <= 3, "{line}: {cost:?}");
            assert!(cost.written <= records_max, "{line}: {cost:?}");
            // A string of 10 kB that is one record costs as much.
            assert!(
                keyspace.written_bytes <= 10_200,
                "{line}: {}",
                keyspace.written_bytes
            );
        }
    }
    keyspace.cost("SETBIT short 7 1");
    assert!(keyspace.written_bytes < 1_100, "a bitmap has small chunks");
    for line in [
        "SETBIT sparse 4294967295 1",
        "SETRANGE sparse 100000000 x",
        "COPY sparse copy",
    ] {
        let cost = keyspace.cost(line);
        assert!(
            cost.written <= 3 && keyspace.written_bytes < 20_000,
            "{line}: {cost:?}"
        );
    }
}
