//! Draws inputs from `grammar.txt`. That needs no instrumented build, and reaches deeper than changes of single bytes.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Below this depth, each rule takes its first alternative, which must not recurse.
const DEPTH_MAX: usize = 12;
/// The most memory that the process may ever have had.
const RESIDENT_KIB_MAX: u64 = 512 << 10;

/// The alternatives of each rule.
struct Grammar(BTreeMap<&'static str, Vec<&'static str>>);

impl Grammar {
    fn read() -> Grammar {
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        let lines = include_str!("grammar.txt").lines();
        for line in lines.filter(|it| !it.is_empty() && !it.starts_with('#')) {
            let (name, rest) = line.split_once(' ').unwrap();
            rules.entry(name).or_default().extend(rest.split(" ¦ "));
        }
        Grammar(rules)
    }

    fn expand(&self, name: &str, depth: usize, draw: &mut SmallRng, text: &mut String) {
        let alternatives = &self.0[name];
        let chosen = alternatives.choose(draw).filter(|_| depth < DEPTH_MAX);
        let mut rest: &str = chosen.copied().unwrap_or(alternatives[0]);
        if name.starts_with('+') {
            text.push(' ');
        }
        while let Some((literal, tail)) = rest.split_once('«') {
            text.push_str(literal);
            let inner;
            (inner, rest) = tail.split_once('»').unwrap();
            let times: u32 = match inner.as_bytes().last() {
                Some(b'?') => draw.random_range(0..=1),
                Some(b'*') => draw.random_range(0..=3),
                _ => 1,
            };
            for _ in 0..times {
                self.expand(inner.trim_end_matches(['?', '*']), depth + 1, draw, text);
            }
        }
        text.push_str(rest);
    }

    /// Some inputs are damaged: a byte is changed, or a piece is dropped or repeated.
    fn input(&self, name: &str, seed: u64) -> Vec<u8> {
        let (mut draw, mut text) = (SmallRng::seed_from_u64(seed), String::new());
        self.expand(name, 0, &mut draw, &mut text);
        let text = text.replace(' ', "\t").replace('·', " ");
        let mut input = text.replace('¶', "\n").into_bytes();
        while !input.is_empty() && draw.random_bool(0.4) {
            let start = draw.random_range(0..input.len());
            let end = input.len().min(start + draw.random_range(1..12_usize));
            let piece: Vec<u8> = match draw.random_range(0..4_u32) {
                0 => [&[draw.random::<u8>()][..], &input[start + 1..end]].concat(),
                1 => Vec::new(),
                2 => input[start..end].repeat(2),
                _ => input[start..end].repeat(draw.random_range(3..300)),
            };
            input.splice(start..end, piece);
        }
        input
    }

    /// Returns whether the input was well-formed. A failure shows it as a line for the corpus.
    fn check(&self, name: &str, check: fn(&[u8]) -> bool, seed: u64) -> bool {
        const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b'%');
        let input = self.input(name, seed);
        let outcome = std::panic::catch_unwind(|| {
            let (is_well_formed, kib) = (check(&input), resident_kib_peak());
            assert!(kib <= RESIDENT_KIB_MAX, "the process has had {kib} KiB");
            is_well_formed
        });
        let line = percent_encoding::percent_encode(&input, ESCAPED);
        outcome.unwrap_or_else(|_| panic!("seed {seed}, for corpus/{name}.txt:\n{line}"))
    }

    /// Checks an input of each target for each seed.
    fn check_all(&self, seeds: impl Iterator<Item = u64>) {
        let (mut count, mut searches, mut paths) = (0, 0, 0);
        for seed in seeds {
            count += 1;
            searches += u64::from(self.check("search", crate::search::check, seed));
            paths += u64::from(self.check("jsonpath", crate::jsonpath::check, seed));
        }
        println!("{count} seeds; well-formed: {searches} of search, {paths} of jsonpath");
        assert!(searches.min(paths) > count / 10);
    }
}

fn resident_kib_peak() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
    words.nth(1).unwrap().parse().unwrap()
}

#[test]
fn some_inputs_are_drawn() {
    Grammar::read().check_all(0..100);
}

#[test]
#[ignore = "long tier"]
fn inputs_are_drawn_for_a_while() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |it| it.parse().expect("a number"))
    };
    let until = Instant::now() + Duration::from_secs(number("RANGEKV_FUZZ_SECONDS", 60));
    let seeds = number("RANGEKV_FIRST_SEED", 1)..;
    Grammar::read().check_all(seeds.take_while(|_| Instant::now() < until));
}
