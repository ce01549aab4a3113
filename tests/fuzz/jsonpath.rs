//! Redis's JSON commands. No path or document may crash the process, or leave a document that can't be read again.

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model::memory::briefly;
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::layout::value::ValueRecord;
use rangekv_model_redis::types::json;
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;

/// Each runs on the document. `P` stands for the path, and `V` for the value.
const COMMANDS: &str = "GET k P,GET k INDENT V P .,MGET k l P,TYPE k P,RESP k P,OBJKEYS k P,ARRINDEX k P V -1,SET k P V,\
    SET k P V NX FPHA FP16,MSET k P V k P V,MERGE k P V,DEL k P,CLEAR k P,TOGGLE k P,NUMINCRBY k P V,NUMPOWBY k P V,\
    STRAPPEND k P V,ARRAPPEND k P V,ARRINSERT k P -1 V,ARRPOP k P V,ARRTRIM k P V -2";

/// The input is a path, a document and a value, with tabs between them. It is well-formed if the first two are.
pub fn check(input: &[u8]) -> bool {
    let mut parts = input.splitn(3, |byte| *byte == b'\t');
    let [path, document, value] = [(); 3].map(|()| parts.next().unwrap_or(b"1"));
    let context = EvalContext {
        now_ms: 1,
        uncertainty_ms: 0,
        latest_ms: 1,
        seed: 1,
        start: &[],
        end: &[],
        cluster: ClusterVersion::CURRENT,
        cache: None,
    };
    let run = |records: &BTreeMap<Bytes, Bytes>, line: &str| {
        let line = format!("JSON.{line}");
        let args = line.split(' ').map(|word| match word {
            "P" => path,
            "D" => document,
            "V" => value,
            word => word.as_bytes(),
        });
        let args = Vec::from_iter(args.map(Bytes::copy_from_slice));
        let command = encode_command(RespVersion::Resp2, Database::new(0), &args);
        let mut txn = Txn::new(records).with_steps(50_000);
        let reply = briefly(|| RedisModel.evaluate(&context, &command, &mut txn))?;
        let writes = txn.into_writes();
        if reply.starts_with(b"-") {
            assert!(writes.is_empty(), "{line}");
            return None;
        }
        let written = writes.into_iter().filter_map(|(key, it)| Some((key, it?)));
        let written = BTreeMap::from_iter(written);
        for record in written.values().map(ValueRecord::parse) {
            let again = json::parse(record.payload()).expect("a stored document is well-formed");
            assert_eq!(again.to_string().as_bytes(), record.payload(), "{line}");
        }
        Some(written)
    };
    let Some(records) = run(&BTreeMap::new(), "SET k $ D") else {
        return false;
    };
    let succeeded = COMMANDS.split(',').filter_map(|line| run(&records, line));
    succeeded.count() > 0
}
