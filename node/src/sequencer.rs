//! Feeds the node's [`Sequencer`] and its [`GroupCommit`]. The process only queues their mail, and waits.

use crate::Node;
use bytes::Bytes;
use rangekv_proto::{EvaluatorId, ReplySink, RequestError, Response};
use rangekv_router::outgoing::BatchingSender;
use rangekv_router::txn::group_commit::{GroupCommit, GroupMember};
use rangekv_router::txn::run::TxnIo;
use rangekv_router::txn::sequencer::{MemberDecoder, Sequencer};
use rangekv_router_dynamo::ItemTransaction;
use rangekv_router_redis::cross_range::member;
use std::sync::Arc;
use std::time::Duration;

/// The sequencer looks at its timers after so much mail at the latest.
const MAIL_MAX: usize = 1024;

/// An input of the sequencer.
pub enum SequencerMail {
    /// A gateway's transaction, and who gets the response under which token.
    Request(Bytes, Arc<dyn ReplySink>, u64),
    /// An independent transaction of this node's frontends.
    Member(GroupMember),
    /// The response to a request of a batch or a group, by its token.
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

/// Passes mail to the node's [`Sequencer`] and its [`GroupCommit`].
pub struct SequencerDriver {
    node: Arc<Node>,
    sequencer: Sequencer,
    groups: GroupCommit,
    /// So a group's `Commit` shares its frames and log entries with the `Prepare` of the next one.
    outgoing: BatchingSender,
    clock: Arc<dyn Fn() -> u64 + Send + Sync>,
    sink: Arc<dyn ReplySink>,
}

impl SequencerDriver {
    /// `clock` gives microseconds since the Unix epoch.
    pub fn new(
        node: Arc<Node>,
        mailbox: SequencerMailbox,
        clock: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Self {
        let (clock, send) = (Arc::new(clock), mailbox.0.clone());
        node.transactions
            .join_group
            .get_or_init(|| Box::new(move |member| _ = send(SequencerMail::Member(member))));
        let decoders: Vec<(EvaluatorId, MemberDecoder)> = vec![
            (EvaluatorId::REDIS, member::decode),
            (EvaluatorId::DYNAMO, ItemTransaction::decode),
        ];
        SequencerDriver {
            groups: GroupCommit::new(node.transactions.clone()),
            outgoing: BatchingSender::new(node.stores.clone()),
            clock: clock.clone(),
            sequencer: Sequencer::new(
                node.transactions.clone(),
                decoders,
                Box::new(move || clock()),
            ),
            sink: Arc::new(mailbox),
            node,
        }
    }

    /// Handles some of the `mail` that waits, and the timers. Returns the time until the next timer.
    pub fn turn(&mut self, mail: impl Iterator<Item = SequencerMail>) -> Duration {
        let (node, sequencer) = (&self.node, &mut self.sequencer);
        let io = || TxnIo {
            now_ms: node.world.uptime().as_millis() as u64,
            stores: &self.outgoing,
            sink: &self.sink,
        };
        for mail in mail.take(MAIL_MAX) {
            match mail {
                SequencerMail::Request(request, sink, token) => {
                    sequencer.on_request(request, sink, token, io().now_ms)
                }
                SequencerMail::Member(member) => self.groups.on_member(member),
                SequencerMail::Response(token, response) => {
                    let io = io();
                    self.groups.on_response(token, &response, io.now_ms);
                    sequencer.on_response(token, &response, io)
                }
            }
        }
        let (mono_us, now) = (|| node.world.uptime().as_micros() as u64, io());
        self.groups.on_timer(now, mono_us, (self.clock)() / 1_000);
        // The scripts of the next batch may take a while.
        self.outgoing.flush();
        self.groups.wake_gateways();
        sequencer.on_timer(io());
        self.outgoing.flush();
        let timers = [sequencer.next_timer(), self.groups.next_timer(now.now_ms)];
        node.world.until(timers.into_iter().flatten().min())
    }
}
