//! Keeps the order of a connection's requests when one of them has to be sent again (pipeline-in-order).
//!
//! A queue that turns a request away *rejects* its whole request stream. It then refuses the requests that were sent behind it as well, up to the next
//! one that is the [first](RequestStreamTag::is_first) of its stream. The gateway sends them all again, as in go-back-N.

use crate::{RequestError, RequestStreamTag};
use std::collections::BTreeSet;
use std::num::NonZeroU64;

/// So many rejected streams are certainly remembered. A connection has one at most.
const KEPT: usize = 1 << 15;

/// The rejected streams of one queue, which must see each stream's requests in their order.
#[derive(Default)]
pub struct RejectedStreams {
    newer: BTreeSet<NonZeroU64>,
    older: BTreeSet<NonZeroU64>,
}

impl RejectedStreams {
    /// The request with this tag was turned away.
    pub fn reject(&mut self, tag: RequestStreamTag) {
        if self.newer.len() >= KEPT {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.extend(tag.connection());
    }

    /// Whether no stream is rejected.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.older.is_empty()
    }

    /// The refusal of the request with this tag, if it follows one that was turned away. The first request of a stream ends the rejection.
    #[inline]
    pub fn refusal(&mut self, tag: RequestStreamTag) -> Option<RequestError> {
        let connection = tag.connection().filter(|_| !self.is_empty())?;
        if tag.is_first() {
            self.newer.remove(&connection);
            self.older.remove(&connection);
        }
        let why = "an earlier command of the connection has to go first";
        (self.newer.contains(&connection) || self.older.contains(&connection))
            .then(|| RequestError::backpressure(why, 0))
    }
}
