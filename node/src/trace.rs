//! The trace of the request that a task works for, kept in a task-local variable.
//! [`Client`](crate::client::Client) reads it there, so the code between a frontend and the calls
//! needs no parameter for traces.

use parking_lot::Mutex;
use rangekv_proto::{RangeId, StoreId, TraceMark};
use rangekv_router::trace::TracedCalls;
use std::sync::Arc;

tokio::task_local! {
    static CURRENT: CurrentTrace;
}

/// Background work that is being traced.
pub struct BackgroundSpan {
    /// For the requests that are part of the work.
    pub mark: TraceMark,
    /// Ends the span, with the error if the work has failed.
    pub end: Box<dyn FnOnce(Option<String>) + Send>,
}

/// A traced request that is being served.
#[derive(Clone)]
pub struct CurrentTrace {
    /// Identifies the request's trace.
    pub mark: TraceMark,
    asked: Arc<Mutex<TracedCalls>>,
}

impl CurrentTrace {
    /// Begins a request.
    pub fn new(mark: TraceMark) -> Self {
        CurrentTrace {
            mark,
            asked: Arc::default(),
        }
    }

    /// Runs `work` as part of this request. Tasks that `work` spawns are not part of it.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        CURRENT.scope(self.clone(), work).await
    }

    /// The ranges and the store that were asked for this request so far.
    pub fn asked(&self) -> TracedCalls {
        self.asked.lock().clone()
    }
}

/// Notes that `store` is asked for `range`, and returns the mark for that call.
pub fn note(range: RangeId, store: StoreId) -> TraceMark {
    let noted = CURRENT.try_with(|current| {
        current.asked.lock().note(range, store);
        current.mark
    });
    // Outside of a traced request.
    noted.unwrap_or(TraceMark::NONE)
}

/// The mark of the traced request that the caller works for.
pub fn mark() -> TraceMark {
    CURRENT
        .try_with(|current| current.mark)
        .unwrap_or(TraceMark::NONE)
}

/// Notes calls that carried the request's [`mark`].
pub fn note_all(asked: &TracedCalls) {
    // Outside of a traced request, nobody wants to know.
    let _ = CURRENT.try_with(|current| current.asked.lock().add(asked));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_what_runs_for_a_request_is_noted() {
        assert_eq!(note(RangeId(1), StoreId(1)), TraceMark::NONE);
        let current = CurrentTrace::new(TraceMark(5));
        let mark = current.run(async { note(RangeId(2), StoreId(3)) }).await;
        assert_eq!(mark, TraceMark(5));
        let asked = current.asked();
        assert_eq!(
            (asked.ranges, asked.store),
            (vec![RangeId(2)], Some(StoreId(3)))
        );
        assert_eq!(note(RangeId(1), StoreId(1)), TraceMark::NONE);
    }
}
