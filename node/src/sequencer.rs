//! Feeds the node's [`Sequencer`]. The process only queues its mail, and waits.

use crate::Node;
use bytes::Bytes;
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response};
use rangekv_router::txn::run::Io;
use rangekv_router::txn::sequencer::{Decoder, Sequencer};
use rangekv_router_dynamo::Items;
use rangekv_router_redis::cross_range::member;
use std::sync::Arc;
use std::time::Duration;

/// The sequencer looks at its timers after so much mail at the latest.
const MAIL_MAX: usize = 1024;

/// An input of the sequencer.
pub enum SequencerMail {
    /// A door's transaction, and who gets the response under which token.
    Request(Bytes, Arc<dyn ReplySink>, u64),
    /// The response to a request of a batch, by its token.
    Response(u64, Response),
}

/// Takes in mail for the sequencer. Never blocks.
#[derive(Clone)]
pub struct SequencerMailbox(Arc<dyn Fn(SequencerMail) -> bool + Send + Sync>);

impl SequencerMailbox {
    /// `send` queues mail for the [`SequencerDriver`]. It returns false when the process stops.
    pub fn new(send: impl Fn(SequencerMail) -> bool + Send + Sync + 'static) -> Self {
        SequencerMailbox(Arc::new(send))
    }

    /// Takes in a [`PeerCall::Sequencer`](rangekv_proto::PeerCall::Sequencer).
    pub fn request(&self, request: Bytes, sink: Arc<dyn ReplySink>, token: u64) {
        if !self.0(SequencerMail::Request(request, sink.clone(), token)) {
            let stops = RequestError::Unavailable("the node stops".into());
            sink.complete(token, Err(stops));
        }
    }
}

impl ReplySink for SequencerMailbox {
    fn complete(&self, token: u64, response: Response) {
        self.0(SequencerMail::Response(token, response));
    }

    fn at_work(&self, token: u64) {
        self.complete(token, Err(RequestError::AtWork));
    }
}

/// See the module's documentation.
pub struct SequencerDriver {
    node: Arc<Node>,
    sequencer: Sequencer,
    sink: Arc<dyn ReplySink>,
}

impl SequencerDriver {
    /// `clock` gives microseconds since the Unix epoch.
    pub fn new(
        node: Arc<Node>,
        mailbox: SequencerMailbox,
        clock: impl Fn() -> u64 + Send + 'static,
    ) -> Self {
        node.transactions.idempotency_records.skip(clock());
        let decoders: Vec<(EvaluatorId, Decoder)> = vec![
            (EvaluatorId::REDIS, member::decode),
            (EvaluatorId::DYNAMO, Items::decode),
        ];
        SequencerDriver {
            sequencer: Sequencer::new(node.transactions.clone(), decoders, Box::new(clock)),
            sink: Arc::new(mailbox),
            node,
        }
    }

    /// Handles some of the `mail` that waits, and the timers. Returns the time until the next timer.
    pub fn turn(&mut self, mail: impl Iterator<Item = SequencerMail>) -> Duration {
        let (node, sequencer) = (&self.node, &mut self.sequencer);
        let io = || Io {
            now_ms: node.world.uptime().as_millis() as u64,
            stores: &*node.stores,
            sink: &self.sink,
        };
        for mail in mail.take(MAIL_MAX) {
            match mail {
                SequencerMail::Request(request, sink, token) => {
                    sequencer.on_request(request, sink, token, io().now_ms)
                }
                SequencerMail::Response(token, response) => {
                    sequencer.on_response(token, &response, io())
                }
            }
        }
        sequencer.on_timer(io());
        node.world.until(sequencer.next_timer())
    }
}
