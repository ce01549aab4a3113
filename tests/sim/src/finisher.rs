//! The part of a store's transactions across ranges that belongs to no session; `src/node/transactions.rs` in the
//! simulation.

use crate::cluster::{trace, Cluster};
use crate::door::{DoorCall, Sent};
use crate::placement::NO_CONNECTION;
use prost::Message;
use rangekv_proto::internal::{HomeRequest, TxnReply, TxnRequest};
use rangekv_proto::{Body, Orphan, PeerCall, Response, StoreId};

impl Cluster {
    /// Lets a store's finisher do what is due.
    pub(crate) fn finish_transactions(&mut self, node: usize) {
        let clock = self.nodes[node].now(self.schedule.now());
        let front = &self.nodes[node].process().front;
        let sent = front.finish(clock, |finisher, now_ms, stores| {
            finisher.on_timer(now_ms, stores);
        });
        self.send_all_for_finisher(node, sent);
    }

    /// Lets a store's finisher end a transaction for one of the store's leaders.
    pub(crate) fn adopt(&mut self, node: usize, orphan: Orphan) {
        trace!(self, "n{node} is to end {orphan:?}");
        self.counts.orphans += 1;
        let clock = self.nodes[node].now(self.schedule.now());
        let front = &self.nodes[node].process().front;
        let sent = front.finish(clock, |finisher, now_ms, stores| {
            finisher.recover(orphan, now_ms, stores);
        });
        self.send_all_for_finisher(node, sent);
    }

    /// Hands a response to a store's finisher.
    pub(crate) fn finisher_hears(&mut self, call: DoorCall, response: Response) {
        let (node, now) = (call.node, self.schedule.now());
        trace!(
            self,
            "finisher of n{node} hears ({}) {}",
            call.token,
            answered(&response)
        );
        if self.running(node, call.generation).is_none() {
            return;
        }
        let clock = self.nodes[node].now(now);
        let front = &self.nodes[node].process().front;
        let sent = front.finish(clock, |finisher, now_ms, stores| {
            finisher.on_response(call.token, response, now_ms, stores);
        });
        self.send_all_for_finisher(node, sent);
    }

    fn send_all_for_finisher(&mut self, node: usize, sent: Vec<Sent>) {
        for (store, request, token) in sent {
            self.send_for_finisher(node, store, request, token);
        }
    }

    /// Sends a request of a store's finisher.
    pub(crate) fn send_for_finisher(
        &mut self,
        node: usize,
        store: StoreId,
        request: PeerCall,
        token: u64,
    ) {
        trace!(
            self,
            "finisher of n{node} asks s{store} ({token}) {}",
            asked(&request)
        );
        let call = DoorCall {
            node,
            connection: NO_CONNECTION,
            generation: self.nodes[node].incarnation,
            token,
            at: node,
            stream: 0,
        };
        self.send_from(call, store, request);
    }
}

/// A call, for a trace.
pub(crate) fn asked(call: &PeerCall) -> String {
    match call {
        PeerCall::Range(request) => {
            let (range, version, term) = (request.range, request.version, request.term);
            format!(
                "range {range} version {version} term {term} {}",
                about(&request.body)
            )
        }
        PeerCall::Home(request) => format!("{:?}", HomeRequest::decode(request.clone())),
        _ => String::new(),
    }
}

/// A message about a transaction or a named write; empty for other requests.
fn about(body: &Body) -> String {
    match body {
        Body::Txn(message) => TxnRequest::decode(message.clone())
            .map(|request| format!("{:?} {:?}", request.attempt, request.kind))
            .unwrap_or_default(),
        Body::Write { id, .. } => format!("write {id:?}"),
        Body::Outcome { id, term } => format!("what became of {id:?} of term {term}"),
        _ => String::new(),
    }
}

/// The answer to a message about a transaction, for a trace.
pub(crate) fn answered(response: &Response) -> String {
    let reply = response
        .as_ref()
        .map(|reply| TxnReply::decode(reply.clone()));
    match reply {
        Ok(Ok(reply)) => format!("{:?}", reply.kind),
        _ => format!("{response:?}"),
    }
}
