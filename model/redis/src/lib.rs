//! The Redis model: commands as pure functions over an ordered view of records.
//!
//! A command arrives in the encoding of [`command_codec`]. Its reply is RESP in the client's own protocol version
//! ([`reply`]), so the router forwards it without parsing. Behaviour, error texts and their precedence are
//! those of Redis 7.4.
//!
//! Invariants:
//! - A key is absent from the millisecond of its expiry on ([`value`](layout::value)). A command on a key removes the key's
//!   expired record, even if the command only reads.
//! - `GET` of a short value reads one record; `SET` of a short value, without options, reads none.
//! - Changing or reading a part of a large string costs as much as the part ([`text`](layout::strings)).
//! - A command that replies with an error has written nothing, except that it may have removed expired
//!   records.
//! - All records of one user key are neighbours ([`keys`]), and a split never separates them.
//! - A small hash, set or sorted set is one record ([`packed`](layout::packed)). A larger one, and every list, has a record
//!   per element beside its [metadata](layout::meta), so using one element costs the same whatever their number
//!   ([`collection`](layout::collection)).
//! - A [transaction](exec) is one evaluation: all of it takes effect, or nothing.
//! - Deleting or replacing a collection or large string is one write. [`gc`](internal::gc) removes its other records
//!   later.

pub mod acl;
pub mod blocking;
mod call;
pub mod closed_databases;
pub mod command_codec;
pub mod documents;
pub mod error;
pub mod events;
pub mod eviction;
pub mod exec;
mod float;
pub mod functions;
pub mod get_fast_path;
pub mod glob;
pub mod import;
pub mod internal;
pub mod layout;
mod long_double;
pub mod number;
mod random;
pub mod range_answer;
pub mod rdb;
pub mod reply;
pub mod script;
pub mod search;
pub mod table;
pub mod types;
mod unsupported;
pub mod wait;

use crate::internal::InternalCommand;
use bytes::Bytes;
use call::{CommandCall, CommandResult};
use error::CommandError;
use internal::{hot_keys, migrate};
use layout::keys::{self, Database};
use rangekv_model::database::HEADER_BYTES;
use rangekv_model::eval::{EvalContext, Evaluator, LOCK_KEYS, LockKeyChange, Txn, continue_if};
use rangekv_model::quarantine;
use table::cross_range_plan::CrossRangePlan;
use table::spec::{CommandFlags, CommandSpec};
use table::{spec, subcommands};
pub use types::generic::object::BOUNDS;
pub use types::string::lcs::lcs;

/// Evaluates Redis commands.
#[derive(Clone, Copy, Debug, Default)]
pub struct RedisModel;

impl Evaluator for RedisModel {
    fn evaluate(&self, context: &EvalContext<'_>, encoded: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let evaluation = || evaluate(context, encoded, txn);
        quarantine::evaluating(command_codec::split_author(encoded).1, evaluation).unwrap_or_else(
            || {
                txn.refuse();
                quarantined()
            },
        )
    }

    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        let is_mark = |prefix: &[u8]| record[prefix.len()..] == migrate::SUB_KEY;
        let prefix = keys::user_key_prefix(record);
        prefix.filter(|prefix| !is_mark(prefix)).unwrap_or(record)
    }

    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
        split_key(start, end, near)
    }

    fn named(&self, command: &Bytes) -> Vec<Bytes> {
        let command = command_codec::decode_command(command);
        command.map_or_default(|command| record_keys(command.db, &command.args))
    }

    fn change(
        &self,
        command: &Bytes,
        lock_key: &Bytes,
        records: [Option<Bytes>; 2],
    ) -> LockKeyChange {
        let command = command_codec::decode_command(command);
        command.map_or(LockKeyChange::Other, |command| {
            blocking::change(&command, lock_key, records)
        })
    }

    fn refusal_behind(&self, slow: &Bytes, running_ms: u64, waiting: &Bytes) -> Option<Bytes> {
        script::busy::refusal(slow, running_ms, waiting)
    }

    fn parts(&self, command: &Bytes, reply: &Bytes) -> Vec<(Bytes, Bytes)> {
        let command = command_codec::decode_command(command);
        command.map_or_default(|command| hot_keys::parts(&command, reply))
    }

    fn accesses(&self, command: &Bytes, writes: bool) -> Vec<(Bytes, bool)> {
        let command = command_codec::decode_command(command);
        command.map_or_default(|command| hot_keys::of(&command, writes))
    }

    fn scans_keyspace(&self, command: &Bytes) -> bool {
        let command = command_codec::decode_command(command);
        command.is_ok_and(|command| scans_keyspace(&command.args))
    }

    /// A script may have to be killed, or may crash its store. Many clients that send it at once must not crash all of them.
    fn is_for_followers(&self, command: &Bytes) -> bool {
        let is_script = |spec: &CommandSpec| spec.group == spec::CommandGroup::Scripting;
        let runs_script = |args: &[Bytes]| match InternalCommand::parse(&args[0]) {
            Some(InternalCommand::Exec) => exec::has(args, |spec, _| is_script(spec)),
            _ => spec::lookup(&args[0]).is_some_and(is_script),
        };
        command_codec::decode_command(command).is_ok_and(|it| !runs_script(&it.args))
    }

    fn may_grow(&self, command: &Bytes) -> bool {
        let command = command_codec::decode_command(command);
        command.is_ok_and(|command| may_grow(&command.args))
    }
}

/// The reply to a command that is in [quarantine].
fn quarantined() -> Bytes {
    reply::error(&format!("ERR {}", quarantine::REFUSAL))
}

fn evaluate(context: &EvalContext<'_>, encoded: &Bytes, txn: &mut Txn<'_>) -> Bytes {
    if let Some(reply) = get_fast_path::evaluate(context, encoded, txn) {
        return reply;
    }
    let command = match command_codec::decode_command(encoded) {
        Ok(command) => command,
        Err(error) => return CommandError::from(error).to_reply(),
    };
    // Arguments are parsed, hashed and answered even if they lead to no record.
    txn.spend(command.args.len() as u64 / 8);
    if txn.subscriptions() & LOCK_KEYS != 0 {
        txn.set_author(command_codec::split_author(encoded).0);
    }
    let size_max = (WRITTEN_RECORDS_FREE, WRITTEN_BYTES_MAX);
    match txn.bounded(size_max, |txn| run(context, &command, txn)) {
        Some(CommandRunResult::Done(reply)) => range_answer::done(&txn.take_messages(), reply),
        Some(CommandRunResult::NeedsOtherRanges) => {
            txn.hand_back();
            range_answer::needs_other_ranges(
                spec::lookup(&command.args[0]).is_some_and(CommandSpec::is_sort),
            )
        }
        None => {
            txn.clear();
            txn.refuse();
            CommandError::TooMuch.to_reply()
        }
    }
}

/// The record keys that a command names, one of the router's own commands included.
fn record_keys(db: Database, args: &[Bytes]) -> Vec<Bytes> {
    match InternalCommand::parse(&args[0]) {
        Some(internal) => internal.record_keys(db, args),
        None => spec::lookup(&args[0]).map_or_default(|spec| spec::record_keys(spec, db, args)),
    }
}

/// Follows the rule by which Redis refuses commands when its memory is used up, with some differences. `RENAME`
/// and `MOVE` may grow, because they write everything that they move. Chunks of large values grow, and so do the commands
/// that set them. Paged commands never grow: those that write only remove. Nor does a script by itself: each command that it
/// calls is looked at.
fn may_grow(args: &[Bytes]) -> bool {
    let Some(name) = args.first() else {
        return false;
    };
    if spec::only_reads(args) {
        return false;
    }
    if let Some(internal) = InternalCommand::parse(name) {
        return internal.may_grow(args);
    }
    spec::lookup(name).is_some_and(|spec| {
        let writing_container = CommandFlags::WRITE.and(CommandFlags::CONTAINER);
        let has_writing_subcommands = spec.flags.contains(writing_container);
        let sub = has_writing_subcommands.then(|| subcommands::named(spec, args));
        let flags = sub.flatten().map_or(spec.flags, |sub| sub.flags);
        flags.contains(CommandFlags::DENYOOM) || matches!(spec.plan, CrossRangePlan::Transfer(_))
    })
}

/// Whether a command, or one of those in a transaction, is a page of a keyspace scan.
fn scans_keyspace(args: &[Bytes]) -> bool {
    match args.first().and_then(|name| InternalCommand::parse(name)) {
        Some(InternalCommand::Exec | InternalCommand::OptimisticRead) => {
            let commands = exec::commands(args).unwrap_or_default();
            commands.iter().any(|command| scans_keyspace(&command.args))
        }
        internal => internal.is_some_and(InternalCommand::scans),
    }
}

/// The bytes that one command may write, keys and values together. Every replica holds them in memory until it
/// has the last one, so that they become visible at once. A `RENAME` of a list of a million short elements stays
/// below this bound.
const WRITTEN_BYTES_MAX: usize = 256 << 20;
/// Commands that write no more records than this are not bounded in bytes: their request bounds what they write.
const WRITTEN_RECORDS_FREE: usize = 1000;

/// The result of a command.
enum CommandRunResult {
    /// Its reply.
    Done(Bytes),
    /// It uses a key outside this range, and has had no effect.
    NeedsOtherRanges,
}

fn run(
    context: &EvalContext<'_>,
    command: &command_codec::DecodedCommand,
    txn: &mut Txn<'_>,
) -> CommandRunResult {
    let mut call = CommandCall::new(context, command.protocol, command.db, &command.args, txn);
    let outcome = dispatch(&mut call);
    if call.outside {
        call.txn.clear();
        return CommandRunResult::NeedsOtherRanges;
    }
    CommandRunResult::Done(outcome.unwrap_or_else(|error| error.to_reply()))
}

fn dispatch(call: &mut CommandCall) -> CommandResult {
    let name = &call.args[0];
    if let Some(internal) = InternalCommand::parse(name) {
        return internal.evaluate(call);
    }
    let Some(spec) = spec::lookup(name) else {
        return Err(CommandError::unknown_command(call.args));
    };
    if !spec.accepts(call.args.len()) {
        return Err(CommandError::Arity(spec.name.to_owned()));
    }
    call.name = spec.name;
    call.writes = spec.flags.contains(spec::CommandFlags::WRITE);
    if call.is_subscribed(events::EventClasses::MISS) && call.reports_misses {
        call.reported_if_missing = table::key_specs::read_keys(spec, call.db, call.args);
    }
    (spec.evaluate)(call)
}

/// Where to cut `[start, end)` (`end` empty = the end of the keyspace) close to `near`. The cut is
/// at the start of a slot of `near`'s database if one lies strictly inside, so that slots stay whole as long as possible.
/// Within a single slot it is at or after `near`, but never among the records of one user key.
fn split_key(start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
    let inside = |key: &[u8]| key > start && (end.is_empty() || key < end);
    let behind_all = keys::all_databases().end;
    if *near < behind_all[..] {
        let header: [u8; HEADER_BYTES] =
            std::array::from_fn(|at| near.get(at).copied().unwrap_or(0));
        let db = Database::of_key(&header).map_or(Database::ZERO, |(_, db)| db);
        let slot = db.slot_at(near);
        let [own, next] = [slot, keys::SLOTS.min(slot + 1)].map(|slot| db.slot_start(slot));
        let cuts = if own[..] >= *near {
            [own, next]
        } else {
            [next, own]
        };
        if let Some(cut) = cuts.into_iter().find(|key| inside(key)) {
            return Some(cut);
        }
    } else if *start < keys::slot_start(keys::SLOTS)[..] && inside(&behind_all) {
        return Some(behind_all);
    }
    match keys::user_key_prefix(near) {
        // A range may also hold records of other models.
        None if near.first() != Some(&keys::TAG) => None,
        Some(prefix) if prefix.len() < near.len() => {
            let (own, next) = (Bytes::copy_from_slice(prefix), keys::after_user_key(prefix));
            [next, own].into_iter().find(|key| inside(key))
        }
        _ => Some(Bytes::copy_from_slice(near)).filter(|key| inside(key)),
    }
}

#[cfg(test)]
use tests::harness;

#[cfg(test)]
mod tests {
    pub(crate) mod harness;
    mod memory;

    use super::*;
    use harness::Keyspace;
    use internal::{gc, upload};
    use proptest::prelude::*;

    #[test]
    fn get_reads_one_record_and_set_none() {
        let mut keyspace = Keyspace::new();
        for (line, reads, writes) in [
            ("SET k v", 0, 1),
            ("GET k", 1, 0),
            ("SET k v EX 10", 0, 1),
            ("SETEX k 10 v", 0, 1),
            ("MSET k v l w", 0, 2),
            ("INCR n", 1, 1),
            ("MGET k l m", 3, 0),
        ] {
            keyspace.run(line);
            assert_eq!((keyspace.reads, keyspace.writes), (reads, writes), "{line}");
        }
    }

    #[test]
    fn a_footprint_has_the_keys_of_a_command_and_not_their_elements() {
        let mut keyspace = Keyspace::new();
        let members: String = (0..600).map(|n| format!(" {n} m{n}")).collect();
        let mut uses_several = |line: &str| {
            assert!(!keyspace.run(line).starts_with('-'), "{line}");
            keyspace.footprint.has_several_keys()
        };
        for line in [
            "SET k v",
            "INCR n",
            "SETRANGE long 3000000 x",
            "RPUSH list a b c",
            &format!("ZADD zset{members}"),
            &format!("HSET hash{members}"),
            "ZPOPMIN zset 300",
            "XADD stream * a b",
            "DEL hash",
            "MGET k k",
            "EVAL redis.call('incr','n')redis.call('incr','n') 0",
        ] {
            assert!(!uses_several(line), "{line}");
        }
        for line in [
            "MSET k v l w",
            "MGET k l",
            "LMOVE list other LEFT LEFT",
            "EVAL redis.call('get','k')redis.call('incr','n') 0",
        ] {
            assert!(uses_several(line), "{line}");
        }
    }

    #[test]
    fn every_command_of_the_data_is_evaluated() {
        for spec in spec::all() {
            use spec::CommandScope::{Connection, Keyspace as KeyspaceScan, Node};
            let evaluated = !matches!(spec.scope, Connection | Node | KeyspaceScan);
            let argc = usize::from(spec.arity.unsigned_abs());
            let args = vec![spec.name; argc].join(" ");
            let reply = Keyspace::new().run(&args);
            let refusal = match spec.scope {
                // The router visits all ranges.
                KeyspaceScan => "outside the range",
                _ => "not evaluated within a range",
            };
            let refused = reply.contains(refusal);
            assert_eq!(evaluated, !refused, "{args}: {reply}");
        }
    }

    /// On a full disk, only commands that make room are carried out.
    #[test]
    fn commands_that_free_disk_space_are_told_from_those_that_may_grow() {
        let encode = |line: &str| {
            let args: Vec<Bytes> = line.split(' ').map(|w| w.to_owned().into()).collect();
            command_codec::encode_command(
                command_codec::RespVersion::Resp2,
                Database::new(0),
                &args,
            )
        };
        let writes = spec::all()
            .iter()
            .filter(|spec| spec.flags.contains(CommandFlags::WRITE));
        let shrinking: Vec<&str> = writes
            .map(|spec| spec.name)
            .filter(|name| !RedisModel.may_grow(&encode(name)))
            .collect();
        assert_eq!(
            shrinking.join(" "),
            "blmpop blpop brpop bzmpop bzpopmax bzpopmin del delex delifeq expire expireat flushall flushdb ft.aliasdel ft.dropindex ft.sugdel getdel getex \
             hdel hexpire hexpireat hgetdel hgetex hpersist hpexpire hpexpireat json.arrpop json.arrtrim json.clear json.del \
             json.forget lmpop lpop lrem ltrim migrate persist \
             pexpire pexpireat rpop smove spop srem swapdb unlink xack xackdel xautoclaim xcfgset xclaim xdel xdelex xgroup \
             xnack xreadgroup xtrim zmpop zpopmax zpopmin zrem zremrangebylex zremrangebyrank zremrangebyscore"
        );
        let transaction = |lines: &[&str]| {
            let commands = lines.iter().map(|line| encode(line)).collect();
            let args = exec::arguments(&[], commands);
            command_codec::encode_command(
                command_codec::RespVersion::Resp2,
                Database::new(0),
                &args,
            )
        };
        let start = Bytes::new();
        let encode_args = |args: &[Bytes]| {
            command_codec::encode_command(command_codec::RespVersion::Resp2, Database::new(0), args)
        };
        let part = upload::part(&Bytes::from("k"), None, 0, Bytes::from("value"));
        let set = upload::name_with(std::iter::once(2), "set");
        let set = [set, Bytes::from("k"), Bytes::from_static(&[0; 16])];
        for (command, expected) in [
            (encode_args(&part), true),
            (encode_args(&set), true),
            (transaction(&["DEL a", "HDEL h f", "GET a", "PING"]), false),
            (transaction(&["DEL a", "SET b c"]), true),
            (
                gc::command(keys::DatabaseLayout::DEFAULT, &start, 10),
                false,
            ),
            (encode("get a"), false),
            (encode("XGROUP DESTROY a g"), false),
            (encode("XGROUP CREATE a g $ MKSTREAM"), true),
        ] {
            assert_eq!(RedisModel.may_grow(&command), expected, "{command:?}");
        }
    }

    #[test]
    fn what_is_wrong_before_any_key_is_looked_at() {
        let mut keyspace = Keyspace::new();
        for (line, expected) in [
            ("GET", "-ERR wrong number of arguments for 'get' command "),
            (
                "gEt a b",
                "-ERR wrong number of arguments for 'get' command ",
            ),
            (
                "MSET a 1 b",
                "-ERR wrong number of arguments for 'mset' command ",
            ),
            (
                "FOO a b",
                "-ERR unknown command 'FOO', with args beginning with: 'a' 'b'  ",
            ),
            ("SET k v EX 0", "-ERR invalid expire time in 'set' command "),
        ] {
            assert_eq!(keyspace.run(line), expected);
        }
        let args = [Bytes::from("GET")];
        let mut short = command_codec::encode_command(
            command_codec::RespVersion::Resp2,
            Database::new(0),
            &args,
        )
        .to_vec();
        short.pop();
        let view = std::collections::BTreeMap::new();
        let context = EvalContext {
            now_ms: 0,
            uncertainty_ms: 0,
            latest_ms: 0,
            seed: 0,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let reply = RedisModel.evaluate(&context, &short.into(), &mut Txn::new(&view));
        assert!(reply.starts_with(b"-ERR malformed command"));
    }

    #[test]
    fn keys_outside_the_range_are_refused_without_effect() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET foo 1");
        keyspace.end = keys::slot_start(keys::slot(b"mykey"));
        assert_eq!(keyspace.run("GET foo"), "$1 1 ");
        for line in ["GET mykey", "MSET foo 2 mykey 2", "RENAME foo mykey"] {
            assert!(keyspace.run(line).contains("outside the range"), "{line}");
            assert_eq!(keyspace.writes, 0);
        }
    }

    #[test]
    fn splits_prefer_the_start_of_a_slot() {
        let key = |key: &str| keys::record_key(Database::new(0), key.as_bytes());
        let (slot, db) = (keys::slot_start, Database::new(200));
        let foo = keys::slot(b"foo");
        let (start, end) = (slot(0), slot(keys::SLOTS));
        for (start, end, near, expected) in [
            // The whole keyspace: the next slot, or the one named.
            (start.clone(), end.clone(), key("foo"), Some(slot(foo + 1))),
            (start.clone(), end.clone(), slot(foo), Some(slot(foo))),
            (Bytes::new(), Bytes::new(), key("foo"), Some(slot(foo + 1))),
            // The last slot of the range: before it.
            (start.clone(), slot(foo + 1), key("foo"), Some(slot(foo))),
            // A single slot: at the key.
            (slot(foo), slot(foo + 1), key("foo"), Some(key("foo"))),
            (slot(foo), slot(foo + 1), slot(foo), None),
            (key("foo"), slot(foo + 1), key("foo"), None),
            // In another database.
            (
                end.clone(),
                Bytes::new(),
                keys::record_key(db, b"foo"),
                Some(db.slot_start(foo + 1)),
            ),
            (
                start.clone(),
                Bytes::new(),
                db.slot_start(0),
                Some(db.slot_start(0)),
            ),
            // Outside of Redis.
            (
                Bytes::from("\x10"),
                Bytes::new(),
                Bytes::from("\x11"),
                Some(slot(0)),
            ),
            (
                slot(5),
                Bytes::new(),
                Bytes::from("\x40"),
                Some(keys::all_databases().end),
            ),
            // Among the records of another model.
            (end.clone(), Bytes::new(), Bytes::from("\x40\x01"), None),
        ] {
            assert_eq!(
                RedisModel.split_key(&start, &end, &near),
                expected,
                "[{start:?}, {end:?}) near {near:?}"
            );
        }
    }

    #[test]
    fn splits_never_separate_the_records_of_a_key() {
        let foo = keys::slot(b"foo");
        let (start, end) = (keys::slot_start(foo), keys::slot_start(foo + 1));
        let record = keys::record_key(Database::new(0), b"foo");
        let after = keys::after_user_key(&record);
        let element = Bytes::from([&record[..], b"element"].concat());
        let split = |start: &[u8], end: &[u8]| RedisModel.split_key(start, end, &element);
        assert_eq!(split(&start, &end), Some(after.clone()));
        assert_eq!(split(&start, &after), Some(record.clone()));
        assert_eq!(split(&record, &after), None);
    }

    proptest! {
        #[test]
        fn splits_lie_inside_and_beside_keys(
            mut cuts in proptest::collection::vec("[a-c]{1,2}", 2),
            near in "[a-c]{1,2}",
            sub in proptest::collection::vec(any::<u8>(), 0..3),
        ) {
            // One slot, so that the cut has to be found among its keys.
            cuts.sort();
            let key = |name: &str| keys::record_key(Database::new(0), format!("{{t}}{name}").as_bytes());
            let (start, end) = (key(&cuts[0]), key(&cuts[1]));
            let near = [&key(&near)[..], &sub].concat();
            if let Some(cut) = RedisModel.split_key(&start, &end, &near) {
                prop_assert!(start < cut && cut < end);
                prop_assert_eq!(RedisModel.lock_key(&cut), &cut[..]);
            }
        }
    }
}
