//! A transaction asks all other nodes, as a script does that counts subscribers. It keeps its lock keys meanwhile.

use super::{TxnControlFlow, TxnCoordinator, TxnIo, TxnStage};
use bytes::Bytes;
use rangekv_proto::{PeerCall, Response};

/// How long other nodes have to answer, in milliseconds.
const ANSWERS_MS: u64 = 1_000;

impl TxnCoordinator {
    /// Sends the question. All nodes answer to one token. If nobody is asked, the timer is due at once.
    pub(super) fn inquire(&mut self, ask: Option<&Bytes>, io: TxnIo<'_>) -> TxnControlFlow {
        let asked = |ask: &Bytes| {
            let call = |store| (store, PeerCall::PubSub(ask.clone()));
            io.stores.others().into_iter().map(call).collect()
        };
        let others: Vec<_> = ask.map_or_default(asked);
        self.round.begin(1, &self.shared);
        self.round.open = others.len();
        self.stage = TxnStage::Inquiring(Vec::new());
        self.timer_ms = io.now_ms + if others.is_empty() { 0 } else { ANSWERS_MS };
        for (store, call) in others {
            io.stores.call(store, call, io.sink, self.round.first_token);
        }
        TxnControlFlow::Wait
    }

    /// Takes in a node's response.
    pub(super) fn on_answer(&mut self, response: Response, io: TxnIo<'_>) -> TxnControlFlow {
        let TxnStage::Inquiring(answers) = &mut self.stage else {
            return TxnControlFlow::Wait;
        };
        answers.extend(response.ok());
        self.round.open -= 1;
        match self.round.open {
            0 => self.end_inquiry(io),
            _ => TxnControlFlow::Wait,
        }
    }

    /// Goes on without the nodes that have not answered.
    pub(super) fn end_inquiry(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        let TxnStage::Inquiring(answers) = std::mem::replace(&mut self.stage, TxnStage::Paused)
        else {
            return TxnControlFlow::Wait;
        };
        self.round.open = 0;
        self.retries.note_progress(io.now_ms);
        self.compute(answers, io)
    }
}
