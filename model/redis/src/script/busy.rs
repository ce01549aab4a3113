//! `busy-reply-threshold`: commands that wait for the keys of a long script get `BUSY`.

use crate::command_codec::decode_command;
use crate::internal::InternalCommand;
use crate::table::spec::{self, CommandGroup, CommandSpec};
use crate::{exec, reply};
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering};

const BUSY: &str =
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

static THRESHOLD_MS: AtomicU64 = AtomicU64::new(0);

/// Sets for how many milliseconds a script may keep others waiting in this process; 0 = for ever.
pub fn set_threshold(ms: u64) {
    THRESHOLD_MS.store(ms, Ordering::Relaxed);
}

/// See [`Evaluator::refusal_behind`](rangekv_model::eval::Evaluator::refusal_behind).
pub(crate) fn refusal(slow: &Bytes, running_ms: u64, waiting: &Bytes) -> Option<Bytes> {
    let is_late = (1..=running_ms).contains(&THRESHOLD_MS.load(Ordering::Relaxed));
    let is_busy = is_late
        && has(slow, |spec| spec.group == CommandGroup::Scripting)
        && has(waiting, |_| true);
    is_busy.then(|| reply::error(BUSY))
}

/// Whether an encoded command is a client's command of a kind, or a transaction with one.
fn has(encoded: &Bytes, kind: impl Fn(&CommandSpec) -> bool) -> bool {
    decode_command(encoded).is_ok_and(|command| match InternalCommand::parse(&command.args[0]) {
        Some(InternalCommand::Exec) => exec::has(&command.args, |spec, _| kind(spec)),
        Some(InternalCommand::Get) => spec::lookup(b"get").is_some_and(kind),
        Some(_) => false,
        None => spec::lookup(&command.args[0]).is_some_and(kind),
    })
}
