//! Measures commands on large strings: the median time of an evaluation, and
//! the bytes that it adds to the log. It runs over a map in memory, without sockets, threads, Raft and disk.
//!
//! ```text
//! cargo run --release -p rangekv-model-redis --example long_strings
//! ```

#![allow(clippy::disallowed_methods, reason = "measures time")]

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of evaluations in a row of the output.
const TIMES: u64 = 200;

#[derive(Default)]
struct Keyspace {
    records: BTreeMap<Bytes, Bytes>,
    evaluations: u64,
}

impl Keyspace {
    /// Runs a command. Returns the time of its evaluation, and the bytes of keys and values that it wrote.
    fn run(&mut self, args: &[Bytes]) -> (Duration, usize) {
        self.evaluations += 1;
        let context = EvalContext {
            now_ms: 1_700_000_000_000,
            uncertainty_ms: 0,
            latest_ms: 1_700_000_000_000,
            seed: self.evaluations,
            start: b"",
            end: b"",
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let command = encode_command(RespVersion::Resp2, Database::new(0), args);
        let begun = Instant::now();
        let mut txn = Txn::new(&self.records);
        let reply = RedisModel.evaluate(&context, &command, &mut txn);
        let writes = txn.into_writes();
        let took = begun.elapsed();
        assert_ne!(reply[0], b'-', "{reply:?}");
        let mut bytes = 0;
        for (key, record) in writes {
            bytes += key.len() + record.as_ref().map_or(0, Bytes::len);
            match record {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
        (took, bytes)
    }
}

fn main() {
    println!("bytes | command | µs, bytes written");
    for length in [10_000, 30_000, 100_000, 1_000_000, 10_000_000] {
        let value = Bytes::from(vec![b'x'; length]);
        for name in ["GET", "SET", "SETBIT", "APPEND", "GETRANGE"] {
            let mut keyspace = Keyspace::default();
            let key = Bytes::from_static(b"key:000000000001");
            let set = [Bytes::from_static(b"SET"), key.clone(), value.clone()];
            keyspace.run(&set);
            // The first edit cuts a string in one record into chunks.
            keyspace.run(&["SETBIT", "key:000000000001", "9", "1"].map(Bytes::from));
            let (mut took, mut written) = (Vec::new(), 0);
            for n in 0..TIMES {
                let place = n as usize * 7_919_777 % length;
                let rest: Vec<String> = match name {
                    "SETBIT" => vec![(place * 8).to_string(), "1".to_owned()],
                    "APPEND" => vec!["0123456789".to_owned()],
                    "GETRANGE" => vec![place.to_string(), (place + 10).to_string()],
                    _ => Vec::new(),
                };
                let mut args = vec![Bytes::from(name), key.clone()];
                args.extend(rest.into_iter().map(Bytes::from));
                if name == "SET" {
                    args = set.to_vec();
                }
                let (one, bytes) = keyspace.run(&args);
                took.push(one);
                written += bytes;
            }
            took.sort();
            let micros = took[took.len() / 2].as_secs_f64() * 1e6;
            println!(
                "{length} | {name} | {micros:.1}, {}",
                written / TIMES as usize
            );
        }
    }
}
