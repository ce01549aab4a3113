//! How a connection ends.

use super::Session;
use super::pipeline::CommandContext;
use rangekv_model_redis::reply;
use rangekv_router::stores::StoreSender;
use std::sync::{Arc, Weak};

/// A connection's progress towards closing.
pub(crate) struct CloseState {
    /// No further command is taken in. The connection is closed when the earlier ones are answered.
    pub is_closing: bool,
    /// The connection is closed at once.
    pub is_cut: bool,
    /// The last reply is an error that ends the connection.
    is_refused: bool,
    /// The process counts replicas for a `WAIT` as long as this exists. `None` = the client may have gone.
    waiter: Option<Arc<()>>,
    /// Slow searches go on as long as this exists.
    reader: Option<Arc<()>>,
}

impl CloseState {
    pub fn new() -> Self {
        CloseState {
            is_closing: false,
            is_cut: false,
            is_refused: false,
            waiter: Some(Arc::default()),
            reader: Some(Arc::default()),
        }
    }

    /// Whether a blocking command may wait.
    #[inline]
    pub fn may_wait(&self) -> bool {
        !self.is_closing && self.waiter.is_some()
    }

    /// Is dropped when the client no longer waits for its `WAIT`.
    pub fn waiter(&self) -> Weak<()> {
        self.waiter.as_ref().map_or_default(Arc::downgrade)
    }

    /// Is dropped when the client no longer waits for slow searches.
    pub fn reader(&self) -> Weak<()> {
        self.reader.as_ref().map_or_default(Arc::downgrade)
    }

    /// Ends the running `WAIT`. Later ones may wait again.
    pub fn end_current_wait(&mut self) {
        self.waiter = self.waiter.take().map(|_| Arc::default());
    }
}

impl Session {
    /// Stops taking in commands, because the stream is not RESP (`error` says why) or the process stops.
    pub fn close(&mut self, error: Option<&str>) {
        // The rest of the command will not arrive.
        self.input.uploads = None;
        if let Some(error) = error {
            let context = CommandContext {
                muted: false,
                ..self.context()
            };
            self.push_reply(context, reply::error(error));
            self.ending.is_refused = true;
        }
        self.ending.is_closing = true;
        self.end_waits();
    }

    /// Takes in that the client may have gone. `BLPOP`, `WAIT` and their kin stop waiting, and later ones don't begin to.
    pub fn end_waits(&mut self) {
        self.ending.waiter = None;
    }

    /// Takes in that the client has most likely gone. Slow reads end with an error. Other commands are still carried out.
    pub(crate) fn end_slow_reads(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        self.ending.reader = None;
        for outcome in self.calls.abandon_slow_reads(stores) {
            self.settle(outcome, now_ms, stores);
        }
    }

    /// Cancels the reads of a session that is about to be dropped.
    pub(crate) fn abandon(&mut self, stores: &dyn StoreSender) {
        self.calls.abandon_reads(stores);
    }

    /// Whether the connection is to be closed once [`replies`](Self::replies) are written.
    pub fn is_finished(&self) -> bool {
        self.ending.is_closing && self.pipeline.is_empty()
    }

    /// Whether the connection ends with an error that its client should see.
    pub fn is_refused(&self) -> bool {
        self.ending.is_refused
    }

    /// Whether the connection is to be closed at once, whatever is unanswered.
    pub fn is_cut(&self) -> bool {
        self.ending.is_cut
    }
}
