//! Scripts. None may crash the process, or run on when its steps are used up.

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model::memory::briefly;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::{RedisModel, script};
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;

/// Values that bring functions to their limits, so that a short input can use them.
const VALUES: &str = "local a, p, big, t = ('a'):rep(3e3), ('a?'):rep(3e3), 2^31, {1, 2, 3, [4] = 4, [8] = 8, [16] = 1} ";

/// The input is the text of a script. It is well-formed if the script ends without an error.
pub fn check(input: &[u8]) -> bool {
    script::limit_memory(64 << 20);
    let text = [VALUES.as_bytes(), input].concat();
    let args = [b"EVAL", &text[..], b"1", b"k", b"v"].map(Bytes::copy_from_slice);
    let command = encode_command(RespVersion::Resp2, Database::new(0), &args);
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
    let records = BTreeMap::<Bytes, Bytes>::new();
    let mut txn = Txn::new(&records).with_steps(20_000);
    let reply = briefly(|| RedisModel.evaluate(&context, &command, &mut txn));
    reply.is_some_and(|reply| reply.first() != Some(&b'-'))
}
