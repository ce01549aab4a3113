//! `OBJECT`, and `DEBUG OBJECT`: how a value is stored.
//!
//! Redis answers from its memory. Here the answers follow from the value alone, and say how Redis would have
//! stored it. The node has the [access statistics](rangekv_model::eviction) of keys.

use super::dump;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::value::{ValueKind, ValueRecord};
use crate::number::parse_int;
use crate::reply::{self, ReplyWriter};
use crate::types::string::string_type;
use crate::types::{data_type::encoding, hash, set, zset};
use bytes::Bytes;

/// Redis shares the integers from 0 up to here, and answers this reference count for them.
const SHARED_INTEGERS: i64 = 10_000;
const SHARED_REFERENCES: i64 = 2_147_483_647;

/// The parameters of Redis that decide its encodings, with the values that `OBJECT ENCODING` follows. Those with
/// `ziplist` are older names.
pub const BOUNDS: [(&str, usize); 11] = [
    ("hash-max-listpack-entries", hash::SMALL_ENTRIES_MAX),
    ("hash-max-listpack-value", hash::SMALL_BYTES_MAX),
    ("hash-max-ziplist-entries", hash::SMALL_ENTRIES_MAX),
    ("hash-max-ziplist-value", hash::SMALL_BYTES_MAX),
    ("set-max-intset-entries", set::INTEGERS_MAX),
    ("set-max-listpack-entries", set::SMALL_ENTRIES_MAX),
    ("set-max-listpack-value", set::SMALL_BYTES_MAX),
    ("zset-max-listpack-entries", zset::SMALL_ENTRIES_MAX),
    ("zset-max-listpack-value", zset::SMALL_BYTES_MAX),
    ("zset-max-ziplist-entries", zset::SMALL_ENTRIES_MAX),
    ("zset-max-ziplist-value", zset::SMALL_BYTES_MAX),
];

const NO_FREQUENCY: CommandError = CommandError::Of(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies \
     at runtime LRU and LFU data will take some time to adjust.",
);

const HELP: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Answers how the value of a key is represented.",
    "FREQ <key>",
    "    Answers how often a key is used, on a logarithmic scale.",
    "IDLETIME <key>",
    "    Answers the seconds since the last use, if maxmemory-policy notes uses, and otherwise 0.",
    "REFCOUNT <key>",
    "    Answers how many references to the value there would be.",
    "HELP",
    "    Prints this help.",
];

/// `OBJECT ENCODING|FREQ|IDLETIME|REFCOUNT key`, `OBJECT HELP`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let subcommand = call.args[1].to_ascii_lowercase();
    if subcommand == b"help" {
        return Ok(reply::lines(call.protocol, HELP));
    }
    let (key, cache) = (call.key(2), call.context.cache);
    let Some(value) = call.inspect(&key) else {
        return Ok(reply::nil(call.protocol));
    };
    match &subcommand[..] {
        b"encoding" => Ok(reply::bulk(encoding(&*call.txn, &key, &value).as_bytes())),
        b"refcount" => Ok(reply::int(references(&value))),
        b"freq" => Ok(reply::int(cache.ok_or(NO_FREQUENCY)?.frequency(&key) as i64)),
        _ => Ok(reply::int(
            cache.map_or(0, |it| it.idle_ms(&key) / 1_000) as i64
        )),
    }
}

/// `DEBUG OBJECT key`. A value has no address, and its last use is not recorded: both are 0.
pub(crate) fn debug(call: &mut CommandCall) -> CommandResult {
    let is_object = call.args[1].eq_ignore_ascii_case(b"object");
    if call.args.len() != 3 || !is_object {
        return Err(CommandError::subcommand_syntax("DEBUG", &call.args[1]));
    }
    let key = call.key(2);
    let value = call.inspect(&key).ok_or(CommandError::NoSuchKey)?;
    // The length does not include the type byte.
    let length = dump::payload(call, &key, &value)?.len() - 1;
    let (references, encoding) = (references(&value), encoding(&*call.txn, &key, &value));
    let mut reply = ReplyWriter::new(call.protocol);
    reply.simple(&format!(
        "Value at:0x0 refcount:{references} encoding:{encoding} serializedlength:{length} lru:0 lru_seconds_idle:0"
    ));
    Ok(reply.finish())
}

fn references(value: &ValueRecord<Bytes>) -> i64 {
    match parse_int(value.payload()) {
        _ if value.kind != ValueKind::String => 1,
        Some(0..SHARED_INTEGERS) if string_type::encoding(value) == "int" => SHARED_REFERENCES,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::layout::value;
    use crate::layout::value::{RAW, TEXT};

    #[test]
    fn encodings_follow_from_the_value() {
        let long = "x".repeat(45);
        for (flags, text, expected, shared) in [
            (0, "12", "int", true),
            (0, "10000", "int", false),
            (0, "-1", "int", false),
            (0, "012", "embstr", false),
            (0, "", "embstr", false),
            (0, &long[1..], "embstr", false),
            (0, &long, "raw", false),
            (RAW, "12", "raw", false),
            (TEXT, "12", "embstr", false),
        ] {
            let value = ValueRecord::parse(value::string(flags, None, &[text.as_bytes()]));
            assert_eq!(string_type::encoding(&value), expected, "{text:?}");
            assert_eq!(references(&value) > 1, shared, "{text:?}");
        }
    }

    /// Redis 8.8 keeps at most so many of these elements in a `listpack`.
    #[test]
    fn the_size_of_a_list_decides_its_encoding() {
        for (element, fitting) in [
            ("x".repeat(100), 79),
            ("7".into(), 4093),
            ("x".repeat(8185), 1),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run(&format!("RPUSH k{}", format!(" {element}").repeat(fitting)));
            assert_eq!(keyspace.run("OBJECT ENCODING k"), "$8 listpack ");
            keyspace.run(&format!("LSET k 0 {}", "x".repeat(9000)));
            assert_eq!(keyspace.run("OBJECT ENCODING k"), "$9 quicklist ");
            keyspace.run(&format!("LSET k 0 {element}"));
            assert_eq!(keyspace.run("OBJECT ENCODING k"), "$8 listpack ");
            keyspace.run(&format!("RPUSH k {element} ten_bytes_"));
            assert_eq!(keyspace.run("OBJECT ENCODING k"), "$9 quicklist ");
        }
    }
}
