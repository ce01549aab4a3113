//! What became of a write whose outcome is unknown: the names of writes, and the answers of replicas.
//!
//! A gateway names each write by a [`WriteId`], and sends it to one leader in one term. If it hears no outcome, it asks the
//! range's replicas by [`RequestBody::Outcome`](crate::RequestBody::Outcome). They answer with a [`WriteOutcome`].

use crate::varint;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Names a write that was sent once, to one leader. No id is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WriteId {
    /// A random number that identifies the process of the gateway.
    pub boot: u64,
    /// Tells the writes of that process apart.
    pub number: u64,
}

impl WriteId {
    /// Appends 9 to 18 bytes.
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.boot);
        varint::put(out, self.number);
    }

    /// Removes an id from the front of `from`; `None` if there is none.
    pub fn take(from: &mut Bytes) -> Option<Self> {
        let boot = from.try_get_u64_le().ok()?;
        let number = varint::take(from).ok()?;
        Some(WriteId { boot, number })
    }
}

/// What a replica knows about a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// It took effect, and this was its reply; `None` = the reply was too long to be remembered.
    Done(Option<Bytes>),
    /// The replica does not remember it, and no replica will ever apply it from now on.
    Absent {
        /// The replica remembers the outcomes of all identified writes that it has applied in so many milliseconds. A
        /// write that was sent before that may have taken effect.
        remembered_ms: u64,
    },
    /// Not decided yet.
    Open,
}

const DONE: u8 = 0;
const DONE_UNHEARD: u8 = 1;
const ABSENT: u8 = 2;
const OPEN: u8 = 3;

impl WriteOutcome {
    /// One byte for the kind, then the reply or the varint.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(16);
        match self {
            WriteOutcome::Done(Some(reply)) => {
                out.put_u8(DONE);
                out.extend_from_slice(reply);
            }
            WriteOutcome::Done(None) => out.put_u8(DONE_UNHEARD),
            WriteOutcome::Absent { remembered_ms } => {
                out.put_u8(ABSENT);
                varint::put(&mut out, *remembered_ms);
            }
            WriteOutcome::Open => out.put_u8(OPEN),
        }
        out.freeze()
    }

    /// The reverse of [`encode`](Self::encode).
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            DONE => Some(WriteOutcome::Done(Some(bytes))),
            DONE_UNHEARD => Some(WriteOutcome::Done(None)),
            ABSENT => Some(WriteOutcome::Absent {
                remembered_ms: varint::take(&mut bytes).ok()?,
            }),
            OPEN => Some(WriteOutcome::Open),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_come_back() {
        let write_outcomes = [
            WriteOutcome::Done(Some(Bytes::from_static(b":1\r\n"))),
            WriteOutcome::Done(Some(Bytes::new())),
            WriteOutcome::Done(None),
            WriteOutcome::Absent {
                remembered_ms: u64::MAX,
            },
            WriteOutcome::Open,
        ];
        for write_outcome in write_outcomes {
            assert_eq!(
                WriteOutcome::decode(write_outcome.encode()),
                Some(write_outcome)
            );
        }
        assert_eq!(WriteOutcome::decode(Bytes::new()), None);
        assert_eq!(WriteOutcome::decode(Bytes::from_static(&[9])), None);
    }
}
