//! Commands that the session answers itself: about the connection, its node, or the cluster.

mod client_filter;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod debug;
pub(crate) mod functions;
pub(crate) mod info;
pub(crate) mod kill;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod migrate;
pub(crate) mod monitor;
pub(crate) mod pause;
pub(crate) mod pubsub;
pub(crate) mod scripting;
pub(crate) mod sentinel;
pub(crate) mod server_management;
pub(crate) mod slots;
pub(crate) mod slowlog;
pub(crate) mod tracking;
pub(crate) mod transaction;

use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::number;
use rangekv_model_redis::reply::{self, ReplyWriter};

/// The reply to `command HELP`. As in Redis, a heading and the lines about `HELP` itself stand around `lines`.
pub(crate) fn help(protocol: RespVersion, command: &str, lines: &[&str]) -> Bytes {
    let heading = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let footer = ["HELP", "    Prints this help."];
    let all = [&[heading.as_str()], lines, &footer];
    reply::lines(protocol, &all.concat())
}

/// The array of these replies.
pub(crate) fn array_of(protocol: RespVersion, replies: &[Bytes]) -> Bytes {
    let bytes: usize = replies.iter().map(Bytes::len).sum();
    let mut all = ReplyWriter::with_capacity(protocol, 16 + bytes);
    all.array(replies.len());
    replies.iter().for_each(|reply| _ = all.raw(reply));
    all.finish()
}

/// A number among a command's arguments, as Redis reads it. The error is the reply.
pub(crate) fn integer(arg: &[u8]) -> Result<i64, Bytes> {
    number::parse_int(arg).ok_or_else(|| CommandError::NotInteger.to_reply())
}

pub(crate) fn arity(name: &str) -> Bytes {
    CommandError::Arity(name.to_owned()).to_reply()
}

pub(crate) fn unknown_subcommand(command: &'static str, typed: &[u8]) -> Bytes {
    CommandError::unknown_subcommand(command, typed).to_reply()
}
