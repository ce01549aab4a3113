//! Random queries beside random writes, expiry times, splits and merges. A scan of a plain map says what they must find.

use crate::cluster::Cluster;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;

/// They are their own stems, and share beginnings.
const WORDS: [&str; 7] = ["red", "redx", "redxy", "redxyz", "sky", "ink", "inkpot"];

/// Fields with their values and expiry times, and the key's expiry time.
#[derive(Default)]
struct Hash(BTreeMap<&'static str, (String, u64)>, Option<u64>);

type Test = Box<dyn Fn(&Hash) -> bool>;

impl Hash {
    fn words(&self, field: &str) -> Vec<&str> {
        self.0
            .get(field)
            .map_or(Vec::new(), |it| it.0.split([' ', ',']).collect())
    }

    fn number(&self) -> Option<i32> {
        self.0.get("n").map(|it| it.0.parse().unwrap())
    }
}

fn query(random: &mut SmallRng, depth: u32) -> (String, Test) {
    let [a, b] = [(); 2].map(|()| *WORDS.choose(random).unwrap());
    let (least, most) = (random.random_range(-6..6), random.random_range(-6..9));
    let mut inner = || query(random, depth - 1);
    match (least + most + 12) as u32 % if depth == 0 { 7 } else { 11 } {
        0 => (
            format!("@tags:{{{a}|{b}}}"),
            Box::new(move |it| it.words("tags").iter().any(|tag| [a, b].contains(tag))),
        ),
        1 => (
            format!("@tags:{{{a}*}}"),
            Box::new(move |it| it.words("tags").iter().any(|tag| tag.starts_with(a))),
        ),
        2 => (
            format!("@n:[({least} {most}]"),
            Box::new(move |it| it.number().is_some_and(|n| least < n && n <= most)),
        ),
        3 => (a.into(), Box::new(move |it| it.words("text").contains(&a))),
        4 => (
            format!("@text:{a}*"),
            Box::new(move |it| it.words("text").iter().any(|word| word.starts_with(a))),
        ),
        5 => (
            format!("*{}", &a[1..]),
            Box::new(move |it| it.words("text").iter().any(|word| word.ends_with(&a[1..]))),
        ),
        6 => (
            format!("\"{a} {b}\""),
            Box::new(move |it| it.words("text").windows(2).any(|pair| pair == [a, b])),
        ),
        7 => {
            let (text, test) = inner();
            (format!("-({text})"), Box::new(move |it| !test(it)))
        }
        kind => {
            let ((left, is_left), (right, is_right)) = (inner(), inner());
            match kind {
                8 => (
                    format!("({left} | {right})"),
                    Box::new(move |it| is_left(it) || is_right(it)),
                ),
                9 => (format!("({left} ~{right})"), is_left),
                _ => (
                    format!("({left} {right})"),
                    Box::new(move |it| is_left(it) && is_right(it)),
                ),
            }
        }
    }
}

/// Changes the map, and returns the command that does the same.
fn write(random: &mut SmallRng, hashes: &mut BTreeMap<String, Hash>, now_ms: u64) -> String {
    let (key, field) = (
        format!("d:{}", random.random_range(0..150)),
        *["tags", "text", "n"].choose(random).unwrap(),
    );
    let (hash, at_ms) = (
        hashes.entry(key.clone()).or_default(),
        now_ms + random.random_range(1..200),
    );
    match random.random_range(0..20) {
        0 => {
            hash.0.clear();
            format!("DEL {key}")
        }
        1 => {
            hash.1 = Some(at_ms);
            format!("PEXPIREAT {key} {at_ms}")
        }
        2 => {
            hash.0.entry(field).and_modify(|it| it.1 = at_ms);
            format!("HPEXPIREAT {key} {at_ms} FIELDS 1 {field}")
        }
        3 => {
            hash.0.remove(field);
            format!("HDEL {key} {field}")
        }
        _ => {
            let words = Vec::from_iter(
                (0..random.random_range(1..4)).map(|_| *WORDS.choose(random).unwrap()),
            );
            let value = if field == "n" {
                random.random_range(-5..8).to_string()
            } else {
                words.join(if field == "tags" { "," } else { " " })
            };
            hash.0.insert(field, (value.clone(), u64::MAX));
            format!("HSET {key} {field} `{value}`")
        }
    }
}

#[test]
fn queries_find_what_a_scan_of_all_keys_finds() {
    let mut found = 0;
    // With enough memory, with too little for some shards, and without any.
    for (seed, memory_bytes) in (0..12).zip(
        [usize::MAX / 2, usize::MAX / 2, 30_000, 0]
            .into_iter()
            .cycle(),
    ) {
        let (cluster, mut random, mut hashes) = (
            Cluster::new(memory_bytes),
            SmallRng::seed_from_u64(seed),
            BTreeMap::<String, Hash>::new(),
        );
        assert_eq!(
            cluster.run("FT.CREATE i PREFIX 1 d: SCHEMA tags TAG text TEXT n NUMERIC"),
            "OK"
        );
        for now_ms in 1_000_000..1_002_000 {
            cluster.store.0.lock().now_ms = now_ms;
            hashes.retain(|_, hash| {
                hash.0.retain(|_, (_, at_ms)| *at_ms > now_ms);
                !hash.0.is_empty() && hash.1.is_none_or(|at_ms| at_ms > now_ms)
            });
            match random.random_range(0..200) {
                0 => {
                    cluster.store.0.lock().cuts = (0..random.random_range(0..4))
                        .map(|_| random.random_range(1..16_384))
                        .collect()
                }
                1..10 => cluster.model.indexes.tick(),
                10..50 => {
                    let ((text, test), (offset, count)) = (
                        query(&mut random, 3),
                        (random.random_range(0..4), random.random_range(0..30)),
                    );
                    let mut keys = Vec::from_iter(hashes.iter().filter(|(_, hash)| test(hash)));
                    keys.sort_by_key(|(key, hash)| (std::cmp::Reverse(hash.number()), *key));
                    let shown = String::from_iter(
                        keys.iter()
                            .skip(offset)
                            .take(count)
                            .map(|it| format!(" {}", it.0)),
                    );
                    let line = format!("FT.SEARCH i `{text}` NOCONTENT SORTBY n DESC LIMIT {offset} {count} DIALECT 2");
                    assert_eq!(
                        cluster.run(&line),
                        format!("[{}{shown}]", keys.len()),
                        "seed {seed} at {now_ms}: {line}"
                    );
                    found += keys.len();
                }
                _ => assert!(!cluster
                    .run(&write(&mut random, &mut hashes, now_ms))
                    .starts_with('-')),
            }
        }
        assert!(cluster.model.indexes.memory_bytes() <= memory_bytes);
    }
    assert!(found > 50_000, "{found}");
}

#[test]
fn scores_do_not_depend_on_the_ranges() {
    let replies = [vec![], vec![9_000], vec![10, 4_000, 8_000, 12_000]].map(|cuts| {
        let (cluster, mut random) = (Cluster::new(usize::MAX / 2), SmallRng::seed_from_u64(1));
        cluster.store.0.lock().cuts = cuts.into_iter().collect();
        cluster.run("FT.CREATE i SCHEMA text TEXT");
        (0..500)
            .for_each(|_| drop(cluster.run(&write(&mut random, &mut BTreeMap::new(), 2_000_000))));
        cluster.run("FT.SEARCH i `red | ink*` WITHSCORES NOCONTENT LIMIT 0 20")
    });
    assert!(
        replies[0].len() > 300 && replies.iter().all(|it| *it == replies[0]),
        "{replies:#?}"
    );
}
