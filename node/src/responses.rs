//! Sinks for the responses of stores, on which async code can wait.

use crate::world::World;
use parking_lot::Mutex;
use rangekv_proto::{ReplySink, RequestError, Response};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// The responses to the requests of one task, with their tokens. A channel would allocate several times for each call.
#[derive(Default)]
pub struct ResponseQueue {
    arrived: Mutex<VecDeque<(u64, Response)>>,
    wake: Notify,
}

impl ResponseQueue {
    /// The next response; `None` = the caller should look at its timers, because `within` has passed or it was nudged.
    pub async fn next(&self, world: &dyn World, within: Duration) -> Option<(u64, Response)> {
        if self.arrived.lock().is_empty() {
            world.timeout(within, self.wake.notified()).await;
        }
        self.arrived.lock().pop_front()
    }
}

impl ReplySink for ResponseQueue {
    fn complete(&self, token: u64, response: Response) {
        self.deposit(token, response);
        self.nudge();
    }

    fn deposit(&self, token: u64, response: Response) {
        self.arrived.lock().push_back((token, response));
    }

    fn nudge(&self) {
        self.wake.notify_one();
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

struct OneshotSink(Mutex<Option<oneshot::Sender<Response>>>);

impl ReplySink for OneshotSink {
    fn complete(&self, _token: u64, response: Response) {
        if let Some(sender) = self.0.lock().take() {
            // Nobody waits any more: a timeout, or a shutdown.
            let _ = sender.send(response);
        }
    }

    /// The caller waits for a time of its own choice.
    fn at_work(&self, _: u64) {}
}

/// A sink for one response, and the response. A sink that is dropped without one has lost it.
pub fn once() -> (Arc<dyn ReplySink>, impl Future<Output = Response>) {
    let (sender, receiver) = oneshot::channel();
    let response = async move {
        let lost = || RequestError::OutcomeUnknown("the request was dropped".into());
        receiver.await.unwrap_or_else(|_| Err(lost()))
    };
    (Arc::new(OneshotSink(Mutex::new(Some(sender)))), response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a DynamoDB transaction takes a working store for lost.
    #[test]
    fn a_task_hears_that_a_store_is_at_work() {
        let responses = ResponseQueue::default();
        responses.at_work(7);
        assert_eq!(*responses.arrived.lock(), [(7, Err(RequestError::AtWork))]);
    }
}
