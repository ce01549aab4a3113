//! The events of each command, found when it has been evaluated: from its name, its reply, and what its keys held before
//! and hold now. Names and order are those of Redis 8.8.
//!
//! Invariant: a command that answers an error has no event, except for keys that it has found expired.

use super::{note, Classes};
use crate::call::Call;
use crate::internal::parcel;
use crate::layout::value::{Kind, Value};
use crate::table::spec::{self, Flags, Group, Spec};
use crate::types::hash::hash_expiry;
use crate::types::stream::Stream;
use bytes::Bytes;
use rangekv_model::eval::View;

/// A key that a command names, before and after it.
struct Seen {
    /// Its record key.
    key: Bytes,
    was: Option<Value<Bytes>>,
    is: Option<Value<Bytes>>,
    /// One of its records is written.
    is_written: bool,
}

impl Seen {
    fn look(call: &Call<'_, '_>, key: Bytes) -> Seen {
        let now_ms = call.context.now_ms;
        let lives = |record: Bytes| Some(Value::parse(record)).filter(|v| !v.is_expired(now_ms));
        Seen {
            was: call.txn.before(&key).and_then(lives),
            is: call.txn.get(&key).and_then(lives),
            is_written: call.txn.has_written_below(&key),
            key,
        }
    }
}

/// Notes the events of a command that has been evaluated.
pub(crate) fn after(call: &mut Call<'_, '_>, reply: &[u8]) {
    if !call.writes && call.txn.wishes() & Classes::MISS.0 == 0 {
        return;
    }
    let Some(spec) = spec::lookup(call.name.as_bytes()) else {
        return;
    };
    if call.args[0][..] == *parcel::MAKE {
        // The result is stored elsewhere.
        return;
    }
    if reply.first() == Some(&b'-') {
        return;
    }
    let keys = spec::record_keys(spec, call.db, call.args);
    if call.writes {
        blind(call, &keys);
    }
    of_reads(call, spec, &keys);
    if call.writes {
        of_writes(call, &keys, reply);
    }
}

/// Commands that set a string without a look at the key may have overwritten an expired one.
fn blind(call: &mut Call<'_, '_>, keys: &[Bytes]) {
    if !matches!(call.name, "set" | "setex" | "psetex" | "mset") || call.txn.lookups().expired > 0 {
        return;
    }
    for key in keys {
        let before = call.txn.before(key).map(Value::parse);
        if before.is_some_and(|value| value.is_expired(call.context.now_ms)) {
            note(call.txn, Classes::EXPIRED, "expired", key);
        }
    }
}

/// `keymiss`, for each key that a command looks up to read and does not find.
fn of_reads(call: &mut Call<'_, '_>, spec: &Spec, keys: &[Bytes]) {
    if call.txn.wishes() & Classes::MISS.0 == 0 {
        return;
    }
    let read = match call.name {
        "object" | "memory" | "dump" | "xinfo" | "xread" | "watch" => &[],
        "getset" | "getdel" | "getex" | "sort" => &keys[..keys.len().min(1)],
        "copy" => keys,
        "sunionstore" | "sinterstore" | "sdiffstore" | "zunionstore" | "zinterstore"
        | "zdiffstore" | "bitop" | "pfmerge" | "zrangestore" | "geosearchstore" => {
            keys.get(1..).unwrap_or_default()
        }
        _ if spec.flags.contains(Flags::READONLY) => keys,
        _ => &[],
    };
    for key in read {
        if Seen::look(call, key.clone()).was.is_none() {
            note(call.txn, Classes::MISS, "keymiss", key);
        }
    }
}

/// Notes the events of a `\0PUT`: a value has arrived from another range, as part of the command in the last argument.
pub(crate) fn arrived(call: &mut Call<'_, '_>, key: &Bytes) {
    let Some(name) = call.args.get(3).filter(|_| call.txn.wishes() != 0) else {
        return;
    };
    let (class, event) = match &name[..] {
        b"rename" | b"renamenx" => (Classes::GENERIC, "rename_to"),
        b"copy" => (Classes::GENERIC, "copy_to"),
        b"move" => (Classes::GENERIC, "move_to"),
        b"sort" => (Classes::LIST, "sortstore"),
        b"bitop" => (Classes::STRING, "set"),
        b"pfmerge" => (Classes::STRING, "pfadd"),
        b"georadius" | b"georadiusbymember" => (Classes::SORTED_SET, "georadiusstore"),
        name => match spec::lookup(name) {
            Some(spec) if spec.group == Group::Set => (Classes::SET, spec.name),
            Some(spec) => (Classes::SORTED_SET, spec.name),
            None => return,
        },
    };
    if class == Classes::GENERIC || Seen::look(call, key.clone()).was.is_none() {
        note(call.txn, Classes::NEW, "new", key);
    }
    note(call.txn, class, event, key);
}

fn of_writes(call: &mut Call<'_, '_>, keys: &[Bytes], reply: &[u8]) {
    match call.name {
        "mset" | "msetnx" | "del" | "unlink" => return of_each(call, keys),
        "rename" | "renamenx" | "copy" | "move" | "smove" => return of_pair(call, keys, reply),
        "lmove" | "rpoplpush" | "blmove" | "brpoplpush" => return of_move(call, keys),
        _ => {}
    }
    for (at, key) in keys.iter().enumerate() {
        let seen = Seen::look(call, key.clone());
        let is_destination = match call.name {
            // They store at the last of their keys, if at all.
            "sort" | "georadius" | "georadiusbymember" => at > 0 && at + 1 == keys.len(),
            "lmpop" | "blmpop" | "zmpop" | "bzmpop" | "blpop" | "brpop" | "bzpopmin"
            | "bzpopmax" => !keys[..at].contains(key),
            _ => at == 0,
        };
        if is_destination {
            of_one(call, &seen, reply);
        }
    }
}

/// The events of a command that changes one key.
fn of_one(call: &mut Call<'_, '_>, seen: &Seen, reply: &[u8]) {
    // Redis reports these even if nothing has changed, or if the new fields are gone at once.
    let trims = call.name == "ltrim" && seen.was.is_some();
    let sets_fields = call.name == "hsetex" && reply == b":1\r\n";
    let times_fields = matches!(
        call.name,
        "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat"
    );
    if !seen.is_written && !trims && !sets_fields && !times_fields {
        return;
    }
    let key = &seen.key;
    if call.name == "setbit" && reply[1..].starts_with(&call.args[3]) && has_same_size(seen) {
        // The bit was so before.
        return;
    }
    let has_value = seen.is.is_some() || sets_fields;
    if !has_value && seen.was.is_none() {
        return;
    }
    if has_value && (seen.was.is_none() || call.name == "restore") {
        note(call.txn, Classes::NEW, "new", key);
    }
    let (class, events) = names(call, seen, reply);
    for event in events.into_iter().filter(|event| !event.is_empty()) {
        let class = match event {
            "expire" | "persist" => Classes::GENERIC,
            _ => class,
        };
        note(call.txn, class, event, key);
    }
    if seen.is.is_none() {
        note(call.txn, Classes::GENERIC, "del", key);
    }
}

/// Whether a string in one record is as before.
fn is_same_string(seen: &Seen) -> bool {
    let (Some(was), Some(is)) = (&seen.was, &seen.is) else {
        return false;
    };
    (was.kind, is.kind) == (Kind::String, Kind::String) && was.payload() == is.payload()
}

/// Whether a string has as many bytes as before.
fn has_same_size(seen: &Seen) -> bool {
    fn size(value: &Value<Bytes>) -> (usize, &[u8]) {
        match value.kind {
            Kind::String => (value.payload().len(), &[]),
            // The own record of a string in pieces says how long it is.
            _ => (0, value.payload()),
        }
    }
    seen.was.as_ref().map(size) == seen.is.as_ref().map(size)
}

/// Whether a `BITFIELD` has written anything, not only failed by an overflow.
fn has_set_field(call: &Call<'_, '_>, reply: &[u8]) -> bool {
    let reads = call.args[2..]
        .iter()
        .filter(|a| a.eq_ignore_ascii_case(b"get"));
    let answered = reply
        .split(|byte| *byte == b'\n')
        .filter(|line| line.starts_with(b":"));
    answered.count() > reads.count()
}

/// Whether one of the arguments from index `from` on is this word.
fn has_word(call: &Call<'_, '_>, from: usize, word: &[u8]) -> bool {
    let mut args = call.args.iter().skip(from);
    args.any(|arg| arg.eq_ignore_ascii_case(word))
}

/// The events of a command with their class. An empty name is none.
type Names = (Classes, [&'static str; 2]);

fn one(class: Classes, event: &'static str) -> Names {
    (class, [event, ""])
}

/// The event of a command that stores a result, unless that is empty.
fn stored(seen: &Seen, class: Classes, event: &'static str) -> Names {
    one(class, if seen.is.is_some() { event } else { "" })
}

/// The events of a command that has changed a key, besides `new` and `del`.
fn names(call: &Call<'_, '_>, seen: &Seen, reply: &[u8]) -> Names {
    let is_there = seen.is.is_some();
    match call.name {
        // Its time is over, so it only removes the key.
        "set" if !is_there => one(Classes::STRING, ""),
        "set" => {
            let expires = seen.is.as_ref().is_some_and(|v| v.expires_at_ms.is_some());
            let expires = expires && !has_word(call, 3, b"keepttl");
            (
                Classes::STRING,
                ["set", if expires { "expire" } else { "" }],
            )
        }
        "setex" | "psetex" => (Classes::STRING, ["set", "expire"]),
        "setnx" | "getset" => one(Classes::STRING, "set"),
        "bitop" => stored(seen, Classes::STRING, "set"),
        "append" => one(Classes::STRING, "append"),
        "setrange" => one(Classes::STRING, "setrange"),
        "bitfield" if !has_set_field(call, reply) || is_same_string(seen) => {
            one(Classes::STRING, "")
        }
        "setbit" | "bitfield" => one(Classes::STRING, "setbit"),
        "incr" | "decr" | "incrby" | "decrby" => one(Classes::STRING, "incrby"),
        "incrbyfloat" => one(Classes::STRING, "incrbyfloat"),
        "pfadd" | "pfmerge" => one(Classes::STRING, "pfadd"),
        "getdel" => one(Classes::GENERIC, ""),
        "getex" | "persist" if is_there => {
            let expires = call.name == "getex" && !has_word(call, 2, b"persist");
            one(Classes::GENERIC, if expires { "expire" } else { "persist" })
        }
        "expire" | "pexpire" | "expireat" | "pexpireat" => stored(seen, Classes::GENERIC, "expire"),
        "restore" => one(Classes::GENERIC, "restore"),
        "sort" => stored(seen, Classes::LIST, "sortstore"),
        _ => of_collection(call, seen, reply),
    }
}

/// As [`names`], for commands on collections.
fn of_collection(call: &Call<'_, '_>, seen: &Seen, reply: &[u8]) -> Names {
    match call.name {
        "lpush" | "lpushx" => one(Classes::LIST, "lpush"),
        "rpush" | "rpushx" => one(Classes::LIST, "rpush"),
        "lpop" | "blpop" => one(Classes::LIST, "lpop"),
        "rpop" | "brpop" => one(Classes::LIST, "rpop"),
        "lmpop" | "blmpop" if has_end(call, b"left") => one(Classes::LIST, "lpop"),
        "lmpop" | "blmpop" => one(Classes::LIST, "rpop"),
        "linsert" => one(Classes::LIST, "linsert"),
        "lset" => one(Classes::LIST, "lset"),
        "lrem" => one(Classes::LIST, "lrem"),
        "ltrim" => one(Classes::LIST, "ltrim"),
        "sadd" => one(Classes::SET, "sadd"),
        "srem" => one(Classes::SET, "srem"),
        "spop" => one(Classes::SET, "spop"),
        "sinterstore" => stored(seen, Classes::SET, "sinterstore"),
        "sunionstore" => stored(seen, Classes::SET, "sunionstore"),
        "sdiffstore" => stored(seen, Classes::SET, "sdiffstore"),
        "hset" | "hmset" | "hsetnx" => one(Classes::HASH, "hset"),
        "hincrby" => one(Classes::HASH, "hincrby"),
        "hincrbyfloat" => one(Classes::HASH, "hincrbyfloat"),
        "hdel" | "hgetdel" => one(Classes::HASH, "hdel"),
        "hpersist" => one(Classes::HASH, "hpersist"),
        "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => {
            // 1: it will expire. 2: it has expired, and is removed.
            let says = |code: &[u8]| reply.windows(code.len()).any(|part| part == code);
            let event = |is: bool, event| if is { event } else { "" };
            let will = event(says(b":1\r\n"), "hexpire");
            (Classes::HASH, [will, event(says(b":2\r\n"), "hdel")])
        }
        // It has noted its event itself.
        "hgetex" => one(Classes::HASH, ""),
        "hsetex" => {
            let then = hash_expiry::event_of_hsetex(call);
            (Classes::HASH, ["hset", then.unwrap_or_default()])
        }
        "zadd"
            if call.args[2..]
                .iter()
                .take(5)
                .any(|a| a.eq_ignore_ascii_case(b"incr")) =>
        {
            one(Classes::SORTED_SET, "zincr")
        }
        "zadd" | "geoadd" => one(Classes::SORTED_SET, "zadd"),
        "zincrby" => one(Classes::SORTED_SET, "zincr"),
        "zrem" => one(Classes::SORTED_SET, "zrem"),
        "zremrangebyrank" => one(Classes::SORTED_SET, "zremrangebyrank"),
        "zremrangebyscore" => one(Classes::SORTED_SET, "zremrangebyscore"),
        "zremrangebylex" => one(Classes::SORTED_SET, "zremrangebylex"),
        "zpopmin" | "bzpopmin" => one(Classes::SORTED_SET, "zpopmin"),
        "zpopmax" | "bzpopmax" => one(Classes::SORTED_SET, "zpopmax"),
        "zmpop" | "bzmpop" if has_end(call, b"min") => one(Classes::SORTED_SET, "zpopmin"),
        "zmpop" | "bzmpop" => one(Classes::SORTED_SET, "zpopmax"),
        "zunionstore" => stored(seen, Classes::SORTED_SET, "zunionstore"),
        "zinterstore" => stored(seen, Classes::SORTED_SET, "zinterstore"),
        "zdiffstore" => stored(seen, Classes::SORTED_SET, "zdiffstore"),
        "zrangestore" => stored(seen, Classes::SORTED_SET, "zrangestore"),
        "geosearchstore" => stored(seen, Classes::SORTED_SET, "geosearchstore"),
        "georadius" | "georadiusbymember" => stored(seen, Classes::SORTED_SET, "georadiusstore"),
        _ => (Classes::STREAM, of_stream(call, seen, reply)),
    }
}

/// Whether the word behind the keys of an `LMPOP` or `ZMPOP` is this one.
fn has_end(call: &Call<'_, '_>, word: &[u8]) -> bool {
    let spec = spec::lookup(call.name.as_bytes());
    let last = spec.and_then(|spec| spec::keys(spec, call.args).last());
    let end = last.and_then(|last| call.args.get(last + 1));
    end.is_some_and(|end| end.eq_ignore_ascii_case(word))
}

/// As [`names`], for commands on streams. Consumers are noted where they are made and removed.
fn of_stream(call: &Call<'_, '_>, seen: &Seen, reply: &[u8]) -> [&'static str; 2] {
    let added = |value: &Option<Value<Bytes>>| {
        let stream = value
            .as_ref()
            .and_then(|value| Stream::parse(&seen.key, value));
        stream.map_or(0, |stream| stream.length)
    };
    match call.name {
        "xadd" => {
            let is_trimmed = added(&seen.is) <= added(&seen.was);
            ["xadd", if is_trimmed { "xtrim" } else { "" }]
        }
        "xtrim" if added(&seen.is) < added(&seen.was) => ["xtrim", ""],
        "xdel" | "xdelex" | "xackdel" if added(&seen.is) < added(&seen.was) => ["xdel", ""],
        "xsetid" => ["xsetid", ""],
        "xgroup" => {
            let event = match &call.args[1].to_ascii_lowercase()[..] {
                b"create" => "xgroup-create",
                b"setid" => "xgroup-setid",
                b"destroy" => "xgroup-destroy",
                b"createconsumer" if reply == b":1\r\n" => "xgroup-createconsumer",
                _ => "",
            };
            [event, ""]
        }
        _ => ["", ""],
    }
}

/// `MSET`, `MSETNX`, `DEL`, `UNLINK`: the same for each key.
fn of_each(call: &mut Call<'_, '_>, keys: &[Bytes]) {
    for (at, key) in keys.iter().enumerate() {
        let seen = Seen::look(call, key.clone());
        let is_repeated = keys[..at].contains(key);
        if !seen.is_written {
            continue;
        }
        if call.name.starts_with('m') {
            if seen.was.is_none() && !is_repeated {
                note(call.txn, Classes::NEW, "new", key);
            }
            note(call.txn, Classes::STRING, "set", key);
        } else if seen.was.is_some() && !is_repeated {
            note(call.txn, Classes::GENERIC, "del", key);
        }
    }
}

/// `RENAME`, `RENAMENX`, `COPY`, `MOVE`, `SMOVE`.
fn of_pair(call: &mut Call<'_, '_>, keys: &[Bytes], reply: &[u8]) {
    let [from, to] = keys else {
        return;
    };
    if from == to || reply == b":0\r\n" {
        return;
    }
    let (source, target) = (Seen::look(call, from.clone()), Seen::look(call, to.clone()));
    if call.name == "smove" {
        note(call.txn, Classes::SET, "srem", from);
        if source.is.is_none() {
            note(call.txn, Classes::GENERIC, "del", from);
        }
        if target.was.is_none() {
            note(call.txn, Classes::NEW, "new", to);
        }
        if target.is_written {
            note(call.txn, Classes::SET, "sadd", to);
        }
        return;
    }
    // What was there before is removed without an event.
    note(call.txn, Classes::NEW, "new", to);
    let (left, arrived) = match call.name {
        "copy" => ("", "copy_to"),
        "move" => ("move_from", "move_to"),
        _ => ("rename_from", "rename_to"),
    };
    if !left.is_empty() {
        note(call.txn, Classes::GENERIC, left, from);
    }
    note(call.txn, Classes::GENERIC, arrived, to);
}

/// `LMOVE` and its kin: the element arrives before it leaves.
fn of_move(call: &mut Call<'_, '_>, keys: &[Bytes]) {
    let [from, to] = keys else {
        return;
    };
    let (source, target) = (Seen::look(call, from.clone()), Seen::look(call, to.clone()));
    if source.was.is_none() {
        return;
    }
    let is_left = |at: usize| call.args[at].eq_ignore_ascii_case(b"left");
    let (from_left, to_left) = match call.name {
        "lmove" | "blmove" => (is_left(3), is_left(4)),
        _ => (false, true),
    };
    if target.was.is_none() {
        note(call.txn, Classes::NEW, "new", to);
    }
    let push = if to_left { "lpush" } else { "rpush" };
    note(call.txn, Classes::LIST, push, to);
    let pop = if from_left { "lpop" } else { "rpop" };
    note(call.txn, Classes::LIST, pop, from);
    if source.is.is_none() {
        note(call.txn, Classes::GENERIC, "del", from);
    }
}
