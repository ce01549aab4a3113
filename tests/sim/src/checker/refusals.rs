//! Checks that a store does not prepare a participant which it has told a `Probe` to be refused (refusal-is-final).
//!
//! Clients notice such a fault only if two lock resolvers come to different outcomes. That is too rare to rely on.

use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::txn_reply::state::Kind as Known;
use rangekv_proto::internal::txn_request::Kind;
use rangekv_proto::internal::{Attempt, TxnRequest};
use rangekv_proto::{Request, RequestBody, Response};
use rangekv_router::txn::wire::{self, Answer};
use std::collections::BTreeMap;

/// A node, an attempt, and the anchor of a participant.
type Participant = (usize, Option<Attempt>, Bytes);

/// The requests that stores have not answered, by their tokens.
#[derive(Default)]
pub struct Refusals {
    /// Each with whether a `Probe` was refused meanwhile.
    prepares: BTreeMap<u64, (Participant, bool)>,
    probes: BTreeMap<u64, Participant>,
}

impl Refusals {
    /// A request arrives at a node.
    pub fn asked(&mut self, node: usize, token: u64, request: &Request) {
        let RequestBody::Txn(message) = &request.body else {
            return;
        };
        let TxnRequest { attempt, kind } = TxnRequest::decode(message.clone()).unwrap_or_default();
        match kind {
            Some(Kind::Prepare(prepare)) => {
                self.prepares
                    .insert(token, ((node, attempt, prepare.anchor), false));
            }
            Some(Kind::Probe(probe)) => {
                let anchor = probe.address.unwrap_or_default().anchor;
                self.probes.insert(token, (node, attempt, anchor));
            }
            _ => {}
        }
    }

    /// A store answers the request with this token.
    pub fn answered(&mut self, token: u64, response: &Response) -> Result<(), String> {
        let answer = || wire::answer(response.clone());
        if let Some(probed) = self.probes.remove(&token)
            && matches!(answer(), Ok(Answer::State(state)) if state.kind() == Known::Refused)
        {
            for (participant, is_refused) in self.prepares.values_mut() {
                *is_refused |= *participant == probed;
            }
        }
        match self.prepares.remove(&token) {
            Some(((node, attempt, _), true)) if matches!(answer(), Ok(Answer::Yes(_))) => Err(
                format!("n{node} votes yes on {attempt:?}, which it has refused"),
            ),
            _ => Ok(()),
        }
    }
}
