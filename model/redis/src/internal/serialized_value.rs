//! Whole values on their way from one range to another.
//!
//! `RENAME`, `COPY`, and the commands that store a result, may have keys in different ranges. One range then answers
//! the value in serialized form, and the other one stores it:
//!
//! ```text
//! \0TAKE key                  the key's value, or a null
//! \0MAKE n | command          [the command's reply, 0, null]     if it would leave its argument n, a key, as it is
//!                             [the command's reply, 1, null]     if it would remove the key
//!                             [the command's reply, 2, value]    if it would store a value there
//! \0PUT key value command     sets a key to a value, as part of this command
//! \0MOVED key [MOVE]          removes a key whose value was moved, by RENAME or by MOVE
//! \0DIGEST key                a digest of the key's value and expiry; empty if there is no such key
//! \0PUTIF key value digest    compare-and-set for a restore of keys: 1 if the key had this digest and is set, otherwise 0
//! ```
//!
//! `\0TAKE` and `\0MAKE` write nothing. `\0MAKE` saves the way of large sources: only the result travels.
//!
//! ```text
//! length | the key's metadata record | (length | end of the key | length | record) × any number        a serialized value
//! ```
//!
//! The other records are the elements of a collection, or the chunks of a string. Their keys are what follows the
//! version; lengths have four bytes, big-endian.
//!
//! Invariant: the range that stores a value gives it a version of its own. So its elements are never mistaken for
//! garbage that is still there, nor the other way round.

use super::raw_reads;
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::continue_if;
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::keys::{self, Database};
use crate::layout::strings::{StoredString, WHOLE_BYTES_MAX};
use crate::layout::value::{ValueRecord, string};
use crate::number::parse_int;
use crate::reply::{self, ReplyWriter};
use crate::table::cross_range_plan::{CrossRangePlan, ValueTransferKind};
use crate::table::spec;
use crate::types::data_type::StoredValue;
use bytes::{Buf, Bytes};
use rangekv_model::eval::{Txn, View};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The most bytes of a serialized value: it travels in one message between stores.
const BYTES_MAX: usize = crate::reply::BYTES_MAX;

/// The error for a value that can't be serialized.
pub const TOO_LARGE: CommandError = CommandError::Of(
    "ERR a value of more than 200 MiB can't be moved to a key in another range, use a {hash tag} and stay in one database",
);

const DAMAGED: CommandError = CommandError::Of("ERR a value from another range can't be read");

/// The effect of a command on its destination key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DestinationEffect {
    /// The key stays as it is.
    Nothing,
    /// The key is removed, because the result is empty.
    Removed,
    /// The key is set to this value.
    Value(Bytes),
}

impl DestinationEffect {
    /// What a command has done to a key, given all its writes.
    pub(crate) fn of(txn: &Txn<'_>, key: &Bytes) -> CommandResult<DestinationEffect> {
        if !txn.has_written(key) {
            return Ok(DestinationEffect::Nothing);
        }
        match txn.get(key) {
            Some(record) => Ok(DestinationEffect::Value(pack(txn, key, record)?)),
            None => Ok(DestinationEffect::Removed),
        }
    }
}

/// Evaluates a command over the [`raw_reads`] of its sources, whichever ranges they came from. Returns its
/// reply, and what it does to the record key `destination`.
pub fn store_over(
    records: &BTreeMap<Bytes, Bytes>,
    protocol: RespVersion,
    db: Database,
    args: &[Bytes],
    destination: &Bytes,
) -> (Bytes, DestinationEffect) {
    let mut txn = Txn::new(records);
    let reply = raw_reads::evaluate_in(&mut txn, protocol, db, args);
    match DestinationEffect::of(&txn, destination) {
        Ok(stored) => (reply, stored),
        Err(error) => (error.to_reply(), DestinationEffect::Nothing),
    }
}

/// The record keys of `\0MAKE`.
pub(super) fn record_keys(db: Database, args: &[Bytes]) -> Vec<Bytes> {
    match args {
        [_, _, command @ ..] if !command.is_empty() => crate::record_keys(db, command),
        _ => Vec::new(),
    }
}

fn push(serialized: &mut Vec<u8>, bytes: &[u8]) {
    serialized.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
    serialized.extend_from_slice(bytes);
}

fn next(serialized: &mut Bytes) -> Option<Bytes> {
    let length = serialized.try_get_u32().ok()? as usize;
    (length <= serialized.len()).then(|| serialized.split_to(length))
}

/// The value of a key whose metadata record is `record`.
fn pack(view: &dyn View, key: &Bytes, record: Bytes) -> CommandResult {
    let value = ValueRecord::parse(record.clone());
    let mut serialized = Vec::with_capacity(record.len() + 4);
    push(&mut serialized, &record);
    StoredValue::open(key, &value)?.element_records(view, &mut |sub_key, record| {
        push(&mut serialized, sub_key);
        push(&mut serialized, record);
        continue_if(serialized.len() <= BYTES_MAX)
    });
    if serialized.len() > BYTES_MAX {
        Err(TOO_LARGE)
    } else {
        Ok(serialized.into())
    }
}

/// `\0TAKE key`.
pub(crate) fn take(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let record = call.read(&key).and_then(|_| call.txn.get(&key));
    match record {
        Some(record) => Ok(reply::bulk(&pack(&*call.txn, &key, record)?)),
        None => Ok(reply::nil(call.protocol)),
    }
}

/// `\0PUT key value`.
pub(crate) fn put(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    call.contains(&key).ok_or(CommandError::OutsideRange)?;
    let outcome = arrive(call, &key);
    if outcome.is_err() {
        // Some elements may be written already, and `RENAME` must not remove the source in another range.
        call.txn.clear();
        call.txn.refuse();
    }
    outcome
}

/// Stores the value, and emits the event that the plan of the command in the last argument names.
fn arrive(call: &mut CommandCall, key: &Bytes) -> CommandResult {
    let plan = spec::lookup(&call.args[3]).map(|spec| spec.plan);
    let before = call.kind_before_overwrite(key);
    if let Some(CrossRangePlan::Transfer(transfer)) = plan {
        let store = |call: &mut CommandCall| call.replace(key, |call| unpack(call, key.clone()));
        let event = match transfer {
            ValueTransferKind::Rename | ValueTransferKind::RenameIfAbsent => {
                crate::eviction::renaming(call, key, store).map(|()| "rename_to")
            }
            ValueTransferKind::Copy => store(call).map(|()| "copy_to"),
            ValueTransferKind::Move => store(call).map(|()| "move_to"),
        }?;
        call.notify_key(EventClasses::GENERIC, event, key);
        call.notify_overwritten(key, before);
        return Ok(reply::ok());
    }
    unpack(call, key.clone())?;
    call.notify_overwritten(key, before);
    // A router of a later version may name a command that this one does not know.
    if let Some(store) = plan.and_then(CrossRangePlan::store) {
        call.notify_key(store.class, store.event, key);
    }
    Ok(reply::ok())
}

/// `\0DIGEST key`. It leaves out the version and skip marks, so a value keeps its digest when it is stored again.
pub(crate) fn digest(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let Some(value) = call.inspect(&key) else {
        return Ok(reply::bulk(b""));
    };
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    let is_short = |text: &StoredString<'_>| text.len() <= WHOLE_BYTES_MAX as u64;
    if let Some(text) = StoredString::new(&key, value.clone()).filter(is_short) {
        // If it is in chunks, it is stored again as one record.
        hash.update(&string(0, value.expires_at_ms, &[&text.all(&*call.txn)]));
        return Ok(reply::bulk(&hash.digest128().to_be_bytes()));
    }
    let stored = StoredValue::open(&key, &value)?;
    stored.element_records(&*call.txn, &mut |sub_key, record| {
        for part in [sub_key, record] {
            hash.update(&(part.len() as u32).to_be_bytes());
            hash.update(part);
        }
        ControlFlow::Continue(())
    });
    let mut discarded = call.txn.nested();
    if stored.has_version() {
        let mut inner = CommandCall::new(call.context, call.protocol, call.db, &[], &mut discarded);
        stored.put_with_version(&mut inner, 1)?;
    }
    let own = ValueRecord::parse(discarded.get(&key).unwrap_or_default());
    hash.update(&own.without_skip_marks());
    Ok(reply::bulk(&hash.digest128().to_be_bytes()))
}

/// `\0PUTIF key value digest`. It has the events of `RESTORE`.
pub(crate) fn put_if(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    if !call.contains(&key) || digest(call)? != reply::bulk(&call.args[3]) {
        return Ok(reply::int(0));
    }
    let before = call.kind_before_overwrite(&key);
    let stored = call.replace(&key, |call| unpack(call, key.clone()));
    stored.inspect_err(|_| call.txn.clear())?;
    call.notify_key(EventClasses::GENERIC, "restore", &key);
    call.notify_overwritten(&key, before);
    Ok(reply::int(1))
}

/// `\0MOVED key [MOVE]`.
pub(crate) fn moved(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let is_there = call.read(&key).is_some();
    if is_there {
        let event = match call.args.get(2) {
            Some(_) => "move_from",
            None => "rename_from",
        };
        call.notify_key(EventClasses::GENERIC, event, &key);
        call.delete(key);
    }
    Ok(reply::int(is_there.into()))
}

/// Sets a key of this range to the value in the second argument.
fn unpack(call: &mut CommandCall, key: Bytes) -> CommandResult<()> {
    let mut serialized = call.args[2].clone();
    let record = next(&mut serialized).ok_or(DAMAGED)?;
    let value = ValueRecord::parse(record);
    let opened = StoredValue::open(&key, &value).ok();
    let Some(stored) = opened.filter(StoredValue::has_version) else {
        call.put(key, value.without_skip_marks());
        return Ok(());
    };
    let version = call.fresh_version();
    let prefix = keys::version_prefix(&key, version);
    call.txn.begin_prefix(prefix.clone());
    while !serialized.is_empty() {
        let end = next(&mut serialized).ok_or(DAMAGED)?;
        let record = next(&mut serialized).ok_or(DAMAGED)?;
        call.txn.put([&prefix[..], &end].concat(), record);
    }
    stored.put_with_version(call, version)
}

/// `\0MAKE n command`.
pub(crate) fn make(call: &mut CommandCall) -> CommandResult {
    let [_, at, args @ ..] = call.args else {
        return Err(CommandError::Syntax);
    };
    let at = parse_int(at).and_then(|at| usize::try_from(at).ok());
    let key = at.and_then(|at| args.get(at)).ok_or(CommandError::Syntax)?;
    let key = keys::record_key(call.db, key);
    let mut txn = call.txn.nested();
    let mut inner = CommandCall::new(call.context, call.protocol, call.db, args, &mut txn);
    let outcome = crate::dispatch(&mut inner);
    (call.name, call.outside) = (inner.name, inner.outside);
    let reply = outcome?;
    let (kind, serialized) = match DestinationEffect::of(&txn, &key)? {
        DestinationEffect::Nothing => (0, None),
        DestinationEffect::Removed => (1, None),
        DestinationEffect::Value(serialized) => (2, Some(serialized)),
    };
    let bytes = serialized.as_ref().map_or(0, Bytes::len) + 64;
    let mut whole = ReplyWriter::with_capacity(call.protocol, bytes);
    whole.array(3).raw(&reply).int(kind);
    whole.bulk_or_nil(serialized);
    Ok(whole.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::internal::InternalCommand;

    fn args(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|arg| arg.to_owned().into()).collect()
    }

    fn taken(keyspace: &mut Keyspace, key: &str) -> Option<Bytes> {
        let reply = keyspace.run_args(&[InternalCommand::Take.arg(), key.to_owned().into()]);
        assert_eq!(keyspace.writes, 0);
        let header = reply.iter().position(|b| *b == b'\n')? + 1;
        (!reply.starts_with(b"$-1")).then(|| reply.slice(header..reply.len() - 2))
    }

    fn put(keyspace: &mut Keyspace, key: &str, serialized: Bytes) {
        let command = Bytes::from_static(b"rename");
        let args = [
            InternalCommand::Put.arg(),
            key.to_owned().into(),
            serialized,
            command,
        ];
        assert_eq!(&keyspace.run_args(&args)[..], b"+OK\r\n");
    }

    /// Makes values of all kinds, small and large, and says how to read each.
    fn fill(keyspace: &mut Keyspace) -> Vec<(&'static str, String)> {
        let many = |each: &dyn Fn(usize) -> String| -> String {
            (0..1500).map(each).collect::<Vec<_>>().join(" ")
        };
        for line in [
            "SET short 17".to_owned(),
            format!("SET long {}", "x".repeat(100_000)),
            "SETBIT holes 900000 1".into(),
            "HSET hash a 1 b 2".into(),
            "RPUSH list a b c".into(),
            "SADD numbers 3 1 2".into(),
            "ZADD scores 1 a 2 b".into(),
            format!("HSET hashes {}", many(&|n| format!("f{n} {n}"))),
            format!("RPUSH lists {}", many(&|n| format!("e{n}"))),
            format!("SADD sets {}", many(&|n| format!("m{n}"))),
            format!("ZADD zsets {}", many(&|n| format!("{} m{n}", n % 70))),
            "LTRIM lists 100 1200".into(),
            "LINSERT lists BEFORE e500 new".into(),
            "ZREM zsets m3 m4 m5".into(),
            "PEXPIREAT hashes 9000000".into(),
        ] {
            let reply = keyspace.run(&line);
            assert!(!reply.starts_with('-'), "{line:.40}: {reply}");
        }
        let read = |key: &'static str, line: &str| (key, line.to_owned());
        vec![
            read("short", "GET KEY"),
            read("long", "GET KEY"),
            read("holes", "BITPOS KEY 1"),
            read("hash", "HGETALL KEY"),
            read("list", "LRANGE KEY 0 -1"),
            read("numbers", "SMEMBERS KEY"),
            read("scores", "ZRANGE KEY 0 -1 WITHSCORES"),
            read("hashes", "HGETALL KEY"),
            read("lists", "LRANGE KEY 0 -1"),
            read("sets", "SMEMBERS KEY"),
            read("zsets", "ZRANGE KEY 700 760 WITHSCORES"),
        ]
    }

    #[test]
    fn a_value_arrives_as_it_was() {
        let mut from = Keyspace::new();
        let all = fill(&mut from);
        let mut to = Keyspace::new();
        to.now_ms += 5_000;
        for (key, read) in all {
            // Something else is there, whose elements become garbage.
            to.run("SADD there a b c");
            let serialized = taken(&mut from, key).expect("a value");
            put(&mut to, "there", serialized);
            for read in [
                &read[..],
                "TYPE KEY",
                "PEXPIRETIME KEY",
                "OBJECT ENCODING KEY",
            ] {
                let at = |key: &str| read.replace("KEY", key);
                assert_eq!(from.run(&at(key)), to.run(&at("there")), "{key}: {read}");
            }
            // It can be changed like any other.
            let kind = to.run("TYPE there");
            let (change, count) = match kind.trim() {
                "+string" => ("APPEND KEY x", "STRLEN KEY"),
                "+hash" => ("HSET KEY new 1", "HLEN KEY"),
                "+list" => ("LPUSH KEY new", "LLEN KEY"),
                "+set" => ("SADD KEY 99999", "SCARD KEY"),
                _ => ("ZADD KEY 3 new", "ZCARD KEY"),
            };
            let at = |line: &str, key: &str| line.replace("KEY", key);
            assert_eq!(from.run(&at(change, key)), to.run(&at(change, "there")));
            assert_eq!(from.run(&at(count, key)), to.run(&at(count, "there")));
        }
        assert_eq!(taken(&mut from, "none"), None);
    }

    #[test]
    fn a_result_is_made_where_its_sources_are() {
        let mut keyspace = Keyspace::new();
        keyspace.run("ZADD z 1 a 2 b 3 c");
        keyspace.run("ZADD y 9 c");
        let mut made = |line: &str| {
            let mut all = vec![InternalCommand::Make.arg(), Bytes::from_static(b"1")];
            all.extend(args(line));
            let reply = keyspace.run_args(&all);
            assert_eq!(keyspace.writes, 0, "{line}");
            reply
        };
        let cut = made("ZRANGESTORE z z 0 1");
        assert!(cut.starts_with(b"*3\r\n:2\r\n:2\r\n$"), "{cut:?}");
        assert_eq!(
            &made("ZRANGESTORE z z 5 9")[..],
            b"*3\r\n:0\r\n:1\r\n$-1\r\n"
        );
        assert!(made("ZRANGESTORE z z x 9").starts_with(b"-ERR"));
        let header = b"*3\r\n:2\r\n:2\r\n".len();
        let start = header + cut[header..].iter().position(|b| *b == b'\n').unwrap() + 1;
        let mut to = Keyspace::new();
        put(&mut to, "d", cut.slice(start..cut.len() - 2));
        assert_eq!(
            to.run("ZRANGE d 0 -1 WITHSCORES"),
            "*4 $1 a $1 1 $1 b $1 2 "
        );
    }

    #[test]
    fn what_is_damaged_is_refused() {
        let mut from = Keyspace::new();
        from.run("RPUSH l a b");
        let serialized = taken(&mut from, "l").unwrap();
        let mut to = Keyspace::new();
        let length = u32::from_be_bytes(*serialized.first_chunk::<4>().unwrap()) as usize + 4;
        for end in (0..serialized.len()).filter(|end| *end != length) {
            let args = [
                InternalCommand::Put.arg(),
                Bytes::from_static(b"k"),
                serialized.slice(..end),
                Bytes::from_static(b"rename"),
            ];
            let reply = to.run_args(&args);
            assert!(reply.starts_with(b"-ERR a value") || is_between_records(&serialized, end));
            assert!(to.writes == 0 || reply[..] == *b"+OK\r\n", "{reply:?}");
        }
    }

    fn is_between_records(serialized: &Bytes, end: usize) -> bool {
        let (mut rest, mut fields) = (serialized.clone(), 0);
        while serialized.len() - rest.len() < end {
            next(&mut rest).unwrap();
            fields += 1;
        }
        serialized.len() - rest.len() == end && fields % 2 == 1
    }
}
