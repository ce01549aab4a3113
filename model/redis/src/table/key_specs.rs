//! How commands use their keys: what `COMMAND INFO` and `COMMAND GETKEYSANDFLAGS` answer about them.
//!
//! `RO`, `RW`, `OW` and `RM` say that a command reads, changes, overwrites or removes a key. `access`, `update`, `insert`
//! and `delete` say what it does to the value.

use super::spec::{Flags, Group, Spec};
use super::subcommands::Subcommand;
use bytes::Bytes;

/// How a command uses a key, as words.
pub(crate) type Use = &'static str;

const READS: Use = "RO access";
const LOOKS: Use = "RO";
const CHANGES: Use = "RW access update";
const STORES: Use = "OW update";
const TAKES: Use = "RW access delete";

/// Where keys begin.
pub(crate) enum Begin {
    /// At this argument.
    Index(u8),
    /// Behind a word, which is looked for from this argument on.
    Keyword(&'static str, i64),
    Unknown,
}

/// Which arguments from there on are keys.
pub(crate) enum Find {
    /// Up to the last one (counted from the first, or from the end if it is negative), in steps; `limit` = 2 for the first
    /// half of what is left.
    Range {
        last: i64,
        step: u8,
        limit: i64,
    },
    /// As many as the first argument says.
    Counted,
    Unknown,
}

/// A group of keys.
pub(crate) struct KeySpec {
    pub uses: Use,
    pub begin: Begin,
    pub find: Find,
}

/// The key at the beginning alone.
pub(crate) const ONE: Find = Find::Range {
    last: 0,
    step: 1,
    limit: 0,
};

/// How a command uses its first key, and the others if that differs.
fn uses(spec: &Spec) -> (Use, Option<Use>) {
    match spec.name {
        "exists" | "hexists" | "hlen" | "hstrlen" | "llen" | "memory" | "object" | "scard"
        | "sismember" | "strlen" | "touch" | "type" | "watch" | "xlen" | "zcard" => (LOOKS, None),
        "bitfield" | "set" => ("RW access update variable_flags", None),
        "decr" | "decrby" | "eval" | "evalsha" | "fcall" | "getex" | "getset" | "hgetex"
        | "hincrby" | "hincrbyfloat" | "incr" | "incrby" | "incrbyfloat" | "move" | "setbit"
        | "zincrby" => (CHANGES, None),
        "hdel" | "lrem" | "ltrim" | "srem" | "xautoclaim" | "xdel" | "xdelex" | "xtrim"
        | "zrem" | "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore" => ("RW delete", None),
        "xackdel" => ("RW update delete", None),
        "append" | "hsetnx" | "linsert" | "lpush" | "lpushx" | "pfadd" | "rpush" | "rpushx"
        | "sadd" => ("RW insert", None),
        "blmpop" | "blpop" | "brpop" | "bzmpop" | "bzpopmax" | "bzpopmin" | "getdel"
        | "hgetdel" | "lmpop" | "lpop" | "migrate" | "rpop" | "spop" | "zmpop" | "zpopmax"
        | "zpopmin" => (TAKES, None),
        "mset" | "psetex" | "restore" | "restore-asking" | "setex" => (STORES, None),
        "msetnx" | "setnx" => ("OW insert", None),
        "del" | "unlink" => ("RM delete", None),
        "pfcount" => ("RW access", None),
        "blmove" | "brpoplpush" | "lmove" | "rpoplpush" | "smove" => (TAKES, Some("RW insert")),
        "rename" => (TAKES, Some(STORES)),
        "renamenx" => (TAKES, Some("OW insert")),
        "copy" | "georadius" | "georadiusbymember" | "sort" => (READS, Some(STORES)),
        "xread" | "xreadgroup" => (READS, None),
        "bitop" | "geosearchstore" | "sdiffstore" | "sinterstore" | "sunionstore"
        | "zdiffstore" | "zinterstore" | "zrangestore" | "zunionstore" => (STORES, Some(READS)),
        "pfmerge" => ("RW access insert", Some(READS)),
        // A shard channel has a slot, but is not a key.
        _ if spec.group == Group::PubSub => ("not_key", None),
        _ if spec.is_readonly() => (READS, None),
        _ => ("RW update", None),
    }
}

/// The groups of a command's keys.
pub(crate) fn of(spec: &Spec) -> Vec<KeySpec> {
    let (first, others) = uses(spec);
    let mut specs = Vec::new();
    let mut add = |uses, begin, find| specs.push(KeySpec { uses, begin, find });
    let range = |last: i64| Find::Range {
        last,
        step: spec.key_step,
        limit: 0,
    };
    if spec.first_key > 0 {
        let last = i64::from(spec.last_key);
        let has_more = last < 0 || last > i64::from(spec.first_key);
        let begin = Begin::Index(spec.first_key);
        match others.filter(|_| has_more) {
            Some(others) => {
                add(first, begin, ONE);
                let second = Begin::Index(spec.first_key + 1);
                add(others, second, range(last.min(0)));
            }
            // Counted from the first key, unless it counts from the end.
            None if last < 0 => add(first, begin, range(last)),
            None => add(first, begin, range(last - i64::from(spec.first_key))),
        }
    }
    if spec.count_at > 0 {
        let counted = Begin::Index(spec.count_at);
        add(others.unwrap_or(first), counted, Find::Counted);
    }
    match spec.name {
        "georadius" | "georadiusbymember" => {
            let from = i64::from(spec.arity.unsigned_abs());
            add(STORES, Begin::Keyword("STORE", from), ONE);
            add(STORES, Begin::Keyword("STOREDIST", from), ONE);
        }
        "migrate" => {
            let all = Find::Range {
                last: -1,
                step: 1,
                limit: 0,
            };
            let uses = "RW access delete incomplete";
            add(uses, Begin::Keyword("KEYS", -2), all);
        }
        "sort" | "sort_ro" => {
            add(READS, Begin::Unknown, Find::Unknown);
            if spec.name == "sort" {
                add(STORES, Begin::Unknown, Find::Unknown);
            }
        }
        "xread" | "xreadgroup" => {
            // Before that are the names of the group and the consumer.
            let from = if spec.name == "xread" { 1 } else { 4 };
            let half = Find::Range {
                last: -1,
                step: 1,
                limit: 2,
            };
            add(first, Begin::Keyword("STREAMS", from), half);
        }
        _ => {}
    }
    specs
}

/// How a subcommand uses its key.
pub(crate) fn of_subcommand(sub: &Subcommand) -> Use {
    match sub.name {
        "xgroup|create" | "xgroup|createconsumer" => "RW insert",
        "xgroup|delconsumer" | "xgroup|destroy" => "RW delete",
        _ if sub.flags.contains(Flags::WRITE) => "RW update",
        _ if sub.name.starts_with("xinfo") => READS,
        _ => LOOKS,
    }
}

/// How a command with these arguments uses its key number `n`, from 0.
pub(crate) fn use_of(spec: &Spec, args: &[Bytes], n: usize) -> Use {
    match spec.name {
        "set" => {
            let gets = args
                .iter()
                .skip(3)
                .any(|arg| arg.eq_ignore_ascii_case(b"get"));
            if gets {
                CHANGES
            } else {
                STORES
            }
        }
        "bitfield" if !args.iter().skip(2).any(changes_bits) => READS,
        "bitfield" => CHANGES,
        _ => match uses(spec) {
            (_, Some(others)) if n > 0 => others,
            (first, _) => first,
        },
    }
}

/// Whether an argument of `BITFIELD` names an operation that writes.
fn changes_bits(arg: &Bytes) -> bool {
    arg.eq_ignore_ascii_case(b"set") || arg.eq_ignore_ascii_case(b"incrby")
}
