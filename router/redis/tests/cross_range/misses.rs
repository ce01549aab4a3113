//! A command across ranges emits `keymiss` for the same keys as in one range.

use super::{Faults, world};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::events::EventClasses;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::spec;
use rangekv_router_redis::cross_range::TxnEvalInputs;
use rangekv_router_redis::cross_range::execution::{CommandExecution, ExecutionStep};
use std::collections::BTreeMap;

/// Records, and the notes of the evaluations over them.
#[derive(Clone, Default)]
struct Keyspace {
    records: BTreeMap<Bytes, Bytes>,
    notes: Vec<Vec<u8>>,
}

impl Keyspace {
    fn evaluate(&mut self, command: &Bytes) -> Bytes {
        let context = EvalContext {
            now_ms: 1,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: self.records.len() as u64,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let misses = EventClasses::parse(b"Km").unwrap().subscriptions();
        let mut txn = Txn::new(&self.records).with_subscriptions(misses);
        let reply = RedisModel.evaluate(&context, command, &mut txn);
        // Each event begins with its class, the length of its name, and its name.
        let notes = txn.take_notes();
        let starts = (0..notes.len()).filter(|at| notes[*at..].starts_with(b"\x07keymiss"));
        for at in starts {
            self.notes
                .push(notes[at + 9..][..usize::from(notes[at + 8])].to_vec());
        }
        for (key, value) in txn.into_writes() {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
        self.notes.sort();
        reply
    }
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

#[test]
fn missing_keys_are_reported_as_in_one_range() {
    let mut world = world(1, Faults::default());
    world.send("DBSIZE");
    world.settle();
    let routes = world.frontend.cache.snapshot().cache;
    let mut filled = Keyspace::default();
    for line in [
        "SET s v",
        "SADD set m",
        "RPUSH list e",
        "ZADD z 1 m",
        "PFADD h e",
    ] {
        filled.evaluate(&encode_command(
            RespVersion::Resp2,
            Database::new(0),
            &words(line),
        ));
    }
    let origin = TxnEvalInputs {
        unix_us: 0,
        seed: 0,
        author: 0,
        is_monitored: false,
        reports_misses: true,
    };
    // Each line with the number of its events. `a` to `e` are missing.
    let mut divided = 0;
    for (line, events) in [
        ("COPY a b", 1),
        ("COPY s b", 0),
        ("RENAMENX s b", 0),
        ("MSETNX a 1 b 2 c 3", 0),
        ("LMOVE list b LEFT LEFT", 0),
        ("LMOVE a b LEFT LEFT", 0),
        ("SMOVE set b m", 0),
        ("LMPOP 3 a b list LEFT", 0),
        ("BZPOPMIN a b z 0", 0),
        ("SUNIONSTORE d a", 1),
        ("SUNIONSTORE d a b set", 2),
        ("SUNIONSTORE d d b set", 2),
        ("SUNION a b set", 2),
        ("BITOP OR d a s b", 2),
        ("ZRANGESTORE d a 0 -1", 1),
        ("PFCOUNT a b h", 2),
        ("PFMERGE d a h", 2),
        ("SORT a STORE d", 1),
        ("MGET a s b", 2),
        ("LCS a b", 2),
        ("XINFO STREAM a", 1),
        ("OBJECT ENCODING a", 0),
    ] {
        let (args, mut whole, mut across) = (words(line), filled.clone(), filled.clone());
        let expected = whole.evaluate(&encode_command(RespVersion::Resp2, Database::new(0), &args));
        let spec = spec::lookup(&args[0]).unwrap();
        let mut execution = CommandExecution::new(
            RespVersion::Resp2,
            Database::new(0),
            spec,
            args,
            false,
            origin,
        );
        let (mut replies, mut count) = (Vec::new(), 0);
        let reply = loop {
            match execution.next(replies, &routes) {
                ExecutionStep::More(sub_requests) | ExecutionStep::Last(sub_requests) => {
                    count += sub_requests.len();
                    replies = sub_requests
                        .iter()
                        .map(|it| across.evaluate(&it.command))
                        .collect();
                }
                ExecutionStep::Reply(reply) => break reply,
                round => panic!("{line}: {round:?}"),
            }
        };
        divided += usize::from(count > 1);
        assert_eq!(reply, expected, "{line}");
        assert_eq!(whole.notes.len(), events, "{line}");
        assert_eq!(across.notes, whole.notes, "{line}");
    }
    assert!(divided >= 15, "only {divided} commands have crossed ranges");
}

#[test]
fn a_get_reports_its_key_as_the_frontend_sends_it() {
    let mut writer = rangekv_model_redis::get_fast_path::GetRequestWriter::default();
    let mut keyspace = Keyspace::default();
    keyspace.evaluate(
        &writer
            .request(RespVersion::Resp2, Database::new(0), b"k", [0xff; 4])
            .unwrap(),
    );
    assert_eq!(keyspace.notes.len(), 1);
}
