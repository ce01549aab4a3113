//! The thread that drives the process's [`Sequencer`]. It has one of its own, because batches run scripts.

use super::stores::NodeStores;
use bytes::Bytes;
use crossbeam::channel::{unbounded, Receiver, Sender};
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response};
use rangekv_router::txn::run::Io;
use rangekv_router::txn::sequencer::{Decoder, Sequencer};
use rangekv_router::txn::Transactions;
use rangekv_router_dynamo::Items;
use rangekv_router_redis::cross_range::member;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The thread looks at its timers after so much mail at the latest.
const MAIL_MAX: usize = 1024;

/// What wakes the thread.
pub enum Mail {
    /// A door's transaction, and who gets the response under which token.
    Request(Bytes, Arc<dyn ReplySink>, u64),
    /// The response to a request of a batch, by its token.
    Response(u64, Response),
}

/// Takes in mail for the sequencer. Never blocks.
#[derive(Clone)]
pub struct SequencerMailbox(Sender<Mail>);

impl SequencerMailbox {
    /// A mailbox, and its other end for [`start`].
    pub fn new() -> (Self, Receiver<Mail>) {
        let (mailbox, mail) = unbounded();
        (SequencerMailbox(mailbox), mail)
    }

    /// Takes in a [`PeerCall::Sequencer`](rangekv_proto::PeerCall::Sequencer).
    pub fn request(&self, request: Bytes, sink: Arc<dyn ReplySink>, token: u64) {
        let sent = self.0.send(Mail::Request(request, sink.clone(), token));
        if sent.is_err() {
            let stops = RequestError::Unavailable("the node stops".into());
            sink.complete(token, Err(stops));
        }
    }
}

impl ReplySink for SequencerMailbox {
    fn complete(&self, token: u64, response: Response) {
        // The receiver has gone: the process stops.
        let _ = self.0.send(Mail::Response(token, response));
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

/// Starts the thread. Its clock counts from `started`, as that of the doors does.
pub fn start(
    transactions: Arc<Transactions>,
    stores: Arc<NodeStores>,
    mail: Receiver<Mail>,
    started: Instant,
) -> std::io::Result<()> {
    transactions.idempotency_records.skip(stores.unix_micros());
    let decoders: Vec<(EvaluatorId, Decoder)> = vec![
        (EvaluatorId::REDIS, member::decode),
        (EvaluatorId::DYNAMO, Items::decode),
    ];
    let clock = stores.clone();
    let clock = Box::new(move || clock.unix_micros());
    let sequencer = Sequencer::new(transactions, decoders, clock);
    super::spawn_thread("sequencer", move || run(sequencer, &stores, &mail, started))
}

fn run(mut sequencer: Sequencer, stores: &NodeStores, mail: &Receiver<Mail>, started: Instant) {
    let sink: Arc<dyn ReplySink> = Arc::new(stores.sequencer.clone());
    let io = || Io {
        now_ms: started.elapsed().as_millis() as u64,
        stores,
        sink: &sink,
    };
    loop {
        let first = match sequencer.next_timer() {
            Some(due_ms) => mail
                .recv_deadline(started + Duration::from_millis(due_ms))
                .ok(),
            None => mail.recv().ok(),
        };
        for mail in first.into_iter().chain(mail.try_iter().take(MAIL_MAX)) {
            match mail {
                Mail::Request(request, sink, token) => {
                    sequencer.on_request(request, sink, token, io().now_ms);
                }
                Mail::Response(token, response) => sequencer.on_response(token, &response, io()),
            }
        }
        sequencer.on_timer(io());
    }
}
