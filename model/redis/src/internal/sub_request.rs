//! A sub-request of a command across ranges, with the `keymiss` events of the whole command.
//!
//! The router cuts such a command into other commands: `COPY` asks whether its destination `EXISTS`, and takes its source by an
//! internal command. By themselves these would report the wrong keys as missing.
//!
//! ```text
//! \0PIECE | n | (record key) × n | a command        →  the command's reply
//! ```
//!
//! Each of the `n` keys gets the event if it is missing. The command itself reports none. Routers send this only while somebody
//! listens for `keymiss`.

use super::InternalCommand;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::keys::Database;
use crate::number::parse_int;
use bytes::Bytes;

/// The arguments that run `command`, and report those of the record keys `read` that are missing.
pub fn arguments(read: Vec<Bytes>, command: &[Bytes]) -> Vec<Bytes> {
    let count = read.len().to_string().into();
    let mut args = vec![InternalCommand::SubRequest.arg(), count];
    args.extend(read);
    args.extend_from_slice(command);
    args
}

/// The keys and the command. `None` if the arguments are malformed, or if the command is a sub-request again.
fn split(args: &[Bytes]) -> Option<(&[Bytes], &[Bytes])> {
    let count = usize::try_from(parse_int(args.get(1)?)?).ok()?;
    let (read, command) = args[2..].split_at_checked(count)?;
    (InternalCommand::parse(command.first()?) != Some(InternalCommand::SubRequest))
        .then_some((read, command))
}

pub(super) fn record_keys(db: Database, args: &[Bytes]) -> Vec<Bytes> {
    split(args).map_or_default(|(_, command)| crate::record_keys(db, command))
}

pub(super) fn may_grow(args: &[Bytes]) -> bool {
    split(args).is_some_and(|(_, command)| crate::may_grow(command))
}

pub(super) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let (read, command) = split(call.args).ok_or(CommandError::Syntax)?;
    // Only the command's own reads count as lookups.
    call.writes = true;
    for key in read {
        call.reported_if_missing = vec![key.clone()];
        call.read(key);
    }
    let mut inner = CommandCall::new(call.context, call.protocol, call.db, command, call.txn);
    inner.reports_misses = false;
    let outcome = crate::dispatch(&mut inner);
    call.outside |= inner.outside;
    outcome
}
