//! Commands while some databases are closed, because a restore or an import loads them, or because they migrate.
//!
//! Invariant (closed-while-loading): no command reads or writes a record of a closed database, and the sweep passes it by.
//! A command that runs there, or names a key there, gets `LOADING`, as from a Redis that reads its file.
//!
//! The interleaved databases stay closed for good, which must cost nothing. So commands of the separate layout are not examined
//! here. Only whole record keys and the commands of a transaction could lead them to such a database, and their handlers refuse
//! those. A span that they clear may cover a migration's leftovers.

use crate::call::Call;
use crate::codec::{self, Command};
use crate::error::CommandError;
use crate::internal::{flush, Internal};
use crate::layout::keys::{self, ClosedDatabases, Layout};
use crate::{exec, RedisModel};
use bytes::Bytes;
use rangekv_model::eval::{Context, Evaluator, Txn};

const REFUSAL: CommandError = CommandError::Of(
    "LOADING RangeKV is loading the dataset: a restore or an import is under way, or a migration of databases",
);

/// Evaluates a command as [`RedisModel`] does, unless it touches what is `closed`.
#[inline]
pub fn evaluate(
    mut closed: ClosedDatabases,
    context: &Context<'_>,
    command: &Bytes,
    txn: &mut Txn<'_>,
) -> Bytes {
    closed.interleaved &= !codec::is_separate(command);
    if closed == ClosedDatabases::default() {
        return RedisModel.evaluate(context, command, txn);
    }
    evaluate_checked(closed, context, command, txn)
}

#[cold]
fn evaluate_checked(
    closed: ClosedDatabases,
    context: &Context<'_>,
    command: &Bytes,
    txn: &mut Txn<'_>,
) -> Bytes {
    if !codec::decode_command(command).is_ok_and(|command| touches(closed, &command)) {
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
pub(crate) fn touches(closed: ClosedDatabases, command: &Command) -> bool {
    let named = crate::record_keys(command.db, &command.args);
    runs_in(closed, command) || named.iter().any(|key| has_record(closed, key))
}

fn has_record(closed: ClosedDatabases, key: &[u8]) -> bool {
    match keys::slot_and_database(key) {
        Some((_, db)) => closed.contains(db),
        None => closed.functions && key == keys::FUNCTIONS,
    }
}

fn runs_in(closed: ClosedDatabases, command: &Command) -> bool {
    let is_frozen = closed.interleaved && command.db.layout == Layout::Interleaved;
    match command.args.first().and_then(|name| Internal::parse(name)) {
        Some(Internal::Exec | Internal::OptimisticRead) => {
            let commands = exec::commands(&command.args).unwrap_or_default();
            commands.iter().any(|one| runs_in(closed, one))
        }
        Some(Internal::Flush) if flush::is_of_all(&command.args) => {
            is_frozen || !closed.loading.is_empty()
        }
        Some(Internal::Metrics) => is_frozen,
        Some(Internal::Sweep) => false,
        Some(internal) if internal.names_records() => false,
        _ => closed.contains(command.db),
    }
}

impl Call<'_, '_> {
    /// Whether a record key is of an interleaved database that is frozen, or has migrated.
    pub fn is_frozen(&self, key: &[u8]) -> bool {
        keys::slot_and_database(key).is_some_and(|(_, db)| db.is_interleaved())
            && (self.db.layout != Layout::Interleaved || self.txn.closed().interleaved)
    }

    /// Refuses the command if a record key among its arguments [is frozen](Self::is_frozen).
    pub fn refuse_frozen(&mut self, key: &[u8]) -> Result<(), CommandError> {
        if self.is_frozen(key) {
            return Err(refuse(self.txn));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::layout::keys::Database;

    const OLD: Database = Database {
        number: 3,
        layout: Layout::Interleaved,
    };

    fn words(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|it| it.to_owned().into()).collect()
    }

    fn transaction(commands: &[(Database, &str)]) -> Vec<Bytes> {
        let encoded = commands
            .iter()
            .map(|(db, line)| codec::encode_command(codec::Protocol::Resp2, *db, &words(line)));
        exec::arguments(&[], encoded.collect())
    }

    /// Has `k` in database 0 and in [`OLD`], where it expires after a millisecond.
    fn frozen() -> Keyspace {
        let mut keyspace = Keyspace::new();
        keyspace.is_interleaved = true;
        keyspace.run_args(&transaction(&[
            (OLD, "SET k v PX 1"),
            (Database::ZERO, "SET k v"),
        ]));
        keyspace.closed.interleaved = true;
        keyspace
    }

    #[test]
    fn database_0_is_no_way_to_a_frozen_one() {
        let mut keyspace = frozen();
        let before = keyspace.records.clone();
        for line in [
            "MOVE k 3",
            "\0FLUSH  10 ALL",
            "\0FIGURES  10",
            "EVAL redis.call('del','k')redis.call('select',3)redis.pcall('get','k') 0",
            "EVAL redis.pcall('copy','k','k','db',3) 0",
        ] {
            let both = [(Database::ZERO, "SET l v"), (Database::ZERO, line)];
            for args in [words(line), transaction(&both)] {
                assert_eq!(keyspace.run_args(&args), refusal(), "{line}");
            }
        }
        keyspace.now_ms += 1;
        keyspace.run("\0SWEEP  10");
        assert_eq!(keyspace.records, before);
    }

    #[test]
    fn the_separate_layout_passes_leftovers_by() {
        let mut keyspace = frozen();
        keyspace.is_interleaved = false;
        assert_eq!(keyspace.run("\0FIGURES  10"), "*2 $0  *5 :2 :0 :1 :0 :0 ");
        let mixed = transaction(&[(Database::ZERO, "DEL k"), (OLD, "GET k")]);
        assert_eq!(keyspace.run_args(&mixed), refusal());
        keyspace.run_args(&transaction(&[(Database::ZERO, "MOVE k 3")]));
        keyspace.now_ms += 1;
        keyspace.run("\0SWEEP  10");
        let expected = [OLD, Database::new(3)].map(|db| keys::record_key(db, b"k"));
        assert!(keyspace.records.keys().eq(&expected));
    }
}
