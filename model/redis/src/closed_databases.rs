//! Commands while some databases are closed, because a restore or an import loads them.
//!
//! Invariant (closed-while-loading): no command reads or writes a record of a closed database, and garbage collection passes it by.
//! A command that runs there, or names a key there, gets `LOADING`, as from a Redis that reads its file.

use crate::command_codec::{self, DecodedCommand};
use crate::error::CommandError;
use crate::internal::{InternalCommand, flush};
use crate::layout::keys::{self, ClosedDatabases};
use crate::{RedisModel, exec};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};

const REFUSAL: CommandError =
    CommandError::Of("LOADING RangeKV is loading the dataset: a restore or an import is under way");

/// Evaluates a command as [`RedisModel`] does, unless it touches what is `closed`.
#[inline]
pub fn evaluate(
    closed: ClosedDatabases,
    context: &EvalContext<'_>,
    command: &Bytes,
    txn: &mut Txn<'_>,
) -> Bytes {
    if closed == ClosedDatabases::default() {
        return RedisModel.evaluate(context, command, txn);
    }
    evaluate_checked(closed, context, command, txn)
}

#[cold]
fn evaluate_checked(
    closed: ClosedDatabases,
    context: &EvalContext<'_>,
    command: &Bytes,
    txn: &mut Txn<'_>,
) -> Bytes {
    if !command_codec::decode_command(command).is_ok_and(|command| touches(closed, &command)) {
        txn.close(closed);
        let reply = RedisModel.evaluate(context, command, txn);
        // Scripts find their keys by themselves.
        if !txn.written().any(|key| has_record(closed, key)) {
            return reply;
        }
    }
    refuse(txn).to_reply()
}

/// The reply to a command on a closed database.
pub fn refusal() -> Bytes {
    REFUSAL.to_reply()
}

/// Leaves an evaluation without effect. Returns the error of a [`refusal`].
pub(crate) fn refuse(txn: &mut Txn<'_>) -> CommandError {
    txn.clear();
    txn.refuse();
    REFUSAL
}

/// Whether a command runs in a closed database, or names a closed record.
pub(crate) fn touches(closed: ClosedDatabases, command: &DecodedCommand) -> bool {
    let named = crate::record_keys(command.db, &command.args);
    runs_in(closed, command) || named.iter().any(|key| has_record(closed, key))
}

fn has_record(closed: ClosedDatabases, key: &[u8]) -> bool {
    match keys::slot_and_database(key) {
        Some((_, db)) => closed.contains(db),
        None => closed.functions && key == keys::FUNCTIONS,
    }
}

fn runs_in(closed: ClosedDatabases, command: &DecodedCommand) -> bool {
    let name = command.args.first();
    match name.and_then(|name| InternalCommand::parse(name)) {
        Some(InternalCommand::Exec | InternalCommand::OptimisticRead) => {
            let commands = exec::commands(&command.args).unwrap_or_default();
            commands.iter().any(|one| runs_in(closed, one))
        }
        Some(InternalCommand::Flush) if flush::is_of_all(&command.args) => {
            !closed.loading.is_empty()
        }
        Some(
            InternalCommand::Metrics
            | InternalCommand::Gc
            | InternalCommand::ClearVersion
            | InternalCommand::Evict,
        ) => false,
        Some(internal) if internal.names_records() => false,
        _ => closed.contains(command.db),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    /// Such a gateway runs release 0.2.0, and has slept through the end of the migration.
    #[test]
    fn a_gateway_with_the_interleaved_layout_changes_no_other_database() {
        let mut keyspace = Keyspace::new();
        for db in [3, 0] {
            keyspace.db = db;
            keyspace.run("MSET k v l v");
        }
        keyspace.run("DEL l");
        let before = keyspace.records.clone();
        keyspace.layout = Some(command_codec::SHORT_HEADER_LAYOUT);
        for line in [
            "\0FLUSH  10 ALL",
            "COPY k l DB 3 REPLACE",
            "EVAL redis.call('select',3) 0",
        ] {
            assert!(keyspace.run(line).starts_with('-'), "{line}");
        }
        let interleaved = Bytes::from_static(b"\x20\x00\x00\x03k\0\x01");
        let wait = [
            InternalCommand::Await.arg(),
            "blpop".into(),
            "0".into(),
            interleaved,
        ];
        assert_eq!(keyspace.run_args(&wait), refusal());
        assert_eq!(keyspace.records, before);
    }
}
