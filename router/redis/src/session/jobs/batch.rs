//! The job of pipelined commands whose keys lie in several ranges: they run as one transaction, and so keep their order.
//!
//! A command may start only when earlier ones to other ranges are answered (pipeline-in-order). One by one, a pipeline would take a
//! round of replication for each command. So the first waiting command takes those behind it along. Its job holds them back
//! meanwhile, and ends with the replies of all *members*.
//!
//! A pipeline is no transaction, so a batch never waits and never decides a member's outcome (members-fail-alone):
//! - If another transaction holds a key, the batch has no effect. The frontend remembers the key as contended, and forms batches without
//!   it. The member that has the key goes alone, and waits at its leader.
//! - After any other failure without effect, the members go one by one.
//!
//! Most batches are [independent](super::independent), and that job runs them. The others get an attempt of their own.
//!
//! A batch ends before a pop from a key to which the pipeline has pushed. The pop goes alone, so its leader can serve the clients
//! first that the push has woken.
//!
//! Scripts whose keys lie in several ranges would take several round trips each. So a pipeline that begins with one runs [on predicted
//! replies](rangekv_router::txn::batch), and may be forwarded to a sequencer. It waits for keys as each of its scripts would.

use super::cross_range::{CrossRangeJob, may_predict, origin, own_work, reaches_out};
use super::independent::{SubRequests, facts};
use super::{JobContext, JobStep};
use crate::cross_range::{CrossRangeCommands, ScriptPlacement, member};
use crate::session::pipeline::{CommandStage, PendingCommand};
use crate::session::recent_pushes::PushLocation;
use crate::session::{LastWrite, Session};
use CrossRangePlan::{MoveElement, MoveLastElement, Script};
use bytes::Bytes;
use rangekv_model_redis::blocking::pops;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::script;
use rangekv_model_redis::table::action::RouterAction;
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandFlags};
use rangekv_proto::RangeId;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::run::TxnResult;
use rangekv_router::txn::work::{TxnWork, WorkName};
use std::collections::BTreeSet;

/// The most members of a batch, and of one whose scripts run on predictions.
const MEMBERS_MAX: usize = 256;
const PREDICTED_MEMBERS_MAX: usize = 64;
/// Commands that change their range less often are cheaper one range after the other.
const RANGE_CHANGES_MIN: usize = 2;

/// Pipelined commands that span several ranges, and run as one transaction in a [`CrossRangeJob`].
pub(crate) struct PipelineBatch {
    members: usize,
    /// The record keys that the members name, if a later batch can do without one of them.
    keys: Vec<Bytes>,
    /// The first member's script, if it runs on predictions.
    script: Option<WorkName>,
}

impl PipelineBatch {
    /// The job for the next waiting command and those behind it, if they are worth one. It begins with its first timer.
    pub(crate) fn start(
        session: &mut Session,
        first: u64,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<CommandStage> {
        let may_batch = session.frontend.config.orders_pipelines
            && session.calls.is_idle()
            && session.pipeline.waiting_from(first).nth(1).is_some()
            && first >= session.login.outdated_below
            && !session.frontend.pubsub.pause.is_on();
        if !may_batch {
            return None;
        }
        session.calls.refresh();
        let (mut members, keys, scripts) = with_predictions(session, first, now_ms)
            .map(|members| (members, Vec::new(), ScriptPlacement::Predicted))
            .or_else(|| in_their_ranges(session, first, now_ms))?;
        if let Some(pop) = pop_behind_push(session, first, members) {
            session.pipeline.ungroup(first + pop as u64, 1);
            members = pop;
        }
        if members < 2 {
            return None;
        }
        let commands = || session.pipeline.waiting_from(first).take(members);
        let last_write = commands().filter(|it| !it.spec.is_readonly()).last();
        let last_write = last_write.and_then(|it| record_keys(it).into_iter().next());
        let last_write = last_write.map(|key| LastWrite {
            key,
            pushed: PushLocation::Anywhere,
        });
        session.last_write = last_write.or(session.last_write.take());
        let sub_requests = independent(session, first, keys.get(..members));
        if let Some(stage) = sub_requests.and_then(|it| it.start(session, first, true, stores)) {
            return Some(stage);
        }
        let commands = session.pipeline.waiting_from(first).take(members);
        let (frontend, origin) = (session.frontend.clone(), origin(session, first));
        let work = CrossRangeCommands::pipeline(frontend, commands, scripts, origin);
        let is_predicted = scripts == ScriptPlacement::Predicted;
        let batch = PipelineBatch {
            members,
            keys: keys.concat(),
            script: work.profile().name.filter(|_| is_predicted),
        };
        let work = own_work(session, work, batch.script.is_some());
        // If a range does not answer, the members before its first one still have time.
        let deadline_ms = now_ms + session.frontend.config.deadline_ms / 2;
        let job = CrossRangeJob::new(session, first, work, deadline_ms, Some(batch));
        Some(CommandStage::running(job))
    }

    /// What follows for the members when their transaction has ended.
    pub(super) fn end(&self, ended: TxnResult, cx: &JobContext<'_>) -> JobStep {
        match ended {
            Ok(replies) => JobStep::Members(self.members, Ok(RangeAnswer::decode(replies))),
            Err(TxnFailure::Router(error)) if error.may_have_effect() => {
                JobStep::Members(self.members, Err(error))
            }
            Err(TxnFailure::Conflict(lock_key)) if self.keys.contains(&lock_key) => {
                JobStep::StartAgain
            }
            Err(failure) => {
                if let Some(script) = &self.script {
                    let unpredictable = &cx.frontend.transactions.unpredictable;
                    unpredictable.note(script, cx.now_ms);
                    // The wait for one member's key must not use up the time of the others.
                    let has_waited =
                        cx.now_ms + cx.frontend.config.deadline_ms / 2 >= cx.command.deadline_ms;
                    if has_waited && matches!(failure, TxnFailure::Conflict(_)) {
                        return JobStep::Woken;
                    }
                }
                JobStep::OneByOne(self.members)
            }
        }
    }
}

/// The sub-requests of the members with these record keys, if they are all independent. No key of theirs is contended.
fn independent(session: &Session, first: u64, keys: Option<&[Vec<Bytes>]>) -> Option<SubRequests> {
    let mut all = SubRequests::new(facts(session, session.pipeline.command(first)?))?;
    for (it, keys) in session.pipeline.waiting_from(first).zip(keys?) {
        let context = (it.context.protocol, it.context.db);
        all.add(session, context, it.spec, &it.args, keys)?;
    }
    Some(all)
}

/// The waiting commands from `first` on, as far as they may be members.
fn candidates(session: &Session, first: u64) -> impl Iterator<Item = &PendingCommand> {
    let mut bytes = 0;
    let waiting = session.pipeline.waiting_from(first);
    waiting.take_while(move |command| {
        let PendingCommand { spec, args, .. } = command;
        bytes += args.iter().map(Bytes::len).sum::<usize>();
        bytes <= member::BYTES_MAX
            && matches!(spec.action, RouterAction::Forward | RouterAction::Get)
            && !spec.flags.contains(CommandFlags::BLOCKING)
            && !spec.is_sort()
            && !script::calls_function(&args[0])
            // Its value was uploaded ahead.
            && !InternalCommand::is_reserved(&args[0])
            && !command.context.is_tracked
    })
}

/// The position of the first of `members` that pops from a key which an earlier command may have pushed to.
fn pop_behind_push(session: &Session, first: u64, members: usize) -> Option<usize> {
    let commands = || session.pipeline.waiting_from(first).take(members);
    commands().find(|command| pops(command.spec))?;
    let mut pushed = BTreeSet::new();
    if let Some(PushLocation::At(key)) = session.last_write.as_ref().map(|it| &it.pushed) {
        pushed.insert(key.clone());
    }
    commands().position(|command| {
        let (mut keys, pops) = (record_keys(command), pops(command.spec));
        if pops && keys.iter().any(|key| pushed.contains(key)) {
            return true;
        }
        // Of the pops, only those that move an element add one, at their last key.
        if pops {
            let moves = matches!(command.spec.plan, MoveElement | MoveLastElement);
            pushed.extend(keys.pop().filter(|_| moves));
        } else if !command.spec.is_readonly() {
            pushed.extend(keys);
        }
        false
    })
}

fn record_keys(command: &PendingCommand) -> Vec<Bytes> {
    spec::record_keys(command.spec, command.context.db, &command.args)
}

/// The number of members, if the first is a script that uses several ranges.
fn with_predictions(session: &Session, first: u64, now_ms: u64) -> Option<usize> {
    let script = session.pipeline.command(first)?;
    let is_spread = || {
        let keys = record_keys(script);
        let routes = session.calls.routes();
        let route = keys.first().and_then(|key| routes.lookup(key));
        route.is_some_and(|route| !keys.iter().all(|key| route.range.contains(key)))
    };
    let may_write = script.spec.plan == Script && !script.spec.is_readonly();
    if !may_write || !reaches_out(session, script, now_ms) && !is_spread() {
        return None;
    }
    let fits = |command: &&PendingCommand| {
        let name = member::name(command.spec, &command.args);
        name.is_none_or(|name| may_predict(session, &name, now_ms))
    };
    let members = candidates(session, first).take(PREDICTED_MEMBERS_MAX);
    Some(members.take_while(fits).count()).filter(|count| *count > 1)
}

/// The number of members that ranges evaluate whole, their record keys, and whether some are scripts.
fn in_their_ranges(
    session: &Session,
    first: u64,
    now_ms: u64,
) -> Option<(usize, Vec<Vec<Bytes>>, ScriptPlacement)> {
    if !session.pipeline.may_be_grouped(first) {
        return None;
    }
    let (mut members, mut keys, mut scripts) = (0, Vec::new(), ScriptPlacement::None);
    let (mut last_range, mut range_changes) = (None, 0);
    for command in candidates(session, first).take(MEMBERS_MAX) {
        let Some((range, own_keys)) = place(session, command, now_ms) else {
            break;
        };
        range_changes += usize::from(last_range.replace(range).is_some_and(|it| it != range));
        if command.spec.plan == Script {
            scripts = ScriptPlacement::InRanges;
        }
        keys.push(own_keys);
        members += 1;
    }
    (range_changes >= RANGE_CHANGES_MIN).then_some((members, keys, scripts))
}

/// The range of a member's first key, and its record keys.
type MemberPlace = (RangeId, Vec<Bytes>);

/// `None` if the command has to go alone.
fn place(session: &Session, command: &PendingCommand, now_ms: u64) -> Option<MemberPlace> {
    let state = command.state.as_ref();
    let may_join = state.is_none_or(|it| it.needs_own_transaction);
    let keys = may_join.then(|| record_keys(command))?;
    let routes = session.calls.routes();
    let range = &routes.lookup(keys.first()?)?.range;
    let fits = |key: &Bytes| {
        let is_placed =
            range.contains(key) || command.spec.plan != Script && routes.lookup(key).is_some();
        is_placed && !session.frontend.transactions.conflicts.has(key, now_ms)
    };
    keys.iter().all(fits).then_some((range.id, keys))
}
