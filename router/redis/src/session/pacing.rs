//! Delays a connection whose database is behind with its background work (`docs/design/flow-control.md`).
//!
//! The connection holds back its replies, so the delay shows in the writes that cause it. It also takes in no further command.

use super::Session;
use bytes::Bytes;
use rangekv_model_redis::table::spec;
use rangekv_router::write_pacer::WritePacer;
use std::sync::atomic::Ordering::Relaxed;

/// Replies wait no longer while later commands of the pipeline may wait for them, because those would time out.
const REPLIES_WAIT_MAX_MS: u64 = 1_000;

/// A connection that waits looks so often whether the delay has become shorter.
const CHECK_EVERY_MS: u64 = 100;

/// The flow control of one connection.
pub(super) struct Pacing {
    pacer: WritePacer,
    /// The database and the time of the last write that was counted.
    last_write: (u8, u64),
    /// The time of the next check; `None` = the connection does not wait.
    pub due_ms: Option<u64>,
    pub holds_replies: bool,
}

impl Pacing {
    pub fn new(now_ms: u64) -> Pacing {
        Pacing {
            pacer: WritePacer::new(now_ms),
            last_write: (0, 0),
            due_ms: None,
            holds_replies: false,
        }
    }
}

impl Session {
    /// Counts a command that may write in database `db`. Its wait begins with the next [`pump`](Self::pump), so that a pipeline stays one batch.
    #[inline]
    pub(super) fn count_write(&mut self, db: u8, args: &[Bytes], now_ms: u64) {
        let delay_ns = self.frontend.node.write_delay_ns(db);
        if delay_ns > 0 && !spec::only_reads(args) {
            let bytes = args.iter().map(|it| it.len() + size_of::<Bytes>()).sum();
            self.pacing.pacer.charge(bytes, delay_ns, now_ms);
            self.pacing.last_write = (db, now_ms);
        }
    }

    /// Begins, shortens or ends the wait.
    #[inline]
    pub(super) fn pace(&mut self, now_ms: u64) {
        let (it, (db, written_ms)) = (&mut self.pacing.pacer, self.pacing.last_write);
        if it.waits_until_ms(now_ms).is_some() {
            it.follow(self.frontend.node.write_delay_ns(db), now_ms);
        }
        let due_ms = it
            .waits_until_ms(now_ms)
            .map(|it| it.min(now_ms + CHECK_EVERY_MS));
        self.pacing.holds_replies = due_ms.is_some()
            && (now_ms < written_ms + REPLIES_WAIT_MAX_MS || !self.may_wait_for_replies());
        if std::mem::replace(&mut self.pacing.due_ms, due_ms).is_some() != due_ms.is_some() {
            self.client.gauges.is_paced.store(due_ms.is_some(), Relaxed);
        }
    }

    /// Whether a command may need the replies before it to have left.
    fn may_wait_for_replies(&self) -> bool {
        let pipeline = &self.pipeline;
        pipeline.next_waiting().is_some() || pipeline.holder_from(pipeline.first()).is_some()
    }
}
