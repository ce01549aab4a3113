//! Commands while some databases are closed, because a restore or an import loads them.
//!
//! Invariant (closed-while-loading): no command reads or writes a record of a closed database, and the sweep passes it by.
//! A command that runs there, or names a key there, gets `LOADING`, as from a Redis that reads its file.

use crate::codec::{self, Command};
use crate::internal::{flush, Internal};
use crate::layout::keys;
use crate::{exec, reply, RedisModel};
use bytes::Bytes;
use rangekv_model::eval::{Context, Evaluator, Txn};

/// A bit for each of the 16 databases.
pub const ALL_DATABASES: u32 = (1 << keys::DATABASES) - 1;

/// The bit for the libraries of functions.
pub const FUNCTIONS: u32 = 1 << keys::DATABASES;

/// Evaluates a command as [`RedisModel`] does, unless it touches what a bit of `closed` stands for.
#[cold]
pub fn evaluate(closed: u32, context: &Context<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
    let is_closed = |key: &Bytes| closed & bit_of(key) != 0;
    let databases = codec::decode_command(command).map_or(0, |command| databases(&command));
    if databases & closed == 0 && !RedisModel.named(command).iter().any(is_closed) {
        txn.close(closed);
        let reply = RedisModel.evaluate(context, command, txn);
        // Scripts find their keys by themselves.
        if !txn.written().any(is_closed) {
            return reply;
        }
    }
    txn.clear();
    txn.refuse();
    refusal()
}

/// The reply to a command on a closed database.
pub fn refusal() -> Bytes {
    reply::error("LOADING RangeKV is loading the dataset: a restore or an import is under way")
}

/// The first key behind the closed database's part of a slot, if `key` lies in one.
pub(crate) fn behind(closed: u32, key: &[u8]) -> Option<Bytes> {
    let (slot, db) = keys::slot_and_database(key).filter(|(_, db)| closed & 1 << db != 0)?;
    Some(keys::database_start(slot, db + 1))
}

fn bit_of(key: &[u8]) -> u32 {
    match keys::slot_and_database(key) {
        Some((_, db)) => 1 << db,
        None if key == keys::FUNCTIONS => FUNCTIONS,
        None => 0,
    }
}

/// The databases on which a command runs.
fn databases(command: &Command) -> u32 {
    match command.args.first().and_then(|name| Internal::parse(name)) {
        Some(Internal::Exec | Internal::OptimisticRead) => {
            let commands = exec::commands(&command.args).unwrap_or_default();
            commands.iter().fold(0, |all, one| all | databases(one))
        }
        Some(Internal::Flush) if flush::is_of_all(&command.args) => ALL_DATABASES,
        Some(Internal::Sweep | Internal::Metrics) => 0,
        Some(internal) if internal.names_records() => 0,
        _ => 1 << command.db,
    }
}
