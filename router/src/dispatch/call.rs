//! A call, its history, and how it ended.

use crate::ambiguous_result::AmbiguousWrite;
use crate::cache::{RequestTarget, Routes};
use crate::retry::{Backpressure, RouterError};
use bytes::Bytes;
use rangekv_proto::{EvaluatorId, RangeDescriptor, RequestError, Route, WriteId};
use std::sync::Arc;

/// The caller's name for a call: a command, and one of its sub-commands or chunks. Ids have the order of the
/// commands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CallId {
    /// Number of the command; greater than those of all earlier ones.
    pub command: u64,
    /// Number of the sub-command or chunk.
    pub part: u32,
}

/// One request to one range.
#[derive(Clone, Debug)]
pub struct RangeCall {
    /// The caller's name for the call.
    pub id: CallId,
    /// A key in the range that the call goes to.
    pub key: Bytes,
    /// The data model that evaluates the command.
    pub evaluator: EvaluatorId,
    /// Whether the command never writes.
    pub read_only: bool,
    /// The command in the model's encoding.
    pub command: Bytes,
    /// The call ends at this time at the latest, in milliseconds.
    pub deadline_ms: u64,
    /// Whether the call waits for a busy range until the deadline.
    pub waits_if_busy: bool,
    /// Whether the call goes to the range that holds the keys just before `key` instead.
    pub(super) is_before_key: bool,
    pub(super) attempts: CallAttempts,
}

/// The history of a call.
#[derive(Clone, Debug, Default)]
pub(super) struct CallAttempts {
    pub tries: u32,
    pub at_once: u32,
    pub last: Option<RequestTarget>,
    pub another: bool,
    /// Token of the last send. Tokens give the order within the request stream.
    pub token: u64,
    /// When an unanswered try counts as lost.
    pub try_until_ms: u64,
    /// The last send was a question, see [`follower_reads`](super::follower_reads).
    pub is_asking: bool,
    pub why: Option<RequestError>,
    /// Whether the store of the last send has said that it works on the call.
    pub is_at_work: bool,
    /// The same, or on an earlier call of its request stream.
    pub is_extended: bool,
    /// How often leaders have said that they are at work, in all tries.
    pub times_at_work: u8,
    /// See [`LOSSES_MAX`](super::LOSSES_MAX).
    pub losses: u32,
    pub backpressure: Backpressure,
    /// It waits for its next try because of that.
    pub is_held_back: bool,
    /// The name of the write in its last send, and when that was.
    pub named: Option<(WriteId, u64)>,
    /// Set while the outcome of the write is being found out.
    pub ambiguous_result: Option<Box<AmbiguousWrite>>,
}

impl RangeCall {
    /// A call that has not been sent yet.
    pub fn new(
        id: CallId,
        key: Bytes,
        evaluator: EvaluatorId,
        read_only: bool,
        command: Bytes,
        deadline_ms: u64,
    ) -> Self {
        RangeCall {
            id,
            key,
            evaluator,
            read_only,
            command,
            deadline_ms,
            waits_if_busy: false,
            is_before_key: false,
            attempts: CallAttempts::default(),
        }
    }

    /// Whether it was last sent to another range than this one, or under other bounds.
    pub fn has_moved_to(&self, range: &RangeDescriptor) -> bool {
        let last = self.attempts.last;
        last.is_some_and(|last| (last.range, last.version) != (range.id, range.epoch.version))
    }

    /// The route to its range, if that is known.
    pub(super) fn route<'a>(&self, routes: &'a Routes) -> Option<&'a Arc<Route>> {
        if self.is_before_key {
            routes.lookup_before(&self.key)
        } else {
            routes.lookup(&self.key)
        }
    }

    /// When the call ends if it is still waiting for its next try.
    pub(super) fn expiry_ms(&self) -> u64 {
        if self.attempts.is_held_back {
            u64::MAX
        } else {
            self.deadline_ms
        }
    }

    /// The search for the outcome of this write. Panics unless there is one.
    pub(super) fn ambiguous(&mut self) -> &mut AmbiguousWrite {
        let ambiguous = self.attempts.ambiguous_result.as_mut();
        ambiguous.expect("its outcome is unknown")
    }

    /// Why the call has no result at its deadline.
    pub(super) fn gave_up(&self) -> RouterError {
        RouterError::Unavailable(match &self.attempts.why {
            Some(error) => error.to_string(),
            None => "the range that holds the key is not known".into(),
        })
    }
}

/// The result of a call.
#[derive(Debug)]
pub struct CallOutcome {
    /// As in the [`RangeCall`].
    pub id: CallId,
    /// The reply, or why there is none.
    pub result: Result<Bytes, RouterError>,
    /// End key of the range by which the call was routed; empty if the call has no result.
    pub range_end: Bytes,
}

impl CallOutcome {
    /// A call that ended without a result.
    pub(super) fn failed(id: CallId, error: RouterError) -> Self {
        CallOutcome {
            id,
            result: Err(error),
            range_end: Bytes::new(),
        }
    }
}
