//! Messages about transactions, as requests and from replies.

use crate::cache::RequestTarget;
use crate::stores::StoreSender;
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::txn_request::Kind;
use rangekv_proto::internal::{TxnReply, TxnRequest, txn_reply};
use rangekv_proto::{ReplySink, RequestBody, RequestError, Response, Route, TraceMark};
use std::sync::Arc;

pub use rangekv_proto::TxnAttemptId;
pub use rangekv_proto::internal::ParticipantAddress;
pub use txn_reply::Kind as Answer;

/// The body of a message about an attempt.
pub fn body(id: TxnAttemptId, kind: Kind) -> RequestBody {
    let request = TxnRequest {
        attempt: Some(id.into()),
        kind: Some(kind),
    };
    RequestBody::Txn(request.encode_to_vec().into())
}

/// The answer in a response. A response that is no answer means that nobody knows what has happened.
pub fn answer(response: Response) -> Result<Answer, RequestError> {
    let reply = TxnReply::decode(response?);
    let kind = reply.ok().and_then(|reply| reply.kind);
    kind.ok_or_else(|| RequestError::OutcomeUnknown("an answer of another version".into()))
}

/// Whether an error says that the keys of a request lie elsewhere.
pub fn has_moved(error: &RequestError) -> bool {
    use RequestError::{EpochNotMatch, RangeNotFound};
    matches!(error, RangeNotFound { .. } | EpochNotMatch { .. })
}

impl RequestTarget {
    /// The leader of a range, if it and its term are known.
    pub fn leader_of(route: &Route) -> Option<RequestTarget> {
        let leader = route.leader.filter(|leader| leader.term > 0)?;
        Some(RequestTarget::new(route, leader.store, leader.term))
    }

    /// Sends a request there.
    pub fn send(
        self,
        body: RequestBody,
        mark: TraceMark,
        stores: &dyn StoreSender,
        sink: &Arc<dyn ReplySink>,
        token: u64,
    ) {
        let mut request = self.request(body);
        request.mark = mark;
        stores.send(self.store, request, sink, token);
    }

    /// The address of the participant that lies here.
    pub fn address(self, anchor: Bytes) -> ParticipantAddress {
        ParticipantAddress {
            anchor,
            range: self.range.0,
            version: self.version,
            term: self.term,
        }
    }
}
