//! Random commands are answered by many ranges as by one.

use super::compare::{same_reply, show};
use super::grammar::{self, Rng};
use super::{Faults, World, rest, streams, world};
use bytes::Bytes;

const STEPS: usize = 60;
const SEQUENCES: u64 = 400;

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

fn steps(seed: u64) -> Vec<Vec<Bytes>> {
    let mut rng = Rng::new(seed ^ 0x70_6e7e);
    let mut steps = Vec::new();
    let about_streams = seed.is_multiple_of(5);
    let command = |rng: &mut Rng, step: usize| {
        if about_streams {
            streams::command(rng, step)
        } else {
            grammar::command(rng, seed)
        }
    };
    while steps.len() < STEPS {
        if rng.one_in(2) {
            steps.push(command(&mut rng, steps.len()));
            continue;
        }
        steps.push(words("MULTI"));
        for _ in 0..rng.below(8) {
            steps.push(command(&mut rng, steps.len()));
        }
        steps.push(words("EXEC"));
    }
    steps
}

/// Random choices differ, because evaluations are counted differently.
fn is_random(command: &[Bytes]) -> bool {
    let name = command[0].to_ascii_lowercase();
    name.ends_with(b"randmember") || name.ends_with(b"randfield") || name == b"spop"
}

fn run(world: &mut World, command: &[Bytes]) -> Bytes {
    let mut args = command.to_vec();
    world.session.execute(&mut args, world.now, &*world.fake);
    world.settle();
    world.session.replies().split().freeze()
}

/// The first difference, if there is any.
fn compare(seed: u64, steps: &[Vec<Bytes>]) -> Option<String> {
    let mut one = World::new(seed, 3, Faults::default());
    let mut many = world(seed, Faults::default());
    for world in [&mut one, &mut many] {
        world.fake.set_clock(|_| 1_700_000_000_000);
        let protocol = if seed.is_multiple_of(2) {
            "HELLO 2"
        } else {
            "HELLO 3"
        };
        run(world, &words(protocol));
    }
    let mut queued: Vec<Vec<Bytes>> = Vec::new();
    for (at, command) in steps
        .iter()
        .filter(|command| !is_random(command))
        .enumerate()
    {
        let (expected, found) = (run(&mut one, command), run(&mut many, command));
        let elements = |reply| rangekv_router_redis::reply::array(reply);
        let same = if command[0][..] == *b"EXEC" {
            match (elements(&expected), elements(&found)) {
                (Some(expected), Some(found)) => {
                    let pairs = queued.iter().zip(expected.iter().zip(&found));
                    expected.len() == found.len()
                        && pairs.into_iter().all(|(c, (a, b))| same_reply(c, b, a))
                }
                _ => expected == found,
            }
        } else {
            same_reply(command, &found, &expected)
        };
        if !same {
            return Some(format!(
                "step {at}: {}\n  one range   {expected:?}\n  many ranges {found:?}",
                show(command)
            ));
        }
        match &expected[..] {
            b"+QUEUED\r\n" => queued.push(command.clone()),
            _ => queued.clear(),
        }
    }
    rest(&mut many);
    None
}

/// The grammar has only commands that the reference server knows.
#[test]
fn many_ranges_answer_json_commands_as_one() {
    let steps = [
        "JSON.MSET a $ {} b $ [1] c $ 2 a $.x 3",
        "JSON.MGET a b none c $",
        "JSON.MSET a $ 0 b $ 0 none $.x 0",
        "JSON.MSET a $ 0 b $",
        "MULTI",
        "JSON.MSET a $.y 4 b $[0] 5",
        "JSON.MSET c $ 6 b $ malformed",
        "JSON.MGET c b a .",
        "EXEC",
        "RENAME a d",
        "JSON.MGET a b c d $..*",
    ];
    for seed in 0..2 {
        assert_eq!(compare(seed, &steps.map(words)), None);
    }
}

/// Commands of a transaction overtake each other where their keys allow it.
#[test]
fn long_transactions_on_few_keys_answer_as_in_one_range() {
    let lines = [
        "RPUSH lX N N0 N1",
        "LMOVE lX lZ LEFT RIGHT",
        "LMOVE lX lZ RIGHT RIGHT",
        "RPOPLPUSH lX lZ",
        "LMPOP 2 lX lZ LEFT",
        "COPY lX lZ REPLACE",
        "RENAME lX lZ",
        "LRANGE lX 0 -1",
        "SORT lX BY nosort GET w* GET #",
        "MSETNX wN 1 wX 2",
        "SADD sX X Z",
        "SMOVE sX sZ X",
        "SDIFFSTORE sX sX sZ",
        "SCARD sX",
        "DEL lX sZ",
        "DBSIZE",
        // Only odd seeds mix the types.
        "SMOVE sX lZ X",
        "LMOVE lX sZ LEFT LEFT",
    ];
    for seed in rangekv_testing::seeds(100) {
        let mut rng = super::common::Rng::new(seed);
        let mut steps = vec![words("MULTI")];
        for n in 0..80 {
            let line = lines[rng.below(lines.len() as u64 - 2 + seed % 2 * 2) as usize];
            let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
            let rest = rest
                .replace('X', &rng.below(4).to_string())
                .replace('Z', &rng.below(4).to_string())
                .replace('N', &n.to_string());
            steps.push(words(format!("{name} {rest}").trim_end()));
        }
        steps.push(words("EXEC"));
        steps.extend((0..4).map(|n| words(&format!("LRANGE l{n} 0 -1"))));
        assert_eq!(compare(seed, &steps), None, "RANGEKV_SEED={seed}");
    }
}

#[test]
fn a_document_of_several_mib_is_written_and_read() {
    let text = format!("\"{}\"", "x".repeat(5 << 20));
    let mut world = world(0, Faults::default());
    assert_eq!(world.ask(&format!("JSON.MSET a $ {text} b $ 1")), "+OK\r\n");
    assert!(world.ask("JSON.GET a") == format!("${}\r\n{text}\r\n", text.len()));
}

#[test]
fn many_ranges_answer_as_one() {
    for seed in rangekv_testing::seeds(SEQUENCES) {
        let mut steps = steps(seed);
        if compare(seed, &steps).is_none() {
            continue;
        }
        // Removes smaller and smaller pieces as long as the rest still fails.
        let mut size = steps.len() / 2;
        while size > 0 {
            let mut at = 0;
            while at < steps.len() {
                let mut fewer = steps.clone();
                fewer.drain(at..(at + size).min(steps.len()));
                if compare(seed, &fewer).is_some() {
                    steps = fewer
                } else {
                    at += size
                }
            }
            size /= 2;
        }
        let lines: Vec<String> = steps.iter().map(|command| show(command)).collect();
        let why = compare(seed, &steps).expect("it failed before");
        panic!("RANGEKV_SEED={seed}\n{}\n{why}", lines.join("\n"));
    }
}
