//! Transactions: `WATCH`, and the commands of an `EXEC` as one evaluation.
//!
//! The router queues the commands after `MULTI`, and sends them to the leader of the one range that holds all keys:
//!
//! ```text
//! \0EXEC | number of watched keys | (record key | stamp) × number | (command) × any number
//! ```
//!
//! Each command is encoded as if it were sent alone ([`command_codec`]), with its own database and
//! protocol. The reply has a null in the place of each command that the router answers itself.
//!
//! If the keys lie in several ranges, each gets its share of the commands, and the router puts the replies together. Two
//! more commands serve that:
//!
//! ```text
//! \0LOOK | number of lock keys | (record key | stamp, or nothing) × number | (command) × any number
//! \0ABSENT | key × any number
//! ```
//!
//! `\0LOOK` reads. It watches the keys without a stamp, and answers the stamp of this evaluation before the replies. A
//! `\0EXEC` with these stamps and no commands then says whether all is still as it was. `\0ABSENT` refuses the
//! transaction if one of the keys exists.
//!
//! Invariants:
//! - All commands are evaluated over one view, each on top of the writes of those before it. No
//!   command of another connection comes between them. All their writes are one entry of the log.
//! - If it replies with an error of its own, or with a null, the whole transaction is [refused](rangekv_model::eval::Txn::refuse).
//! - As in Redis, a command that fails writes nothing, and its error is its element of the reply.
//!   The other commands take effect.
//! - Unless every watched key is certainly unchanged since its `WATCH`, no command runs and the
//!   reply is a null:
//!   1. The stamp names the evaluation, and its leader, that answered the `WATCH` ([`WatchTracker`]).
//!      Only this leader knows, in memory, what was written since. Any other leader refuses, and so
//!      does the same one after a split or merge. A digest of the value would not be enough: a
//!      value that changed and changed back may have been read in between.
//!   2. Every record that an evaluation writes or removes counts, including elements of collections,
//!      but not garbage. As in Redis, it counts even if its value stays the same. So `DEL` followed by
//!      a new value is a conflict, and so is a write of the same connection before `MULTI`.
//!   3. `WATCH` removes an expired record as part of its own evaluation. So an expired record that
//!      `EXEC` meets has expired after the `WATCH`. That is a conflict, and `EXEC` removes the record too.
//! - False conflicts are possible: after a change of leader, a split or a merge, after a large flush
//!   of the key's database, or when a leader has too many keys of that database to remember. A real conflict is never missed.
//!
//! [`WatchTracker`]: rangekv_model::eval::WatchTracker

use super::call::{CommandCall, CommandResult};
use super::command_codec::{self, DecodedCommand};
use super::error::CommandError;
use super::number::parse_int;
use super::reply::{self, ReplyWriter};
use super::{CommandRunResult, WRITTEN_BYTES_MAX};
use crate::closed_databases;
use crate::internal::InternalCommand;
use crate::layout::keys::Database;
use crate::layout::value::ValueRecord;
use crate::table::action::{RouterAction, TransactionCommand};
use crate::table::cross_range_plan::CrossRangePlan;
use crate::table::key_specs::{CHANGES, KeyAccessModes, MovableKeys};
use crate::table::spec::{self, CommandFlags, CommandGroup, CommandScope, CommandSpec};
use crate::table::{row_builders, subcommands};
use bytes::Bytes;
use rangekv_model::eval::View;

/// The most commands of one transaction. Their seeds must differ in their lowest 20 bits.
pub const COMMANDS_MAX: usize = 1 << 17;

/// The most bytes of all replies to one transaction.
const REPLIES_BYTES_MAX: usize = 201 << 20;

const MALFORMED: CommandError = CommandError::Of("ERR malformed transaction");

/// The command that carries a read-only transaction.
pub static READS: CommandSpec = sent_as(CommandFlags::READONLY);

/// The command that carries a transaction that may write.
pub static WRITES: CommandSpec = sent_as(CommandFlags::WRITE);

const fn sent_as(flags: CommandFlags) -> CommandSpec {
    let keys = row_builders::movable(
        row_builders::NOWHERE,
        MovableKeys::Transaction,
        KeyAccessModes::All(CHANGES),
        CrossRangePlan::BySession,
    );
    let docs = (
        CommandGroup::Transactions,
        "1.2.0",
        "A transaction on its way to a range.",
    );
    row_builders::in_range("exec", -2, flags, keys, evaluate, docs)
        .with_action(RouterAction::Multi(TransactionCommand::Exec))
}

/// Whether the router answers a queued command, rather than the range. The command has its place in
/// the transaction nevertheless.
pub fn is_answered_by_router(args: &[Bytes]) -> bool {
    args.first().is_none_or(|name| {
        !InternalCommand::is_reserved(name)
            && spec::lookup(name).is_none_or(|spec| is_for_router(spec, args))
    })
}

/// As [`is_answered_by_router`], for a command that has been looked up.
pub fn is_for_router(spec: &'static CommandSpec, args: &[Bytes]) -> bool {
    let scope = subcommands::row(spec, args).scope;
    matches!(scope, CommandScope::Connection | CommandScope::Node)
}

/// The arguments that carry a transaction. `watched` are record keys with their stamps; `commands` are encoded.
pub fn arguments(watched: &[(Bytes, Bytes)], commands: Vec<Bytes>) -> Vec<Bytes> {
    let mut args = Vec::with_capacity(2 + 2 * watched.len() + commands.len());
    args.push(InternalCommand::Exec.arg());
    args.push(watched.len().to_string().into());
    for (key, stamp) in watched {
        args.extend([key.clone(), stamp.clone()]);
    }
    args.extend(commands);
    args
}

/// The arguments that carry one range's share of a transaction that only reads. `lock_keys` are record keys. Those with an empty
/// stamp are watched from now on.
pub fn optimistic_read_arguments(lock_keys: &[(Bytes, Bytes)], commands: Vec<Bytes>) -> Vec<Bytes> {
    let mut args = arguments(lock_keys, commands);
    args[0] = InternalCommand::OptimisticRead.arg();
    args
}

/// Splits [`arguments`] into the keys and stamps, in turn, and the commands. `None` if they are malformed.
pub(crate) fn parts(args: &[Bytes]) -> Option<(&[Bytes], &[Bytes])> {
    let count = usize::try_from(parse_int(args.get(1)?)?).ok()?;
    args[2..].split_at_checked(count.checked_mul(2)?)
}

/// The watched keys in [`arguments`], with their stamps; `None` if they are malformed.
pub fn watched(args: &[Bytes]) -> Option<Vec<(Bytes, Bytes)>> {
    let (watched, _) = parts(args)?;
    let pair = |pair: &[Bytes; 2]| (pair[0].clone(), pair[1].clone());
    Some(watched.as_chunks().0.iter().map(pair).collect())
}

/// The commands in [`arguments`]; `None` if they are malformed.
pub fn commands(args: &[Bytes]) -> Option<Vec<DecodedCommand>> {
    let (_, commands) = parts(args)?;
    let decode = |command| command_codec::decode_command(command).ok();
    commands.iter().map(decode).collect()
}

/// Whether one of the commands in [`arguments`] may make the data larger.
pub(crate) fn may_grow(args: &[Bytes]) -> bool {
    let commands = commands(args).unwrap_or_default();
    commands.iter().any(|it| crate::may_grow(&it.args))
}

/// Whether a transaction has a command of a kind. `kind` gets the command and its first argument, which may be empty.
pub fn has(args: &[Bytes], kind: impl Fn(&'static CommandSpec, &[u8]) -> bool) -> bool {
    let (_, commands) = parts(args).unwrap_or_default();
    commands.iter().any(|command| {
        command_codec::beginning(command).is_some_and(|(_, _, name, first)| {
            spec::lookup(name).is_some_and(|spec| kind(spec, first))
        })
    })
}

/// The record keys that a transaction reads or writes, watched ones included. Of several commands in a row that use the
/// same key, one counts. A worker and a frontend go through 100,000 commands here while others wait, so commands with one
/// key, which most are, are not decoded.
pub(crate) fn record_keys(_: Database, args: &[Bytes]) -> Vec<Bytes> {
    let Some((watched, commands)) = parts(args) else {
        return Vec::new();
    };
    let mut keys: Vec<Bytes> = watched.iter().step_by(2).cloned().collect();
    let mut last = None;
    for command in commands {
        if let Some(key) = only_key(command) {
            if last != Some(key) {
                keys.push(crate::layout::keys::record_key(key.0, key.1));
                last = Some(key);
            }
            continue;
        }
        let Ok(command) = command_codec::decode_command(command) else {
            return Vec::new();
        };
        if !is_answered_by_router(&command.args) {
            keys.extend(super::record_keys(command.db, &command.args));
            last = None;
        }
    }
    keys
}

/// Database and name of the key, if a range evaluates the command, and it has no other key.
fn only_key(command: &[u8]) -> Option<(Database, &[u8])> {
    let (db, count, name, key) = command_codec::beginning(command)?;
    let spec = spec::lookup(name)?;
    let is_simple = spec.scope == CommandScope::Data
        && spec.first_key == 1
        && count > 1
        && !spec.flags.contains(CommandFlags::CONTAINER)
        && !spec.may_have_several_keys(count);
    is_simple.then_some((db, key))
}

/// `WATCH key …`: the stamp of this evaluation, for the router.
pub(crate) fn watch(call: &mut CommandCall) -> CommandResult {
    let mut stamp = None;
    for index in 1..call.args.len() {
        let key = call.key(index);
        call.read(&key);
        stamp = call.txn.watch(key);
    }
    let stamp = stamp.ok_or(CommandError::Of("ERR only a leader can watch keys"))?;
    Ok(reply::bulk(&stamp))
}

/// Evaluates a transaction.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let outcome = execute(call);
    if outcome.is_err() {
        call.txn.refuse();
    }
    outcome
}

/// `\0LOOK`: the stamp, and the reply of [`evaluate`].
pub(crate) fn optimistic_read(call: &mut CommandCall) -> CommandResult {
    let (lock_keys, _) = parts(call.args).ok_or(MALFORMED)?;
    let mut stamp = None;
    let (pairs, _) = lock_keys.as_chunks();
    for [key, _] in pairs.iter().filter(|[_, stamp]| stamp.is_empty()) {
        call.read(key);
        stamp = call.txn.watch(key.clone());
    }
    let stamp = stamp.ok_or(CommandError::Of("ERR only a leader can watch keys"))?;
    let replies = evaluate(call)?;
    if call.txn.is_refused() && replies == closed_databases::refusal() {
        return Ok(replies);
    }
    let mut both = ReplyWriter::with_capacity(call.protocol, stamp.len() + replies.len() + 32);
    both.array(2).bulk(&stamp).raw(&replies);
    Ok(both.finish())
}

/// `\0ABSENT key …`: 1 if none of the keys exists. Otherwise the transaction is refused.
pub(crate) fn absent(call: &mut CommandCall) -> CommandResult {
    for index in 1..call.args.len() {
        let key = call.key(index);
        if call.read(&key).is_some() {
            call.txn.refuse();
            return Ok(reply::int(0));
        }
    }
    Ok(reply::int(1))
}

fn execute(call: &mut CommandCall) -> CommandResult {
    let (watched, commands) = parts(call.args).ok_or(MALFORMED)?;
    if commands.len() > COMMANDS_MAX {
        return Err(CommandError::Of("ERR too many commands in a transaction"));
    }
    for [key, stamp] in watched.as_chunks().0 {
        call.contains(key).ok_or(CommandError::OutsideRange)?;
        if stamp.is_empty() {
            continue;
        }
        if crate::layout::keys::is_interleaved(key)
            || !call.txn.is_unchanged(key, stamp)
            || remove_if_expired(call, key)
        {
            call.txn.refuse();
            return Ok(reply::nil_array(call.protocol));
        }
    }
    let mut seeds = 0;
    let mut replies = ReplyWriter::new(call.protocol);
    replies.array(commands.len());
    let mut bytes = 0;
    // Decoded one by one: a worker that gives up a large transaction has not looked at all of it.
    for command in commands {
        let Ok(command) = command_codec::decode_command(command) else {
            call.txn.clear();
            return Err(MALFORMED);
        };
        if is_answered_by_router(&command.args) {
            replies.nil();
            continue;
        }
        let context = call.context.for_sub_command(seeds);
        let mut txn = call.txn.nested();
        let ran = super::run(&context, &command, &mut txn);
        // A script takes more than one.
        seeds += u64::from(txn.seeds());
        let done = txn.into_done();
        let CommandRunResult::Done(reply) = ran else {
            call.outside = true;
            return Err(CommandError::OutsideRange);
        };
        call.txn.take_over(done);
        call.txn.take_seeds(seeds as u32);
        if seeds > COMMANDS_MAX as u64 {
            call.txn.clear();
            return Err(CommandError::Of("ERR too many commands in a transaction"));
        }
        if call.txn.is_refused() {
            call.txn.clear();
            return Ok(reply);
        }
        bytes += reply.len();
        if bytes > REPLIES_BYTES_MAX {
            call.txn.clear();
            return Err(CommandError::Of(
                "ERR the replies to the transaction exceed 200 MiB, nothing was executed",
            ));
        }
        if call.txn.size().1 > 2 * WRITTEN_BYTES_MAX {
            call.txn.clear();
            return Err(CommandError::TooMuch);
        }
        replies.raw(&reply);
    }
    Ok(replies.finish())
}

/// Whether there was an expired record at a key. It is removed (expired-means-removed).
fn remove_if_expired(call: &mut CommandCall, key: &Bytes) -> bool {
    let is_expired = |record| ValueRecord::parse(record).is_expired(call.context.now_ms);
    call.txn.get(key).is_some_and(is_expired) && call.inspect(key).is_none()
}

#[cfg(test)]
mod tests {
    use super::super::RedisModel;
    use super::super::harness::Keyspace;
    use super::*;
    use crate::layout::keys;
    use command_codec::{RespVersion, encode_command};
    use rangekv_model::eval::{EvalContext, Evaluator, Txn, WatchTracker, attempt};
    use std::collections::{BTreeMap, BTreeSet};

    fn encoded(line: &str) -> Bytes {
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        encode_command(RespVersion::Resp2, Database::new(0), &args)
    }

    fn exec(keyspace: &mut Keyspace, lines: &[&str]) -> String {
        let args = arguments(&[], lines.iter().map(|line| encoded(line)).collect());
        String::from_utf8_lossy(&keyspace.run_args(&args)).replace("\r\n", " ")
    }

    #[test]
    fn commands_see_those_before_them_and_errors_are_elements() {
        let mut keyspace = Keyspace::new();
        let lines = ["SET k 1", "INCR k", "LPUSH k x", "PING", "GET k"];
        assert_eq!(
            exec(&mut keyspace, &lines),
            "*5 +OK :2 -WRONGTYPE Operation against a key holding the wrong kind of value $-1 \
             $1 2 "
        );
        assert_eq!(keyspace.writes, 1);
        assert_eq!(exec(&mut keyspace, &[]), "*0 ");
    }

    #[test]
    fn a_key_outside_the_range_undoes_all() {
        let mut keyspace = Keyspace::new();
        keyspace.end = keys::slot_start(keys::slot(b"mykey"));
        let reply = exec(&mut keyspace, &["SET foo 1", "SET mykey 1"]);
        assert!(reply.starts_with("-ERR a key of this command"), "{reply}");
        assert_eq!(keyspace.writes, 0);
        let lines = ["SET foo 1", "RPUSH foo1 a", "SORT foo1 BY mykey*"];
        let args = arguments(&[], lines.map(encoded).to_vec());
        assert_eq!(record_keys(Database::new(0), &args).len(), 3);
    }

    #[test]
    fn keys_of_a_transaction_are_those_of_its_commands() {
        for spec in spec::all() {
            for count in spec.arity.unsigned_abs().into()..8_usize {
                let more = (1..count).map(|n| Bytes::from(n.to_string()));
                let args: Vec<Bytes> = [Bytes::from(spec.name)].into_iter().chain(more).collect();
                let mut wanted = spec::record_keys(spec, Database::new(3), &args);
                if is_answered_by_router(&args) {
                    wanted.clear();
                }
                let command = encode_command(RespVersion::Resp2, Database::new(3), &args);
                // The second one, in a row with the first, adds nothing.
                let twice = arguments(&[], vec![command.clone(), command]);
                let mut found = record_keys(Database::new(0), &twice);
                found.truncate(wanted.len());
                assert_eq!(found, wanted, "{args:?}");
            }
        }
    }

    #[test]
    fn collections_made_in_one_transaction_have_versions_of_their_own() {
        let mut keyspace = Keyspace::new();
        let lines: Vec<String> = (0..100)
            .flat_map(|_| ["DEL s".to_owned(), "RPUSH s a b".to_owned()])
            .collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        let mut versions = BTreeSet::new();
        exec(&mut keyspace, &lines);
        for key in keyspace.records.keys() {
            versions.extend(keys::element_version(key));
        }
        assert_eq!(versions.len(), 100);
        assert_eq!(keyspace.run("LLEN s"), ":2 ");
    }

    /// Says of only one key that it is unchanged.
    struct Only(Bytes);

    impl WatchTracker for Only {
        fn stamp(&self) -> Bytes {
            Bytes::from_static(b"now")
        }
        fn unchanged(&self, lock_key: &[u8], stamp: &[u8]) -> bool {
            lock_key == self.0 && stamp == b"now"
        }
    }

    /// The store leaves slow evaluations to other threads. It knows them by their steps.
    #[test]
    fn work_without_reads_is_bounded_too_also_in_transactions() {
        let mut keyspace = Keyspace::new();
        let long = "ab".repeat(1000);
        let (a, b) = (format!("SET {{k}}a {long}"), format!("SET {{k}}b {long}"));
        for line in ["SADD {k}s x", "HSET {k}h x 1", "ZADD {k}z 1 x", &a, &b] {
            keyspace.run(line);
        }
        let context = EvalContext {
            now_ms: 1,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: 0,
            start: &keyspace.start,
            end: &keyspace.end,
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        for line in [
            "SRANDMEMBER {k}s -100000",
            "HRANDFIELD {k}h -100000 WITHVALUES",
            "ZRANDMEMBER {k}z -100000",
            "LCS {k}a {k}b LEN",
        ] {
            let command = encoded(line);
            let transaction = arguments(&[], vec![command.clone()]);
            for command in [
                command,
                encode_command(RespVersion::Resp2, Database::new(0), &transaction),
            ] {
                let mut txn = Txn::new(&keyspace.records).with_steps(1000);
                let reply = attempt(|| RedisModel.evaluate(&context, &command, &mut txn));
                assert_eq!(reply, None, "{line}");
            }
        }
    }

    #[test]
    fn what_is_watched_is_compared_before_anything_is_done() {
        let key = |name: &str| keys::record_key(Database::new(0), name.as_bytes());
        let memory = Only(key("k"));
        let expiring = crate::layout::value::string(0, Some(1000), &[b"x"]);
        let records = BTreeMap::from([(key("k"), expiring)]);
        let ask = |now_ms, command: &Bytes, memory: Option<&Only>| {
            let context = EvalContext {
                now_ms,
                uncertainty_ms: 0,
                latest_ms: now_ms,
                seed: 0,
                start: &keys::slot_start(0),
                end: &keys::slot_start(keys::SLOTS),
                cluster: rangekv_proto::ClusterVersion::CURRENT,
                cache: None,
            };
            let mut txn = Txn::new(&records);
            if let Some(memory) = memory {
                txn = txn.with_watches(memory);
            }
            let reply = RedisModel.evaluate(&context, command, &mut txn);
            let (watched, read_only) = (txn.take_watched(), txn.is_read_only());
            (reply, watched, read_only, txn.into_writes().len())
        };
        let watch = ask(999, &encoded("WATCH k l"), Some(&memory));
        assert_eq!(
            watch,
            (
                "$3\r\nnow\r\n".into(),
                vec![key("k"), key("l")],
                true,
                0usize
            )
        );
        // Expired keys are removed before the stamp is given.
        assert_eq!(ask(1000, &encoded("WATCH k"), Some(&memory)).3, 1);
        // No leader remembers writes here: the reply must not be used.
        assert!(!ask(999, &encoded("WATCH k"), None).2);

        let exec = |watched: &[(&str, &str)]| {
            let watched: Vec<(Bytes, Bytes)> = watched
                .iter()
                .map(|(name, stamp)| (key(name), Bytes::copy_from_slice(stamp.as_bytes())))
                .collect();
            let args = arguments(&watched, vec![encoded("SET m 1")]);
            encode_command(RespVersion::Resp2, Database::new(0), &args)
        };
        for (now_ms, watched, done) in [
            (999, &[("k", "now")][..], true),
            (1000, &[("k", "now")], false),
            (999, &[("k", "then")], false),
            (999, &[("k", "now"), ("l", "now")], false),
            (999, &[], true),
        ] {
            let (reply, _, _, writes) = ask(now_ms, &exec(watched), Some(&memory));
            let expected = if done { "*1\r\n+OK\r\n" } else { "*-1\r\n" };
            // At 1000, the one write removes the expired key.
            let written = usize::from(done || now_ms == 1000);
            assert_eq!((&reply[..], writes), (expected.as_bytes(), written));
        }
        assert!(!ask(999, &exec(&[("k", "now")]), None).2);
    }
}
