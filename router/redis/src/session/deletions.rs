//! Tells the [node](super::NodeServices::note_deletion) what a connection has flushed or deleted, and when that command was read.
//! A flush first waits for a restore point of its own.

use super::jobs::{CommandJob, JobContext, JobInput, JobStep};
use super::pipeline::{CommandStage, PendingCommand, StartCondition};
use super::{LocalNodeTask, RedisFrontend, Session};
use crate::reply as parse;
use bytes::Bytes;
use rangekv_model_redis::range_answer::ReplyCategory;
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_proto::backup::deletion::Kind;
use std::sync::{Arc, OnceLock};

/// A command that deletes. It is reported when it is dropped, so also if the connection ends before the reply.
pub(super) struct DeletionGuard {
    frontend: Arc<RedisFrontend>,
    user: Bytes,
    /// Its number in the pipeline, and its place in an `EXEC`.
    at: (u64, Option<usize>),
    /// With its database.
    what: (Kind, u8),
    /// 0 = it has had no effect.
    count: u64,
    began_us: u64,
    /// The id of the point before a flush, once the node has answered.
    flush_point: Option<Arc<OnceLock<u64>>>,
}

/// Waits for the point before a flush, which then starts again.
struct FlushPointJob(Arc<OnceLock<u64>>);

impl CommandJob for FlushPointJob {
    fn on_response(&mut self, heard: JobInput, _: &mut JobContext<'_>) -> JobStep {
        let JobInput::OwnNode { reply, .. } = heard else {
            return JobStep::Running;
        };
        self.0
            .get_or_init(|| parse::int(&reply).unwrap_or(0) as u64);
        JobStep::Woken
    }

    fn on_timer(&mut self, _: &mut JobContext<'_>) -> JobStep {
        JobStep::Running
    }
}

impl Drop for DeletionGuard {
    fn drop(&mut self) {
        if self.count > 0 {
            let node = &self.frontend.node;
            let point = self.flush_point.as_ref().and_then(|it| it.get().copied());
            node.note_deletion(
                self.what,
                &self.user,
                self.count,
                self.began_us,
                point.unwrap_or(0),
            );
        }
    }
}

impl Session {
    /// Notes the command that is being taken in, if it deletes.
    #[inline]
    pub(super) fn expect_deletion(
        &mut self,
        spec: &CommandSpec,
        args: &[Bytes],
        db: u8,
        place: Option<usize>,
    ) {
        let Some(kind) = spec.deletes() else { return };
        // The flushes of one `EXEC` share their point.
        let shared = || {
            let earlier = self.telemetry.deleting.iter().rev();
            let mut own = earlier.take_while(|it| it.at.0 == self.pipeline.next_number());
            own.find_map(|it| it.flush_point.clone())
                .unwrap_or_default()
        };
        let flush_point = matches!(kind, Kind::Flushall | Kind::Flushdb).then(shared);
        self.telemetry.deleting.push_back(DeletionGuard {
            frontend: self.frontend.clone(),
            user: self.login.user.name.clone(),
            at: (self.pipeline.next_number(), place),
            what: (kind, db),
            count: spec::keys(spec, args).count().max(1) as u64,
            began_us: self.telemetry.tally.turn_us,
            flush_point,
        });
    }

    /// The stage of a command that flushes, unless it has its point.
    pub(super) fn await_flush_point(&mut self, command: &PendingCommand) -> Option<CommandStage> {
        let (all, number) = (&self.telemetry.deleting, command.number);
        let own = all.range(all.partition_point(|it| it.at.0 < number)..);
        let mut own = own.take_while(|it| it.at.0 == number);
        let (what, point) = own.find_map(|it| Some((it.what, it.flush_point.clone()?)))?;
        if point.get().is_some() {
            return None;
        }
        // The point must have the connection's earlier writes.
        if !self.may_start(command, StartCondition::AllCalls) {
            return Some(CommandStage::Waiting);
        }
        match self.request(LocalNodeTask::FlushPoint(format!("{what:?}")), number, 0) {
            Some(_) => None,
            None => Some(CommandStage::running(FlushPointJob(point))),
        }
    }

    /// Reports the deletions of the command that has this reply.
    pub(super) fn report_deletions(&mut self, number: u64, whole: &Bytes) {
        let (queue, places) = (&mut self.telemetry.deleting, std::cell::OnceCell::new());
        while let Some(deleting) = queue.front_mut().filter(|it| it.at.0 == number) {
            let parsed = || places.get_or_init(|| parse::array(whole));
            let at = |place| parsed().as_ref()?.get(place);
            let reply: &Bytes = deleting.at.1.and_then(at).unwrap_or(whole);
            if let Some(count) = parse::int(reply) {
                deleting.count = count as u64;
            } else if ReplyCategory::of(reply) != ReplyCategory::Value
                && !reply.starts_with(b"-UNKNOWN")
            {
                deleting.count = 0;
            }
            queue.pop_front();
        }
    }

    /// Reports what a script has deleted. The script was read no earlier than the oldest command of the pipeline.
    pub(super) fn script_has_deleted(&self, what: (Kind, u8), count: u64) {
        let oldest = self.pipeline.get(self.pipeline.first());
        let began_us = oldest.map_or(self.telemetry.tally.turn_us, |it| it.began_us);
        let (node, user) = (&self.frontend.node, &self.login.user.name);
        node.note_deletion(what, user, count, began_us, 0);
    }
}
