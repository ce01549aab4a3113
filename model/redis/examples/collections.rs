//! Measures the cost of commands on collections of different sizes that are packed into one
//! record. Costs are nanoseconds of CPU over a map in memory.
//! An engine adds a read for each record read; the log and the replicas add the bytes written.
//!
//! `cargo run --release --locked -p rangekv-model-redis --example collections`

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;

const ROUNDS: u32 = 10_000;
/// All fit into one record.
const SIZES: [usize; 4] = [1, 10, 50, 200];

struct Keyspace {
    records: BTreeMap<Bytes, Bytes>,
    seed: u64,
}

impl Keyspace {
    /// Evaluates a command and applies its writes; returns their number of bytes.
    fn run(&mut self, command: &Bytes) -> usize {
        self.seed += 1;
        let context = EvalContext {
            now_ms: 1_000_000,
            uncertainty_ms: 0,
            latest_ms: 1_000_000,
            seed: self.seed,
            start: &[],
            end: &[],
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&self.records);
        let reply = RedisModel.evaluate(&context, command, &mut txn);
        assert_ne!(reply[0], b'-', "{reply:?}");
        let written = txn.size().1;
        for (key, record) in txn.into_writes() {
            match record {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
        written
    }
}

fn encode(line: &str) -> Bytes {
    let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
    encode_command(RespVersion::Resp2, Database::new(0), &args)
}

/// The CPU time of this thread, whatever else the machine does.
fn cpu_ns() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("a Linux machine");
    let first = text.split(' ').next().expect("three numbers");
    first.parse().expect("a number")
}

/// Nanoseconds and bytes written, per command.
fn measure(fill: &str, commands: &[Bytes], size: usize) -> (u64, usize) {
    let (records, seed) = (BTreeMap::new(), 0);
    let mut keyspace = Keyspace { records, seed };
    for n in 0..size {
        let line = fill.replace('#', &format!("{n:03}"));
        keyspace.run(&encode(&line));
    }
    let started = cpu_ns();
    let mut written = 0;
    for round in 0..ROUNDS {
        written += keyspace.run(&commands[round as usize % commands.len()]);
    }
    let each = (cpu_ns() - started) / u64::from(ROUNDS);
    (each, written / ROUNDS as usize)
}

fn main() {
    println!("| command | elements | time, bytes written |");
    println!("|---|---|---|");
    for (fill, line) in [
        ("HSET k field:# value-#", "HGET k field:#"),
        ("HSET k field:# value-#", "HSET k field:# other-#"),
        ("SADD k member:#", "SISMEMBER k member:#"),
        ("SADD k member:#", "SREM k member:#|SADD k member:#"),
        ("ZADD k # member:#", "ZSCORE k member:#"),
        ("ZADD k # member:#", "ZINCRBY k 10 member:#"),
        ("HSET k field:# value-#", "HGETALL k"),
    ] {
        for size in SIZES {
            let commands: Vec<Bytes> = (0..size)
                .map(|n| n * 7 % size)
                .flat_map(|n| {
                    let line = line.replace('#', &format!("{n:03}"));
                    let lines: Vec<Bytes> = line.split('|').map(encode).collect();
                    lines
                })
                .collect();
            let (ns, written) = measure(fill, &commands, size);
            println!("| {line} | {size} | {ns} ns, {written} B |");
        }
    }
}
