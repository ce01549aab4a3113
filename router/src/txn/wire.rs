//! Messages about transactions, as requests and from replies.

use crate::cache::RequestTarget;
use crate::stores::Stores;
use bytes::Bytes;
use prost::Message;
use rangekv_proto::internal::txn_request::Kind;
use rangekv_proto::internal::{txn_reply, TxnReply, TxnRequest};
use rangekv_proto::{
    RangeId, ReplySink, Request, RequestBody, RequestError, RequestStreamTag, Response, Route,
    StoreId, TraceMark,
};
use std::sync::Arc;

pub use rangekv_proto::internal::ParticipantAddress;
pub use rangekv_proto::AttemptId;
pub use txn_reply::Kind as Answer;

/// The body of a message about an attempt.
pub fn body(id: AttemptId, kind: Kind) -> RequestBody {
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

/// The range and store that a request goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderAddress {
    /// The range that holds the keys, as far as the sender knows.
    pub range: RangeId,
    /// The version of its bounds.
    pub version: u64,
    /// The store of its leader,
    pub store: StoreId,
    /// which leads in this term; 0 = any.
    pub term: u64,
}

impl LeaderAddress {
    /// The leader of a range, if it and its term are known.
    pub fn of(route: &Route) -> Option<LeaderAddress> {
        let leader = route.leader.filter(|leader| leader.term > 0)?;
        Some(LeaderAddress {
            range: route.range.id,
            version: route.range.epoch.version,
            store: leader.store,
            term: leader.term,
        })
    }

    /// The same, for the cache of routes.
    pub fn sent_to(self) -> RequestTarget {
        RequestTarget {
            range: self.range,
            version: self.version,
            store: self.store,
            term: self.term,
        }
    }

    /// Sends a request there.
    pub fn send(
        self,
        body: RequestBody,
        mark: TraceMark,
        stores: &dyn Stores,
        sink: &Arc<dyn ReplySink>,
        token: u64,
    ) {
        let request = Request {
            range: self.range,
            version: self.version,
            term: self.term,
            mark,
            request_stream: RequestStreamTag::NONE,
            body,
        };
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
