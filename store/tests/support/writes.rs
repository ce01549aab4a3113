//! Named writes, and questions about them.
//!
//! ```text
//! name W1 k              fixes the range, leader and term to which W1 will be sent
//! write W1 set k 1       sends it
//! outcome W1 s2          asks a store what became of it
//! ```

use super::{Cluster, number, store};
use bytes::Bytes;
use rangekv_proto::*;
use std::fmt::Write as _;

/// Where a named write is sent.
pub struct Address {
    range: RangeId,
    version: u64,
    term: u64,
    store: StoreId,
}

fn id(name: &str) -> WriteId {
    WriteId {
        boot: 1,
        number: number(name.trim_start_matches('W')),
    }
}

impl Cluster {
    pub(super) fn name_write(&mut self, name: &str, key: &str) {
        let (d, store, term) = self.leader_of(key).expect("a leader");
        let address = Address {
            range: d.id,
            version: d.epoch.version,
            term,
            store,
        };
        self.writes.insert(name.to_owned(), address);
    }

    pub(super) fn write(&mut self, name: &str, command: &[&str], line: &str) {
        let to = &self.writes[name];
        let command = command.join(" ");
        let request = Request {
            range: to.range,
            version: to.version,
            term: to.term,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Write {
                id: id(name),
                evaluator: EvaluatorId::REDIS,
                command: Bytes::copy_from_slice(command.trim_end_matches(" &").as_bytes()),
            },
        };
        self.request(to.store, request, line);
    }

    pub(super) fn ask_outcome(&mut self, name: &str, at: &str, line: &str) {
        let to = &self.writes[name];
        let request = Request {
            range: to.range,
            version: to.version,
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Outcome {
                id: id(name),
                term: to.term,
            },
        };
        self.request(store(at), request, line);
    }
}

/// Shows the answer to `outcome`.
pub fn show(answer: Bytes) -> String {
    let mut out = String::new();
    match WriteOutcome::decode(answer).expect("an outcome") {
        WriteOutcome::Done(Some(reply)) => write!(out, "done: {}", String::from_utf8_lossy(&reply)),
        WriteOutcome::Done(None) => write!(out, "done, reply unknown"),
        WriteOutcome::Absent {
            remembered_ms: u64::MAX,
        } => write!(out, "absent"),
        WriteOutcome::Absent { remembered_ms } => {
            write!(out, "absent, if sent in the last {remembered_ms} ms")
        }
        WriteOutcome::Open => write!(out, "open"),
    }
    .expect("a string takes all");
    out
}
