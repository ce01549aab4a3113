//! What an import evaluates: the chunks of a snapshot, and the commands that Redis sends to its replicas.
//!
//! The importer is a replica of its source. It evaluates over records of its own, which are the whole keyspace, and sends the
//! writes to the cluster. So no command needs a transaction across ranges, and none runs twice.
//! It has all 256 databases.
//!
//! Invariant (source-decides-expiry): expiry times are stored and not heeded. Only the source's `DEL` removes a key. Otherwise a key
//! whose renewal is still on its way would be lost for good.

use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::error::CommandError;
use crate::internal::{InternalCommand, gc};
use crate::layout::keys::{self, ClosedDatabases, Database, DatabaseLayout, DatabaseSet};
use crate::number::parse_int;
use crate::rdb::file::RdbValueChunk;
use crate::table::action::{
    BroadcastCommand, ConnectionCommand, CrossNodeCommand, KeyspaceCommand, RouterAction,
    ServerCommand,
};
use crate::table::cross_range_plan::{CrossRangePlan, ValueTransferKind};
use crate::table::spec;
use crate::types::data_type;
use crate::types::stream::replication_forms;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};

/// The kind of a command in the replication stream.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplicatedCommandKind {
    /// It changes no data, like `PING`, `PUBLISH` and `MULTI`.
    Nothing,
    /// The following commands are for this database.
    Select(u64),
    /// It removes all keys of the selected database.
    FlushDatabase,
    /// It removes all keys.
    FlushAll,
    /// It changes these keys, by [`run`]. The first one is the first in the command.
    Keys(Vec<Bytes>),
    /// It changes the libraries of functions, by [`run_function`].
    Functions,
    /// It exchanges these databases, which RangeKV can't do.
    Swap([u64; 2]),
    /// It is a script, which Redis 6.2 can be told to send instead of its writes.
    Script,
    /// RangeKV does not have the command.
    Unsupported,
}

/// What a command means. `args` is not empty.
pub fn meaning(args: &[Bytes]) -> ReplicatedCommandKind {
    use ReplicatedCommandKind::*;
    let Some(spec) = spec::lookup(&args[0]).filter(|spec| spec.accepts(args.len())) else {
        return Unsupported;
    };
    let (one, other) = (|| database(&args[1]), || database(&args[2]));
    match spec.action {
        RouterAction::Forward if matches!(spec.plan, CrossRangePlan::Script) => Script,
        RouterAction::Forward | RouterAction::Get => {
            let name = |key: &Bytes| Some(keys::decode(key)?.2.into_owned().into());
            let keys = spec::record_keys(spec, DatabaseLayout::WIDEST.first(), args);
            Keys(keys.iter().filter_map(name).collect())
        }
        RouterAction::Local(ConnectionCommand::Select) => one().map_or(Unsupported, Select),
        RouterAction::Keyspace(KeyspaceCommand::FlushDb) => FlushDatabase,
        RouterAction::Keyspace(KeyspaceCommand::FlushAll) => FlushAll,
        RouterAction::Node(CrossNodeCommand::Function) => Functions,
        RouterAction::Server(ServerCommand::SwapDb) if args[1] == args[2] => Nothing,
        RouterAction::Server(ServerCommand::SwapDb) => match (one(), other()) {
            (Some(one), Some(other)) => Swap([one, other]),
            _ => Unsupported,
        },
        // Clients load their scripts again after `NOSCRIPT`.
        RouterAction::Broadcast(BroadcastCommand::Publish(_) | BroadcastCommand::Scripts)
        | RouterAction::Local(ConnectionCommand::Ping)
        | RouterAction::Server(ServerCommand::ReplConf)
        | RouterAction::Multi(_) => Nothing,
        _ => Unsupported,
    }
}

fn database(typed: &[u8]) -> Option<u64> {
    parse_int(typed)?.try_into().ok()
}

/// The database to which a command takes a value, if it names one.
pub fn other_database(args: &[Bytes]) -> Option<u64> {
    match spec::lookup(&args[0])?.plan {
        CrossRangePlan::Transfer(ValueTransferKind::Move) => database(args.get(2)?),
        CrossRangePlan::Transfer(ValueTransferKind::Copy) => {
            let mut options = args.get(3..)?.windows(2);
            let option = options.rfind(|it| it[0].eq_ignore_ascii_case(b"db"))?;
            database(&option[1])
        }
        _ => None,
    }
}

/// Whether an error of [`run`] is what a value causes that was left out: when it is renamed, or restored.
pub fn is_about_skipped(error: &str) -> bool {
    error.starts_with("ERR no such key") || error.starts_with("ERR Bad data format")
}

/// Whether RangeKV has a command of this name that can do all that Redis's does.
pub fn has_command(name: &[u8]) -> bool {
    spec::lookup(name).is_some_and(|spec| {
        !matches!(
            spec.action,
            RouterAction::Server(ServerCommand::SwapDb)
                | RouterAction::Node(CrossNodeCommand::Search(_))
        ) || spec.is_readonly()
    })
}

/// The error is the text of the reply. The caller then drops the writes.
fn evaluate(
    (context, txn): (&EvalContext<'_>, &mut Txn<'_>),
    (db, args): (Database, &[Bytes]),
    handler: impl FnOnce(&mut CommandCall) -> CommandResult,
) -> Result<(), String> {
    let db = Database {
        layout: DatabaseLayout::WIDEST,
        ..db
    };
    txn.close(ClosedDatabases {
        loading: DatabaseSet::ALL,
        ..ClosedDatabases::default()
    });
    let mut call = CommandCall::new(context, RespVersion::Resp2, db, args, txn);
    let outcome = handler(&mut call);
    match &outcome.unwrap_or_else(|error| CommandError::to_reply(&error))[..] {
        [b'-', error @ ..] => Err(String::from_utf8_lossy(error.trim_ascii_end()).into_owned()),
        _ => Ok(()),
    }
}

/// Runs a command on keys of the database `db`. Times in it count from `context.now_ms`. The error is the text of the reply.
pub fn run(
    context: &EvalContext<'_>,
    db: Database,
    args: &[Bytes],
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    match replication_forms::for_clients(args) {
        None => evaluate((context, txn), (db, args), crate::dispatch),
        Some(commands) => commands
            .iter()
            .try_for_each(|args| evaluate((context, txn), (db, args), crate::dispatch)),
    }
}

/// Runs `FUNCTION` with these arguments, of which the first is the subcommand.
pub fn run_function(
    context: &EvalContext<'_>,
    args: &[Bytes],
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    let args = [&[InternalCommand::Function.arg()], args].concat();
    run(context, Database::ZERO, &args, txn)
}

/// Stores a chunk of a value in the database `db`. The first chunk replaces whatever is there.
pub fn put(
    context: &EvalContext<'_>,
    db: Database,
    chunk: RdbValueChunk,
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    evaluate((context, txn), (db, &[]), |call| {
        let key = keys::record_key(call.db, &chunk.name.key);
        if chunk.is_first {
            data_type::restore(call, &key, chunk.expires_at_ms, chunk.content)?;
        } else {
            data_type::extend(call, &key, chunk.content)?;
        }
        Ok(Bytes::new())
    })
}

/// Removes the elements of deleted values among so many records from `start` on. Returns where to go on; empty = from the
/// beginning.
pub fn collect_garbage(
    context: &EvalContext<'_>,
    start: &Bytes,
    records: u32,
    txn: &mut Txn<'_>,
) -> Bytes {
    let context = EvalContext {
        now_ms: 0,
        ..*context
    };
    let command = gc::command(DatabaseLayout::WIDEST, start, records);
    let page = gc::GcPageResult::parse(&crate::RedisModel.evaluate(&context, &command, txn));
    page.expect("garbage collection has no errors").next
}
