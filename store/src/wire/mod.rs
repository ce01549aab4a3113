//! Raft messages between stores: the envelope that names range, replicas and epoch, and its codec.
//!
//! The envelopes of one worker round for one store travel as one block of bytes, in one frame.

mod nesting;

use crate::codec::{
    CorruptBytes, get_byte, get_bytes, get_varint, put_bytes, put_varint, put_varints,
};
use crate::replica::quiesce::QuiescePoint;
use bytes::{Buf, Bytes};
use protobuf::Message as _;
use raft::eraftpb::Message;
use raft::eraftpb::MessageType::{MsgRequestPreVote, MsgRequestVote};
use rangekv_proto::{Epoch, RangeId, ReplicaId};

/// A keepalive has no receiving replica. This value in its place says that the sender is about to
/// stop. Versions that don't know it ignore the field.
const LEAVING: ReplicaId = ReplicaId(1);

// A keepalive has no epoch either. Its `conf_version` is the sender's clock, and its `version` is 1 if the sender's
// disk is almost full.

/// A message from one replica to another.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftEnvelope {
    /// The range that both replicas belong to.
    pub range: RangeId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The sender's epoch (zero while it is uninitialised).
    pub epoch: Epoch,
    /// The sender's bounds. Set if the receiving replica may not exist yet and this message may create it.
    pub bounds: Option<(Bytes, Bytes)>,
    /// The message itself.
    pub payload: EnvelopePayload,
}

/// The contents of an [`RaftEnvelope`].
#[derive(Clone, Debug, PartialEq)]
pub enum EnvelopePayload {
    /// A raft message. A MsgSnapshot is sent without its records, which travel separately.
    Raft(Message),
    /// "The configuration that I applied, at `epoch`, does not contain you: destroy yourself."
    Gone,
    /// "I have heard no leader for long: am I still a member?" Answered by `Gone`, or by nothing.
    AmIMember,
    /// From the leader of a range that absorbs another: "is your replica of that one frozen for
    /// the merge that I began at this index?" Answered by `Frozen`, or by nothing.
    AskFrozen {
        /// The range to be absorbed.
        source: RangeId,
        /// Index at which the absorbing range's log began the merge.
        begun: u64,
    },
    /// "Here the range that you absorb has durably applied that it is frozen for this merge."
    Frozen {
        /// Index at which the absorbing range's log began the merge.
        begun: u64,
        /// Index of the entry that froze the range.
        index: u64,
    },
    /// "The range that you speak for is no more."
    Merged {
        /// The range that absorbed it.
        target: RangeId,
        /// Whether the addressed replica was a member until then. If so, its store's replica of
        /// `target` absorbs it.
        member: bool,
    },
    /// "Nothing is going on: this leader sends no more heartbeats. Do not miss them."
    Quiesce(QuiescePoint),
    /// "Something is going on: lead us again." To a leader that may be quiesced.
    Wake,
    /// From store to store, for no range: "I am here."
    Keepalive {
        /// Identifies the sender's process.
        boot_id: u64,
        /// The sender is about to stop, and wants to lead nothing.
        leaving: bool,
        /// The sender's clock, ms since the Unix epoch; 0 = its program does not tell.
        clock_ms: u64,
        /// The sender's disk is almost full.
        disk_full: bool,
    },
}

/// Whether a Raft message asks for a vote or a pre-vote.
pub(crate) fn asks_for_vote(message: &Message) -> bool {
    matches!(message.get_msg_type(), MsgRequestVote | MsgRequestPreVote)
}

impl RaftEnvelope {
    /// Wraps a message from store to store, which concerns no replica.
    pub fn of_store(payload: EnvelopePayload) -> Self {
        RaftEnvelope {
            range: RangeId(0),
            from: ReplicaId(0),
            to: ReplicaId(0),
            epoch: Epoch::default(),
            bounds: None,
            payload,
        }
    }
}

/// Encodes the envelopes of one frame, in order.
pub fn encode<'a>(envelopes: impl IntoIterator<Item = &'a RaftEnvelope>) -> Bytes {
    let mut out = Vec::with_capacity(256);
    for e in envelopes {
        encode_one(&mut out, e);
    }
    out.into()
}

/// Appends one envelope.
pub fn encode_one(out: &mut Vec<u8>, e: &RaftEnvelope) {
    let (mut to, mut epoch) = (e.to, e.epoch);
    if let EnvelopePayload::Keepalive {
        leaving,
        clock_ms,
        disk_full,
        ..
    } = e.payload
    {
        to = if leaving { LEAVING } else { to };
        (epoch.conf_version, epoch.version) = (clock_ms, disk_full.into());
    }
    put_varints(out, &[e.range.0, e.from.0, to.0]);
    put_varints(out, &[epoch.conf_version, epoch.version]);
    let kind = match e.payload {
        EnvelopePayload::Raft(_) => 0,
        EnvelopePayload::Gone => 1,
        EnvelopePayload::AmIMember => 2,
        EnvelopePayload::AskFrozen { .. } => 3,
        EnvelopePayload::Frozen { .. } => 4,
        EnvelopePayload::Merged { .. } => 5,
        EnvelopePayload::Quiesce(_) => 6,
        EnvelopePayload::Wake => 7,
        EnvelopePayload::Keepalive { .. } => 8,
    };
    out.push(kind | if e.bounds.is_some() { 0x80 } else { 0 });
    if let Some((start, end)) = &e.bounds {
        put_bytes(out, start);
        put_bytes(out, end);
    }
    match &e.payload {
        EnvelopePayload::Raft(message) => {
            // This caches the sizes that the next step writes.
            put_varint(out, u64::from(message.compute_size()));
            let mut stream = protobuf::CodedOutputStream::vec(out);
            let written = message.write_to_with_cached_sizes(&mut stream);
            let written = written.and_then(|()| stream.flush());
            written.expect("a message always fits in memory");
        }
        EnvelopePayload::AskFrozen { source, begun } => put_varints(out, &[source.0, *begun]),
        EnvelopePayload::Frozen { begun, index } => put_varints(out, &[*begun, *index]),
        EnvelopePayload::Merged { target, member } => {
            put_varints(out, &[target.0, u64::from(*member)])
        }
        EnvelopePayload::Quiesce(at) => put_varints(out, &[at.term, at.index, at.log_term]),
        EnvelopePayload::Keepalive { boot_id, .. } => put_varint(out, *boot_id),
        EnvelopePayload::Gone | EnvelopePayload::AmIMember | EnvelopePayload::Wake => {}
    }
}

/// The reverse of [`encode`].
pub fn decode(mut bytes: Bytes) -> Result<Vec<RaftEnvelope>, CorruptBytes> {
    let mut envelopes = Vec::new();
    while bytes.has_remaining() {
        let range = RangeId(get_varint(&mut bytes)?);
        let from = ReplicaId(get_varint(&mut bytes)?);
        let to = ReplicaId(get_varint(&mut bytes)?);
        let conf_version = get_varint(&mut bytes)?;
        let version = get_varint(&mut bytes)?;
        let kind = get_byte(&mut bytes, "envelope: ends early")?;
        let bounds = match kind & 0x80 {
            0 => None,
            _ => Some((get_bytes(&mut bytes)?, get_bytes(&mut bytes)?)),
        };
        let payload = match kind & 0x7f {
            0 => {
                let raw = get_bytes(&mut bytes)?;
                nesting::check_message(&raw)?;
                let mut message = Message::default();
                let mut stream = protobuf::CodedInputStream::from_carllerche_bytes(&raw);
                message
                    .merge_from(&mut stream)
                    .map_err(|_| CorruptBytes("raft message"))?;
                message.entries.iter().try_for_each(nesting::check_entry)?;
                EnvelopePayload::Raft(message)
            }
            1 => EnvelopePayload::Gone,
            2 => EnvelopePayload::AmIMember,
            3 => EnvelopePayload::AskFrozen {
                source: RangeId(get_varint(&mut bytes)?),
                begun: get_varint(&mut bytes)?,
            },
            4 => EnvelopePayload::Frozen {
                begun: get_varint(&mut bytes)?,
                index: get_varint(&mut bytes)?,
            },
            5 => EnvelopePayload::Merged {
                target: RangeId(get_varint(&mut bytes)?),
                member: get_varint(&mut bytes)? == 1,
            },
            6 => EnvelopePayload::Quiesce(QuiescePoint {
                term: get_varint(&mut bytes)?,
                index: get_varint(&mut bytes)?,
                log_term: get_varint(&mut bytes)?,
            }),
            7 => EnvelopePayload::Wake,
            8 => EnvelopePayload::Keepalive {
                boot_id: get_varint(&mut bytes)?,
                leaving: to == LEAVING,
                clock_ms: conf_version,
                disk_full: version == 1,
            },
            _ => return Err(CorruptBytes("envelope: unknown kind")),
        };
        let epoch = Epoch {
            conf_version,
            version,
        };
        let (to, epoch) = match payload {
            EnvelopePayload::Keepalive { .. } => (ReplicaId(0), Epoch::default()),
            _ => (to, epoch),
        };
        envelopes.push(RaftEnvelope {
            range,
            from,
            to,
            epoch,
            bounds,
            payload,
        });
    }
    Ok(envelopes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalives_are_read_by_programs_of_all_ages() {
        let keepalive = |leaving, clock_ms, disk_full| {
            RaftEnvelope::of_store(EnvelopePayload::Keepalive {
                boot_id: 7,
                leaving,
                clock_ms,
                disk_full,
            })
        };
        for sent in [
            keepalive(false, 1_700_000_000_000, false),
            keepalive(true, 1, true),
        ] {
            assert_eq!(decode(encode([&sent])).unwrap(), [sent]);
        }
        // As old programs write it: range, replicas and epoch are zero, then kind and process.
        let old = Bytes::from_static(&[0, 0, 0, 0, 0, 8, 7]);
        assert_eq!(decode(old.clone()).unwrap(), [keepalive(false, 0, false)]);
        // New fields are in places that old programs ignore: between the range and the kind.
        let new = encode([&keepalive(false, 99, true)]);
        assert_eq!(new[..], [0, 0, 0, 99, 1, 8, 7]);
        assert_eq!(new.len(), old.len());
    }
}
