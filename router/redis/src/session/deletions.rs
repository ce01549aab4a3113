//! Tells the [node](super::NodeServices::note_deletion) what a connection has flushed or deleted, and when that command was read.

use super::{RedisFrontend, Session};
use crate::reply as parse;
use bytes::Bytes;
use rangekv_model_redis::range_answer::ReplyCategory;
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_proto::backup::deletion::Kind;
use std::sync::Arc;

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
}

impl Drop for DeletionGuard {
    fn drop(&mut self) {
        if self.count > 0 {
            let node = &self.frontend.node;
            node.note_deletion(self.what, &self.user, self.count, self.began_us);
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
        self.telemetry.deleting.push_back(DeletionGuard {
            frontend: self.frontend.clone(),
            user: self.login.user.name.clone(),
            at: (self.pipeline.next_number(), place),
            what: (kind, db),
            count: spec::keys(spec, args).count().max(1) as u64,
            began_us: self.telemetry.tally.turn_us,
        });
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
        node.note_deletion(what, user, count, began_us);
    }
}
