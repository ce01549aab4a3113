//! Chooses the kind of [job](super::jobs) for a command, and starts calls over that a store has refused.
//!
//! Each start looks up the ranges of the keys again, since ranges may have split or merged.

use super::commands::pubsub::PeerQuery;
use super::commands::transaction;
use super::jobs::batch::PipelineBatch;
use super::jobs::blocking::BlockedWait;
use super::jobs::cross_range::{self, CrossRangeJob};
use super::jobs::keyspace_scan::KeyspaceScanJob;
use super::jobs::one_range::{self, SingleRangeJob};
use super::jobs::{blocking_read, gather};
use super::pipeline::{CommandStage, PendingCommand, PipelineEntry, StartCondition};
use super::{LastWrite, Session};
use CommandStage::{Answered, Done, OneRange, Running, Waiting};
use bytes::Bytes;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::table::action::RouterAction;
use rangekv_model_redis::table::spec::{CommandFlags, CommandSpec};
use rangekv_proto::Route;
use rangekv_router::bugs::{self, Bug};
use rangekv_router::dispatch::{CallOutcome, Dispatcher, RangeCall};
use rangekv_router::stores::StoreSender;
use std::sync::Arc;

impl Session {
    /// Starts the [next](super::pipeline::Pipeline::is_next) command, unless its job has to wait for earlier ones.
    #[inline]
    pub(super) fn start(
        &mut self,
        command: &mut PendingCommand,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        match self.start_job(command, now_ms, stores) {
            Done(reply) if transaction::is_finished_here(command.spec) => Answered(reply),
            stage => stage,
        }
    }

    /// Whether the next command may start as a job that waits for `condition`.
    #[inline]
    pub(super) fn may_start(&mut self, next: &PendingCommand, condition: StartCondition) -> bool {
        let (number, pipeline, calls) = (next.number, &self.pipeline, &mut self.calls);
        debug_assert!(pipeline.is_next(number), "command {number} is out of turn");
        match condition {
            StartCondition::RequestStream(route) => calls.admits(route),
            StartCondition::OtherRanges(route) => calls.are_all_over(route),
            StartCondition::RangesOf(keys) => {
                let is_clear = |key: &Bytes| {
                    let route = calls.lookup(key);
                    calls.is_clear(route.as_ref().map(|route| &route.range))
                };
                calls.is_idle() || keys.iter().all(is_clear)
            }
            StartCondition::AllCalls => calls.is_idle(),
            StartCondition::AllReplies => number == pipeline.first(),
        }
    }

    fn start_job(
        &mut self,
        command: &mut PendingCommand,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        // First, since a pause of writes depends on a function's flags.
        if let Some(stage) = self.find_functions(command, now_ms) {
            return stage;
        }
        let spec = command.spec;
        if self.is_held(spec, &command.args, now_ms) {
            return Waiting;
        }
        if !self.telemetry.deleting.is_empty()
            && let Some(stage) = self.await_flush_point(command)
        {
            return stage;
        }
        if command.context.is_tracked {
            self.remember(command);
        }
        match spec.action {
            RouterAction::Forward | RouterAction::Get | RouterAction::Multi(_) => {
                self.start_on_keys(command, now_ms, stores)
            }
            RouterAction::Subscription(action) => self.start_subscription(action, command),
            RouterAction::Broadcast(action) => {
                PeerQuery::start(self, action, command, now_ms, stores)
            }
            RouterAction::Node(action) => self.start_for_node(action, command, stores),
            // Of the commands that the session answers, only an `INFO` that counts keys gets here.
            RouterAction::Keyspace(_) | RouterAction::Local(_) | RouterAction::Server(_) => {
                KeyspaceScanJob::start(self, command, stores)
            }
        }
    }

    /// Starts a command on the range or the ranges of its keys.
    #[inline]
    fn start_on_keys(
        &mut self,
        command: &mut PendingCommand,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        self.calls.refresh();
        let (spec, args, db) = (command.spec, &command.args, command.context.db);
        let first = usize::from(spec.first_key);
        let record_keys = cross_range::record_keys(spec, db, args);
        let first_key = match (record_keys.first(), args.get(first)) {
            (Some(key), _) => key.clone(),
            (None, Some(key)) if spec.action == RouterAction::Get => {
                let fast = self.get_fast_path.record_key(db, key);
                fast.unwrap_or_else(|| keys::record_key(db, key))
            }
            (None, Some(key)) if first > 0 => keys::record_key(db, key),
            // `OBJECT HELP` and others have no key. They depend on no range of another database.
            _ => db.slot_start(0),
        };
        let placed = place(&self.calls, spec, &record_keys, &first_key);
        if self.frontend.config.orders_pipelines && !self.keeps_order(command, &placed) {
            return Waiting;
        }
        if !spec.is_readonly() {
            if !self.pipeline.may_write(command, &record_keys) {
                return Waiting;
            }
            if spec.flags.contains(CommandFlags::BLOCKING)
                && let Some(stage) = BlockedWait::before_try(self, command, now_ms)
            {
                return stage;
            }
            let pushed = self.last_write.take().map(|it| it.pushed);
            self.last_write = Some(LastWrite {
                key: first_key.clone(),
                pushed: pushed.unwrap_or_default().after(spec, &record_keys),
            });
        }
        let needs_coordinator = cross_range::reaches_out(self, command, now_ms)
            || self.transaction.has_turns(command.number)
            || blocking_read::has_open_end(spec, &command.args);
        let (key, route) = match placed {
            KeyRangeSpread::One(route) if !needs_coordinator => (first_key, Some(route)),
            KeyRangeSpread::Unknown(key) if !needs_coordinator => (key, None),
            _ => return CrossRangeJob::start(self, command, record_keys, now_ms, stores),
        };
        SingleRangeJob::start(self, command, key, route, now_ms, stores)
    }

    /// Whether a command can't overtake an earlier one: all are answered, or went to the same range, whose leader keeps their
    /// order (pipeline-in-order).
    #[inline]
    fn keeps_order(&mut self, command: &PendingCommand, placed: &KeyRangeSpread) -> bool {
        if self.calls.is_idle() {
            if self.calls.user() != Some(self.login.tag) {
                self.name_request_streams();
            }
            return true;
        }
        let waits_for = match placed {
            KeyRangeSpread::One(route) => StartCondition::OtherRanges(Some(route)),
            KeyRangeSpread::Unknown(_) | KeyRangeSpread::Several => StartCondition::AllCalls,
        };
        self.may_start(command, waits_for)
    }

    /// Gives the connection's calls a name that no other connection of the cluster has.
    #[cold]
    fn name_request_streams(&mut self) {
        let id = self.frontend.transactions.next_id();
        self.calls
            .keep_order(self.login.tag.request_stream_name(id));
    }

    /// Starts the next waiting command. Returns whether that command waits no more.
    pub(super) fn start_waiting(&mut self, now_ms: u64, stores: &dyn StoreSender) -> bool {
        let next = self.pipeline.next_waiting();
        let Some(number) = next.filter(|number| !self.pipeline.holds_back(*number)) else {
            return false;
        };
        let batch = PipelineBatch::start(self, number, now_ms, stores);
        self.expects_batch = batch.is_some();
        if let Some(batch) = batch {
            self.pipeline.set_stage(number, batch, now_ms);
            self.poll(number, now_ms, stores);
            return true;
        }
        let mut command = self.pipeline.take_waiting(number);
        let started = if number < self.login.outdated_below {
            self.check_again(command.spec, command.context, &mut command.args)
        } else {
            Ok(())
        };
        let started = started.map(|()| self.start(&mut command, now_ms, stores));
        let entry = self.pipeline.get_mut(number);
        entry.expect("a start removes no entry").command = Some(command);
        match started {
            Err(refusal) => self.set_reply(number, refusal, now_ms),
            Ok(Waiting) => return false,
            // A wait begins in the next turn. If it ended at once, its command would start here again and again.
            Ok(Running(job)) if !job.only_waits() => {
                self.pipeline.set_stage(number, Running(job), now_ms);
                self.poll(number, now_ms, stores);
            }
            Ok(stage) => self.pipeline.set_stage(number, stage, now_ms),
        }
        true
    }

    /// Starts refused calls over when their request stream is answered and their wait is over.
    pub(super) fn restart(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        let mut outcomes = Vec::new();
        loop {
            let due = self.calls.take_due(now_ms, &mut outcomes);
            if due.is_none() && outcomes.is_empty() {
                return;
            }
            for call in due.unwrap_or_default() {
                outcomes.extend(self.restart_call(call, now_ms, stores));
            }
            for outcome in outcomes.drain(..) {
                self.settle(outcome, now_ms, stores);
            }
        }
    }

    /// Routes a call again. Returns its outcome if it is answered at once.
    fn restart_call(
        &mut self,
        mut call: RangeCall,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<CallOutcome> {
        let number = call.id.command;
        let route = match self.pipeline.get(number).map(PipelineEntry::stage) {
            Some(OneRange(_)) => match self.place_again(&call) {
                Some(KeyRangeSpread::One(route)) => Some(route),
                Some(KeyRangeSpread::Unknown(key)) => {
                    call.key = key;
                    None
                }
                Some(KeyRangeSpread::Several) | None => {
                    self.pipeline.wait_again(number, now_ms);
                    self.take_early_messages();
                    return None;
                }
            },
            Some(Running(_)) => self.calls.lookup(&call.key),
            None if self.is_arriving(number) => self.calls.lookup(&call.key),
            // It is a chunk of an upload that was given up.
            _ => return None,
        };
        self.calls.start_for_outcome(call, route, now_ms, stores)
    }

    /// Where the keys lie now of a command that one range has refused. `None` if the command has lost its place in the order,
    /// and must wait for its turn again.
    fn place_again(&self, call: &RangeCall) -> Option<KeyRangeSpread> {
        let command = self.pipeline.command(call.id.command)?;
        // An earlier command waits again, because its keys lie in several ranges by now.
        let next = self.pipeline.next_waiting();
        if next.is_some_and(|next| next < command.number) {
            return None;
        }
        // The calls that shared its request stream may go to other ranges now. It must follow the earlier ones, and precede the later
        // ones.
        let route = self.calls.lookup(&call.key);
        let has_moved = route.is_some_and(|route| call.has_moved_to(&route.range));
        let is_ordered =
            self.frontend.config.orders_pipelines && !bugs::active(Bug::OrderLostInSplit);
        if has_moved && (is_ordered || one_range::finds_keys(command)) {
            return None;
        }
        let keys = cross_range::record_keys(command.spec, command.context.db, &command.args);
        Some(place(&self.calls, command.spec, &keys, &call.key))
    }
}

/// The ranges in which the keys of a command lie.
enum KeyRangeSpread {
    /// In one range.
    One(Arc<Route>),
    /// The range of this key is not known yet.
    Unknown(Bytes),
    /// In several ranges.
    Several,
}

/// `key` stands for the `keys` of a command that has fewer than two.
#[inline]
fn place(calls: &Dispatcher, spec: &CommandSpec, keys: &[Bytes], key: &Bytes) -> KeyRangeSpread {
    if keys.len() < 2 {
        let unknown = || KeyRangeSpread::Unknown(key.clone());
        return calls.lookup(key).map_or_else(unknown, KeyRangeSpread::One);
    }
    // Most often the first key's range holds all keys.
    let holds_all = |route: &Arc<Route>| keys.iter().all(|key| route.range.contains(key));
    if let Some(route) = calls.lookup(&keys[0]).filter(holds_all) {
        return KeyRangeSpread::One(route);
    }
    let groups = gather::group_all(calls.routes(), keys);
    let unknown = groups.iter().find(|(route, _)| route.is_none());
    // The transaction of a command that can be split looks up the unknown ranges itself.
    let is_split = groups.len() > 1 && gather::merge_of(spec).is_some();
    match unknown {
        Some((_, of)) if !is_split => KeyRangeSpread::Unknown(keys[of[0] as usize].clone()),
        _ => KeyRangeSpread::Several,
    }
}
