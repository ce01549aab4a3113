//! The job of most commands: the command is sent as it is to the range that holds its keys.
//!
//! The [`Dispatcher`](rangekv_router::dispatch::Dispatcher) keeps the order of the calls to one range, retries them, and
//! keeps their deadlines. So many such jobs run at a time.

use super::cross_range::{self, CrossRangeJob};
use super::download::StringDownload;
use super::{CommandJob, JobContext, JobInput, JobStep};
use crate::session::job_driver::after_reply;
use crate::session::pipeline::{
    CommandContext, CommandStage, KeysUsed, PendingCommand, PipelineBarrier, StartCondition,
};
use crate::session::{Session, router_error};
use bytes::Bytes;
use rangekv_model_redis::blocking::may_block;
use rangekv_model_redis::command_codec::{encode_command, with_author};
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::table::action::RouterAction;
use rangekv_model_redis::table::spec::CommandFlags;
use rangekv_model_redis::types::stream::blocking_read::without_block;
use rangekv_proto::{EvaluatorId, Route};
use rangekv_router::bugs::{self, Bug};
use rangekv_router::dispatch::{CallId, RangeCall};
use rangekv_router::stores::StoreSender;
use std::sync::Arc;

/// The job of a command that is sent unchanged to the one range that holds its keys.
pub(crate) struct SingleRangeJob {
    holds: PipelineBarrier,
}

impl SingleRangeJob {
    /// Sends a command to the range of `key`. A read may be answered at once, if this store leads the range.
    #[inline]
    pub(crate) fn start(
        session: &mut Session,
        command: &mut PendingCommand,
        key: Bytes,
        route: Option<Arc<Route>>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        if !session.may_start(command, StartCondition::RequestStream(route.as_deref())) {
            return CommandStage::Waiting;
        }
        // Its range finds out what else it uses. By then, the range may have absorbed one that has yet to carry out an
        // earlier command.
        let finds_keys = finds_keys(command);
        if finds_keys && !session.may_start(command, StartCondition::OtherRanges(route.as_deref()))
        {
            return CommandStage::Waiting;
        }
        let (spec, CommandContext { db, protocol, .. }) = (command.spec, command.context);
        let is_get = spec.action == RouterAction::Get;
        let reads_alone = is_get && session.reads_alone();
        let encoded = if is_get {
            session.get_command(protocol, db, &command.args[1], reads_alone)
        } else if spec.flags.contains(CommandFlags::BLOCKING)
            && command.state.is_none()
            && !session.calls.is_idle()
        {
            // It may follow its connection's `XADD`. Without `BLOCK`, its leader serves the consumers first that this has woken.
            let plain = without_block(&command.args);
            encode_command(protocol, db, plain.as_ref().unwrap_or(&command.args))
        } else {
            encode_command(protocol, db, &command.args)
        };
        let encoded = match session.tracking.author().filter(|_| !spec.is_readonly()) {
            Some(author) => with_author(author, &encoded),
            None => encoded,
        };
        let call = call(command, key, encoded);
        let Some(answer) = session.calls.start(call, route, now_ms, stores) else {
            // Nothing may be written before the keys are known, nor before it is known whether the command blocks. A leader that
            // keeps the order sees to the first.
            let is_followed = session.calls.keeps_order()
                && !cross_range::is_exec(spec)
                && !command.context.is_tracked
                && session.pipeline.may_be_grouped(command.number);
            let holds = if finds_keys && !is_followed || may_block(spec, &command.args) {
                PipelineBarrier::AllCommands
            } else if reads_alone {
                PipelineBarrier::WritesToItsKey
            } else {
                PipelineBarrier::Nothing
            };
            return CommandStage::OneRange(SingleRangeJob { holds });
        };
        let reply = match RangeAnswer::decode(answer) {
            RangeAnswer::Done(reply) => reply,
            RangeAnswer::NeedsOtherRanges if cross_range::may_reach_out(spec) => {
                command.state().needs_other_ranges = true;
                let keys = cross_range::record_keys(spec, db, &command.args);
                return CrossRangeJob::start(session, command, keys, now_ms, stores);
            }
            RangeAnswer::Large(large) => return StringDownload::start(large, false),
            answer => session.reply_in(answer),
        };
        let may_wait = session.ending.may_wait();
        after_reply(command, reply, &session.client, may_wait, now_ms)
    }
}

impl CommandJob for SingleRangeJob {
    #[inline]
    fn holds(&self) -> PipelineBarrier {
        self.holds
    }

    #[inline]
    fn uses(&self) -> KeysUsed {
        KeysUsed::ItsKeys
    }

    #[inline]
    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        let JobInput::Call(outcome) = heard else {
            return JobStep::Running;
        };
        match outcome.result.map(RangeAnswer::decode) {
            Ok(RangeAnswer::NeedsOtherRanges) if cross_range::may_reach_out(cx.command.spec) => {
                cx.command.state().needs_other_ranges = true;
                // The scripts behind it most likely do the same, and each would have all others sent again.
                JobStep::OneByOne(usize::MAX)
            }
            Ok(answer) => JobStep::Evaluated(answer),
            Err(error) => JobStep::Reply(router_error(&error)),
        }
    }

    fn on_timer(&mut self, _: &mut JobContext<'_>) -> JobStep {
        JobStep::Running
    }
}

/// Whether a command may use keys that it does not name: a script, a transaction with a keyspace scan, or a `SORT` with
/// patterns. It may wait for them or start again, even if there is only one range.
#[inline]
pub(crate) fn finds_keys(PendingCommand { spec, args, .. }: &PendingCommand) -> bool {
    cross_range::runs_scripts(spec, args)
        || cross_range::scans_keyspace(spec, args)
        || spec.is_sort() && args.iter().any(|arg| arg.contains(&b'*'))
        || cross_range::is_exec(spec) && cross_range::sorts(args)
}

/// The call that carries the whole command.
#[inline]
fn call(command: &PendingCommand, key: Bytes, encoded: Bytes) -> RangeCall {
    let id = CallId {
        command: command.number,
        part: 0,
    };
    let is_repeated = bugs::active(Bug::PopsRepeated)
        && matches!(command.spec.name, "blpop" | "bzpopmin")
        || bugs::active(Bug::DeliveriesRepeated) && command.spec.name == "xreadgroup";
    let reads = command.spec.is_readonly() || is_repeated;
    let deadline_ms = command.deadline_ms;
    RangeCall::new(id, key, EvaluatorId::REDIS, reads, encoded, deadline_ms)
}
