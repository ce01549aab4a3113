//! Converts domain types to protobuf and back.

use crate::internal as pb;
use crate::types::*;
use bytes::Bytes;
use prost::Message;

impl From<&RangeDescriptor> for pb::RangeDescriptor {
    fn from(d: &RangeDescriptor) -> Self {
        let replica = |r: &Replica| pb::Replica {
            id: r.id.0,
            store: r.store.0,
            role: match r.role {
                ReplicaRole::Voter => pb::ReplicaRole::Voter,
                ReplicaRole::Learner => pb::ReplicaRole::Learner,
                ReplicaRole::IncomingVoter => pb::ReplicaRole::IncomingVoter,
                ReplicaRole::DemotingVoter => pb::ReplicaRole::DemotingVoter,
            } as i32,
        };
        pb::RangeDescriptor {
            id: d.id.0,
            start: d.start.clone(),
            end: d.end.clone(),
            conf_version: d.epoch.conf_version,
            version: d.epoch.version,
            replicas: d.replicas.iter().map(replica).collect(),
        }
    }
}

impl From<&pb::RangeDescriptor> for RangeDescriptor {
    fn from(d: &pb::RangeDescriptor) -> Self {
        let replica = |r: &pb::Replica| Replica {
            id: ReplicaId(r.id),
            store: StoreId(r.store),
            role: match r.role() {
                pb::ReplicaRole::Voter => ReplicaRole::Voter,
                pb::ReplicaRole::Learner => ReplicaRole::Learner,
                pb::ReplicaRole::IncomingVoter => ReplicaRole::IncomingVoter,
                pb::ReplicaRole::DemotingVoter => ReplicaRole::DemotingVoter,
            },
        };
        RangeDescriptor {
            id: RangeId(d.id),
            start: d.start.clone(),
            end: d.end.clone(),
            epoch: Epoch {
                conf_version: d.conf_version,
                version: d.version,
            },
            replicas: d.replicas.iter().map(replica).collect(),
        }
    }
}

impl RangeDescriptor {
    /// Protobuf bytes, used on disk and on the wire.
    pub fn encode(&self) -> Bytes {
        pb::RangeDescriptor::from(self).encode_to_vec().into()
    }

    /// Decodes the result of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, prost::DecodeError> {
        Ok(Self::from(&pb::RangeDescriptor::decode(bytes)?))
    }
}

impl From<LeaderHint> for pb::LeaderHint {
    fn from(h: LeaderHint) -> Self {
        pb::LeaderHint {
            store: h.store.0,
            term: h.term,
        }
    }
}

impl From<&pb::LeaderHint> for LeaderHint {
    fn from(h: &pb::LeaderHint) -> Self {
        LeaderHint {
            store: StoreId(h.store),
            term: h.term,
        }
    }
}

impl From<&Route> for pb::Route {
    fn from(route: &Route) -> Self {
        pb::Route {
            range: Some((&route.range).into()),
            leader: route.leader.map(Into::into),
        }
    }
}

impl TryFrom<&pb::Route> for Route {
    type Error = &'static str;

    fn try_from(route: &pb::Route) -> Result<Self, Self::Error> {
        let range = route.range.as_ref().ok_or("a route without a range")?;
        Ok(Route {
            range: range.into(),
            leader: route.leader.as_ref().map(Into::into),
        })
    }
}

impl From<TxnAttemptId> for pb::Attempt {
    fn from(id: TxnAttemptId) -> Self {
        pb::Attempt {
            store: id.store.0,
            boot: id.boot,
            number: id.number,
        }
    }
}

impl From<&pb::Attempt> for TxnAttemptId {
    fn from(id: &pb::Attempt) -> Self {
        TxnAttemptId {
            store: StoreId(id.store),
            boot: id.boot,
            number: id.number,
        }
    }
}

impl From<&RequestError> for pb::Error {
    fn from(error: &RequestError) -> Self {
        use pb::error::Kind;
        let kind = match error {
            RequestError::NotLeader { range, leader } => Kind::NotLeader(pb::error::NotLeader {
                range: range.0,
                leader: (*leader).map(Into::into),
            }),
            RequestError::EpochNotMatch { current } => {
                Kind::EpochNotMatch(pb::error::EpochNotMatch {
                    current: current.iter().map(Into::into).collect(),
                })
            }
            RequestError::RangeNotFound { range, store } => {
                Kind::RangeNotFound(pb::error::RangeNotFound {
                    range: range.0,
                    store: store.0,
                })
            }
            RequestError::Busy {
                reason,
                retry_after_ms,
            } => Kind::Busy(pb::error::Busy {
                reason: reason.to_string(),
                is_key_locked: *reason == BusyReason::KeyLocked,
                is_backpressure: matches!(reason, BusyReason::Backpressure(_)),
                retry_after_ms: *retry_after_ms,
            }),
            RequestError::OutcomeUnknown(why) => Kind::OutcomeUnknown(why.clone()),
            RequestError::Unavailable(why) => Kind::Unavailable(why.clone()),
            RequestError::Invalid(why) => Kind::Invalid(why.clone()),
            RequestError::AtWork => Kind::AtWork(true),
        };
        pb::Error { kind: Some(kind) }
    }
}

impl From<pb::error::Busy> for BusyReason {
    fn from(busy: pb::error::Busy) -> Self {
        match (busy.is_key_locked, busy.is_backpressure) {
            (true, _) => BusyReason::KeyLocked,
            (_, true) => BusyReason::Backpressure(busy.reason),
            _ => BusyReason::Other(busy.reason),
        }
    }
}

/// An unknown kind of error becomes `OutcomeUnknown`.
impl From<pb::Error> for RequestError {
    fn from(error: pb::Error) -> Self {
        use pb::error::Kind;
        let Some(kind) = error.kind else {
            return RequestError::OutcomeUnknown("an error of an unknown kind".into());
        };
        match kind {
            Kind::NotLeader(e) => RequestError::NotLeader {
                range: RangeId(e.range),
                leader: e.leader.as_ref().map(Into::into),
            },
            Kind::EpochNotMatch(e) => RequestError::EpochNotMatch {
                current: e.current.iter().map(Into::into).collect(),
            },
            Kind::RangeNotFound(e) => RequestError::RangeNotFound {
                range: RangeId(e.range),
                store: StoreId(e.store),
            },
            Kind::Busy(e) => RequestError::Busy {
                retry_after_ms: e.retry_after_ms,
                reason: e.into(),
            },
            Kind::OutcomeUnknown(why) => RequestError::OutcomeUnknown(why),
            Kind::Unavailable(why) => RequestError::Unavailable(why),
            Kind::Invalid(why) => RequestError::Invalid(why),
            Kind::AtWork(_) => RequestError::AtWork,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_key_is_told_from_a_reason_with_the_same_text() {
        let busy = |reason| RequestError::Busy {
            reason,
            retry_after_ms: 1,
        };
        let text = "a transaction holds a key of the command";
        for error in [
            busy(BusyReason::KeyLocked),
            busy(text.into()),
            RequestError::backpressure(text, 1),
        ] {
            assert_eq!(RequestError::from(pb::Error::from(&error)), error);
        }
    }
}
