//! Gives any bytes to the parsers of what untrusted clients send, and of RDB files. `run.py` does so under `cargo fuzz`, and
//! `./x test -p fuzz` replays the inputs in `corpus/`.
//!
//! Each `check` panics if it finds a fault, and returns whether the input was well-formed.

#![allow(clippy::disallowed_methods, reason = "includes files of the shell")]
#![allow(dead_code, reason = "included files are used in part")]

pub mod frames;
pub mod grpc;
pub mod http;
pub mod json;
pub mod jsonpath;
pub mod lua;
pub mod rdb;
pub mod resp;
pub mod search;

#[cfg(test)]
mod grammar;

// These crates need RocksDB, which `cargo fuzz` would compile. So their parsers are included.
#[path = "../../frontend/src"]
mod frontend {
    pub mod dynamo {
        pub mod body;
        pub mod signature;
    }
    pub mod http {
        pub mod answer;
        pub mod body;
        pub mod query;
    }
    pub mod kv {
        pub mod request;
    }
}
#[path = "../../runtime/src/cors.rs"]
mod cors;

// Clusters in memory.
#[path = "../../router/dynamo/tests/cluster.rs"]
mod cluster;
#[path = "../../router/redis/tests/common/mod.rs"]
mod common;
#[path = "../../router/dynamo/tests/leaders.rs"]
mod leaders;
#[path = "../../router/search/tests/cluster.rs"]
mod search_cluster;

#[test]
fn the_corpora_are_replayed() {
    fn replay(name: &str, check: fn(&[u8]) -> bool) {
        let path = format!(
            "{}/tests/fuzz/corpus/{name}.txt",
            env!("CARGO_MANIFEST_DIR")
        );
        let mut outcomes = std::collections::BTreeSet::new();
        for (number, line) in (1..).zip(std::fs::read_to_string(&path).unwrap().lines()) {
            let input: Vec<u8> = percent_encoding::percent_decode_str(line).collect();
            let outcome = std::panic::catch_unwind(|| check(&input));
            outcomes.insert(outcome.unwrap_or_else(|_| panic!("{path}:{number}")));
        }
        assert_eq!(
            outcomes.len(),
            2,
            "{path} needs well-formed inputs and others"
        );
    }
    replay("frames", frames::check);
    replay("grpc", grpc::check);
    replay("http", http::check);
    replay("json", json::check);
    replay("jsonpath", jsonpath::check);
    replay("lua", lua::check);
    replay("rdb", rdb::check);
    replay("resp", resp::check);
    replay("search", search::check);
}
