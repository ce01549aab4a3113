//! A command that is evaluated only to learn its reply.
//!
//! ```text
//! \0DRYRUN | a command        →  the command's reply; only what has expired is removed
//! ```
//!
//! A command across ranges must not fail in its last round. So `JSON.MSET` first runs this way in each range.

use super::InternalCommand;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::keys::Database;
use bytes::Bytes;

/// The command, unless it is an internal one.
fn command(args: &[Bytes]) -> Option<&[Bytes]> {
    (!InternalCommand::is_reserved(args.get(1)?)).then(|| &args[1..])
}

pub(super) fn record_keys(db: Database, args: &[Bytes]) -> Vec<Bytes> {
    command(args).map_or_default(|command| crate::record_keys(db, command))
}

pub(super) fn may_grow(args: &[Bytes]) -> bool {
    command(args).is_some_and(crate::may_grow)
}

pub(super) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let args = command(call.args).ok_or(CommandError::Syntax)?;
    // The reply may show that a key has expired (expired-means-removed). These reads count as no lookups.
    call.writes = true;
    for key in crate::record_keys(call.db, args) {
        call.inspect(&key);
    }
    let mut txn = call.txn.nested();
    let mut inner = CommandCall::new(call.context, call.protocol, call.db, args, &mut txn);
    let outcome = crate::dispatch(&mut inner);
    (call.name, call.outside) = (inner.name, inner.outside);
    outcome
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;

    #[test]
    fn a_key_that_a_dry_run_has_missed_does_not_come_back() {
        let mut keyspace = Keyspace::new();
        keyspace.run("JSON.SET k $ {}");
        keyspace.run("PEXPIRE k 10");
        let line = "\0DRYRUN JSON.MSET k $.a 1";
        assert_eq!(keyspace.run(line), "+OK ");
        assert_eq!(keyspace.writes, 0);
        keyspace.now_ms += 10;
        assert!(keyspace.run(line).starts_with('-'));
        keyspace.now_ms -= 10;
        assert_eq!(keyspace.run("EXISTS k"), ":0 ");
    }
}
