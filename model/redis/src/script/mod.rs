//! `EVAL`: scripts in Lua 5.1, as Redis 7.4 runs them.
//!
//! A script is one evaluation, like an [`EXEC`](super::exec): its commands are evaluated one after the other, each on top
//! of the writes of those before it, and all writes are one entry of the log. As in Redis, an error ends the script, and
//! what it wrote before stays.
//!
//! The leader of the range that holds the script's keys runs it. If the script touches a key of another range, its
//! evaluation has no effect, and the router runs the script itself, as a transaction across ranges: see
//! `router/redis/src/cross_range/execution.rs`. It gives the commands to the ranges step by step.
//!
//! The router also runs a script that [asks about nodes](asks_nodes), since a range can't answer that.
//!
//! `FCALL` runs a function of a [library](super::functions) in the same way. The router puts the library's text behind the
//! function's name ([`called`]). The library is loaded for each call.
//!
//! Files: [`source`] reads a script's first line, [`context`] checks its commands, and [`cross_range`] runs it at the router.
//! [`interpreter`] runs scripts, [`convert`] turns replies into values and back, `prelude.lua` has what scripts see.
//! [`allowlist`] has the functions that scripts can reach, and [`metering`] enforces their bounds. [`mod@kill`] ends slow scripts.
//! The libraries are [`bits`], [`cjson`], [`msgpack`] and [`struct_pack`].
//!
//! Invariants:
//! - A script is a function of its source, its arguments, the seed, the time, and the replies to its commands. So it can be
//!   run again from the start.
//! - Its messages (`PUBLISH`) travel with the reply ([`messages`]), and are sent once it has taken effect. So do the commands
//!   that it calls, for `MONITOR`.

mod allowlist;
mod bits;
pub mod busy;
mod cjson;
mod context;
mod convert;
mod coroutines;
mod cross_range;
mod interpreter;
mod kill;
mod lua_function;
pub mod messages;
mod metering;
mod msgpack;
mod patterns;
mod publish_counts;
pub mod quoted_words;
mod source;
mod struct_pack;

use super::call::{CommandCall, CommandResult};
use super::command_codec::{Args, DecodedCommand, RespVersion};
use super::error::CommandError;
use super::events::CALLS;
use super::exec::COMMANDS_MAX;
use super::reply::{self, ReplyWriter};
use crate::table::spec::{CommandSpec, InScriptPolicy};
use bytes::Bytes;
use context::ScriptContext;
use coroutines::on_own_stack;
pub use coroutines::{forget_all, forget_ended};
pub use cross_range::{CrossRangeScript, RecordedReplies, ScriptProgress};
pub use interpreter::{FLAGS, RegisteredFunction, limit_memory, memory_max};
use interpreter::{ScriptHost, ScriptInput, ScriptOutcome};
use kill::SlowScriptGuard;
pub use kill::kill;
use messages::ScriptMessage;
use rangekv_model::eval::{EvalContext, Txn};
use source::asked;
pub use source::{ScriptSource, called, calls_function};

const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";
const TOO_MANY: &str = "ERR a script may call 131072 commands on keys";

/// Whether the router answers this command of a script. It only counts the receivers of a `PUBLISH`.
pub fn asks_nodes(spec: &CommandSpec) -> bool {
    matches!(
        spec.in_script,
        InScriptPolicy::AsksNodes | InScriptPolicy::Publish { .. }
    )
}

/// A script at the leader of its range.
struct LeaderScriptHost<'e, 'v> {
    own: ScriptContext,
    context: &'e EvalContext<'e>,
    txn: &'e mut Txn<'v>,
    commands: u64,
    /// The script has asked for a key of another range, or about nodes.
    is_outside: bool,
    /// The script has called a command that the disk has no space for.
    is_refused: bool,
}

impl ScriptHost for LeaderScriptHost<'_, '_> {
    fn call(&mut self, args: Vec<Bytes>, protocol: RespVersion) -> Bytes {
        match self.own.answer(&args, protocol) {
            Ok(reply) => return reply,
            Err(spec) if asks_nodes(spec) => {
                self.is_outside = true;
                interpreter::abandon();
            }
            Err(_) => {}
        }
        if self.txn.closed().loading.contains(self.own.db.number) {
            return crate::closed_databases::refusal();
        }
        self.commands += 1;
        if self.commands > COMMANDS_MAX as u64 {
            return reply::error(TOO_MANY);
        }
        // A short command such as `COPY` may write much, and all writes are kept until the script ends.
        if self.txn.size().1 > super::WRITTEN_BYTES_MAX && super::may_grow(&args) {
            return CommandError::TooMuch.to_reply();
        }
        if !self.txn.has_disk_space() && super::may_grow(&args) {
            self.is_refused = true;
            interpreter::abandon();
        }
        let context = self.context.for_sub_command(self.commands);
        let command = DecodedCommand {
            protocol,
            db: self.own.db,
            args: Args::from(args),
        };
        let mut part = self.txn.nested();
        let ran = super::run(&context, &command, &mut part);
        let super::CommandRunResult::Done(reply) = ran else {
            self.is_outside = true;
            interpreter::abandon();
        };
        let done = part.into_done();
        self.txn.take_over(done);
        reply
    }

    fn context(&mut self) -> &mut ScriptContext {
        &mut self.own
    }
}

/// `EVAL`, `FCALL` and their `_RO` forms.
pub(crate) fn eval(call: &mut CommandCall) -> CommandResult {
    let asked = match asked(call.args) {
        Ok(asked) => asked,
        Err(refusal) => return Ok(refusal),
    };
    let steps = call.txn.steps_left();
    let context = call.context;
    let is_monitored = call.txn.subscriptions() & CALLS != 0;
    let now_us = context.now_ms * 1_000 + call.txn.micros();
    let mut host = LeaderScriptHost {
        own: ScriptContext::new(call.args, &asked, call.db, now_us, is_monitored),
        context,
        txn: &mut *call.txn,
        commands: 0,
        is_outside: false,
        is_refused: false,
    };
    let slow = (steps > u64::MAX / 2).then(SlowScriptGuard::new);
    let start = ScriptInput {
        keys: asked.keys,
        args: asked.args,
        reply: ReplyWriter::new(call.protocol),
        steps,
        slow: slow.as_ref().map(|slow| slow.0),
        seed: context.seed,
        is_speculative: false,
    };
    let code = asked.code();
    let ended = on_own_stack(|| interpreter::run(code, start, &mut host));
    let (own, is_outside, is_refused) = (host.own, host.is_outside, host.is_refused);
    host.txn.take_seeds(1 + host.commands as u32);
    match ended {
        ScriptOutcome::Replied(reply) => {
            let messages = own.into_messages();
            call.txn
                .publish(messages.iter().map(ScriptMessage::encode).collect());
            Ok(reply)
        }
        ScriptOutcome::Killed => {
            call.txn.clear();
            Err(CommandError::Of(KILLED))
        }
        ScriptOutcome::Abandoned if is_refused => {
            call.txn.clear();
            Err(CommandError::Of(
                "TRYAGAIN The disk is almost full, and the script was not carried out: it may only read and delete",
            ))
        }
        ScriptOutcome::Abandoned => {
            debug_assert!(is_outside);
            call.txn.clear();
            call.outside = true;
            Err(CommandError::OutsideRange)
        }
    }
}

/// `EVALSHA`, whose script the router did not know.
pub(crate) fn unknown(_: &mut CommandCall) -> CommandResult {
    Err(CommandError::NoScript)
}

#[cfg(test)]
mod tests;
