//! `DEBUG`, as far as tests of client libraries use it. `DEBUG OBJECT` is answered by the key's range.
//!
//! `DEBUG SLEEP` lets the client wait for its reply. In Redis all clients wait: see `CLIENT PAUSE` for that.

use super::cluster::{LocalNodeTask, NodeCommandAction};
use super::help;
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply::{self, ReplyWriter};

/// The longest sleep, in milliseconds.
const SLEEP_MS_MAX: f64 = 3_600_000.0;

const HELP: &[&str] = &[
    "ERROR <string>",
    "    Answers an error with this text.",
    "OBJECT <key>",
    "    Describes how the value of a key is stored.",
    "PROTOCOL <type>",
    "    Answers a value of a type: string, integer, double, bignum, null, array, set, map,",
    "    verbatim, true, false.",
    "SET-ACTIVE-EXPIRE <0|1>",
    "    Changes nothing: no client ever sees an expired key.",
    "SLEEP <seconds>",
    "    Answers after so many seconds. Decimals are allowed.",
];

/// How a `DEBUG` command is answered. `Err` is its reply.
pub(crate) fn start(args: &[Bytes], protocol: RespVersion) -> Result<NodeCommandAction, Bytes> {
    let wrong = || CommandError::subcommand_syntax("DEBUG", &args[1]).to_reply();
    let reply = match (&args[1].to_ascii_lowercase()[..], &args[2..]) {
        (b"sleep", [seconds]) => {
            // As in Redis, what is no number is no time.
            let seconds = std::str::from_utf8(seconds).ok();
            let seconds: f64 = seconds.and_then(|s| s.parse().ok()).unwrap_or(0.0);
            let ms = (seconds * 1000.0).clamp(0.0, SLEEP_MS_MAX) as u64;
            if ms > 0 {
                return Ok(NodeCommandAction::Request(LocalNodeTask::Sleep(ms)));
            }
            reply::ok()
        }
        (b"error", [text]) => reply::error(&String::from_utf8_lossy(text)),
        (b"protocol", [kind]) => sample(kind, protocol)?,
        (b"set-active-expire", [_]) => reply::ok(),
        (b"help", []) => help(protocol, "DEBUG", HELP),
        _ => return Err(wrong()),
    };
    Ok(NodeCommandAction::Reply(reply))
}

/// A value of each type, the same as Redis answers.
#[allow(clippy::approx_constant, reason = "Redis answers 3.141")]
fn sample(kind: &[u8], protocol: RespVersion) -> Result<Bytes, Bytes> {
    let mut reply = ReplyWriter::new(protocol);
    match &kind.to_ascii_lowercase()[..] {
        b"string" => reply.bulk(b"Hello World"),
        b"integer" => reply.int(12345),
        b"double" => reply.double(3.141),
        b"null" => reply.nil(),
        b"array" => reply.array(3).int(0).int(1).int(2),
        b"set" => reply.set(3).int(0).int(1).int(2),
        b"map" => {
            reply.map(3);
            for n in 0..3 {
                reply.int(n).boolean(n == 1);
            }
            &mut reply
        }
        b"bignum" => reply.big_number("1234567999999999999999999999999999999"),
        b"verbatim" => reply.verbatim(b"txt", b"This is a verbatim\nstring"),
        b"true" => reply.boolean(true),
        b"false" => reply.boolean(false),
        _ => {
            return Err(reply::error(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|bignum|null|array|set|map|verbatim|true|false",
            ));
        }
    };
    Ok(reply.finish())
}
