//! How async code reaches ranges, like CockroachDB's `kv.DB` and `RangeIterator`. The crate `node` has the implementation.

use crate::dispatch::{RangeCommand, RangeSelector};
use crate::retry::RouterError;
use crate::txn::run::TxnResult;
use crate::txn::work::TxnWork;
use bytes::Bytes;
use rangekv_proto::RangeId;
use std::ops::Range;

/// The client of the cluster. Each call retries by itself, and ends within a bounded time.
pub trait ClusterClient: Sync {
    /// The reply of a range's leader. A write takes effect at most once.
    fn command(
        &self,
        command: RangeCommand,
    ) -> impl Future<Output = Result<Bytes, RouterError>> + Send;

    /// Runs a transaction across ranges. Returns the reply that `work` makes.
    fn transact(&self, work: Box<dyn TxnWork>) -> impl Future<Output = TxnResult> + Send;

    /// The range that holds `key`. It may be out of date.
    fn range_of(&self, key: &[u8]) -> Option<RangeId>;

    /// The first keys of the known ranges, ascending. They may be out of date.
    fn range_starts(&self) -> Vec<Bytes>;
}

/// Visits the ranges of `span` from left to right.
pub fn each_range(span: Range<Bytes>) -> RangeIterator {
    RangeIterator {
        rest: span,
        is_reverse: false,
    }
}

/// A cursor over the ranges of a span. Replies move it, and cached routes don't. So it covers each key exactly once, whatever splits
/// and merges meanwhile.
#[derive(Debug)]
pub struct RangeIterator {
    /// The keys that no reply has covered yet.
    pub rest: Range<Bytes>,
    /// It goes from right to left.
    pub is_reverse: bool,
}

impl RangeIterator {
    /// Whether replies have covered the whole span.
    pub fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// The range to ask next.
    pub fn destination(&self) -> RangeSelector {
        if self.is_reverse {
            RangeSelector::Before(self.rest.end.clone())
        } else {
            RangeSelector::At(self.rest.start.clone())
        }
    }

    /// A reply has covered the keys up to `to`; empty = all that were left. Fails if that is no progress, so no loop runs for ever.
    pub fn advance(&mut self, to: Bytes) -> Result<(), String> {
        match (&mut self.rest, self.is_reverse) {
            (rest, false) if to.is_empty() => rest.start = rest.end.clone(),
            (rest, false) if to > rest.start => rest.start = to,
            (rest, true) if to < rest.end => rest.end = to,
            (rest, _) => return Err(format!("a range has made no progress in {rest:?}")),
        }
        Ok(())
    }

    /// One iterator for each known range, in key order, so that all can be asked at once.
    pub fn split(mut self, client: &impl ClusterClient) -> Vec<RangeIterator> {
        let mut parts = Vec::new();
        for cut in client.range_starts() {
            if self.rest.start < cut && cut < self.rest.end {
                let rest = std::mem::replace(&mut self.rest.start, cut.clone())..cut;
                parts.push(RangeIterator { rest, ..self });
            }
        }
        parts.push(self);
        parts
    }
}
