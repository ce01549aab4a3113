//! The process's transactions across ranges: what [`rangekv_router::txn`] needs besides connections.
//!
//! A task ends the transactions that have an outcome, and those whose connections are gone. All doors share their
//! clock, which counts from the start of the process.

use super::prepare::forever;
use crate::Node;
use super::stores::NodeStores;
use crate::trace::current;
use rangekv_proto::{Orphan, ReplySink, RequestError, Response};
use rangekv_router::cache::SharedCache;
use rangekv_router::retry::Policy;
use rangekv_router::txn::run::{Ended, Io};
use rangekv_router::txn::work::Work;
use rangekv_router::txn::{Run, Transactions};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{unbounded_channel, UnboundedReceiver, UnboundedSender};
use tokio::task::JoinSet;

/// What wakes the task.
enum Mail {
    /// A response, by the token of its request.
    Answer(u64, Response),
    /// Timers have changed.
    Nudge,
    /// A leader on this store wants a transaction to be ended.
    Orphan(Orphan),
}

struct Mailbox(UnboundedSender<Mail>);

impl ReplySink for Mailbox {
    fn complete(&self, token: u64, response: Response) {
        // The receiver has gone: the process stops, or the transaction has its answer.
        let _ = self.0.send(Mail::Answer(token, response));
    }

    fn nudge(&self) {
        let _ = self.0.send(Mail::Nudge);
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

/// Takes in transactions that their own doors may never end.
pub struct Orphanage(UnboundedSender<Mail>);

impl Orphanage {
    /// Never blocks.
    pub fn take_in(&self, orphan: Orphan) {
        // The receiver has gone: the process stops.
        let _ = self.0.send(Mail::Orphan(orphan));
    }
}

/// The transactions of the process that `boot` identifies. Their task joins `background`.
pub fn start(
    boot: u64,
    started: Instant,
    stores: &Arc<NodeStores>,
    cache: &Arc<SharedCache>,
    background: &mut JoinSet<anyhow::Result<()>>,
) -> (Arc<Transactions>, Orphanage) {
    let (mailbox, mail) = unbounded_channel();
    let orphanage = Orphanage(mailbox.clone());
    let all = Transactions::new(
        stores.me,
        boot,
        cache.clone(),
        Policy::default(),
        Arc::new(Mailbox(mailbox)),
    );
    let all = Arc::new(all);
    background.spawn(forever(finish(all.clone(), started, stores.clone(), mail)));
    (all, orphanage)
}

async fn finish(
    all: Arc<Transactions>,
    started: Instant,
    stores: Arc<NodeStores>,
    mut mail: UnboundedReceiver<Mail>,
) {
    loop {
        let heard = match all.finisher.next_timer() {
            Some(due_ms) => {
                let due = started + Duration::from_millis(due_ms);
                tokio::time::timeout_at(due.into(), mail.recv()).await.ok()
            }
            None => Some(mail.recv().await),
        };
        let now_ms = since(started);
        match heard {
            Some(Some(Mail::Answer(token, response))) => {
                all.finisher.on_response(token, response, now_ms, &*stores);
            }
            Some(Some(Mail::Orphan(orphan))) => {
                all.finisher.recover(orphan, now_ms, &*stores);
            }
            Some(Some(Mail::Nudge)) | None => {}
            Some(None) => unreachable!("the finisher has the sender"),
        }
        all.finisher.on_timer(now_ms, &*stores);
    }
}

/// Runs a transaction for a caller that has no connection to the Redis door.
pub async fn run(node: &Node, work: Box<dyn Work>, within: Duration) -> Ended {
    let (mailbox, mut mail) = unbounded_channel();
    let sink: Arc<dyn ReplySink> = Arc::new(Mailbox(mailbox));
    let io = || Io {
        now_ms: since(node.started),
        stores: &*node.stores,
        sink: &sink,
    };
    let deadline_ms = since(node.started) + within.as_millis() as u64;
    let mut run = Run::new(node.transactions.clone(), work, deadline_ms);
    run.trace(current::mark());
    let mut ended = run.begin(io());
    while ended.is_none() {
        let due = node.started + Duration::from_millis(run.next_timer());
        ended = match tokio::time::timeout_at(due.into(), mail.recv()).await {
            Ok(Some(Mail::Answer(token, response))) => run.on_response(token, response, io()),
            Ok(_) | Err(_) => run.on_timer(io()),
        };
    }
    current::note_all(run.asked());
    ended.expect("just seen")
}

fn since(started: Instant) -> u64 {
    started.elapsed().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a DynamoDB transaction takes a working store for lost.
    #[test]
    fn a_run_hears_that_a_store_is_at_work() {
        let (mailbox, mut mail) = unbounded_channel();
        Mailbox(mailbox).at_work(7);
        let heard = mail.try_recv();
        assert!(matches!(
            heard,
            Ok(Mail::Answer(7, Err(RequestError::AtWork)))
        ));
    }
}
