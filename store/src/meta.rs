//! The store's local records in the state engine, beside user data.
//!
//! Keys that begin with byte 0x00 belong to the store, like CockroachDB's local keys. User keys begin with 0x01..=0xFE.
//! Keys from 0x00 FF on are the locks of transactions ([`crate::txn_records`]), in the order of the data. So a range has two
//! spans of keys ([`spans`]). Per range there are also:
//! - `00 | range id, 8 bytes big-endian | 'a'`: the applied state: index, term, clock (3 × u64, big-endian);
//! - `00 | range id, 8 bytes big-endian | 'm'`: this store's replica id (u64, big-endian), then the descriptor
//!   (protobuf);
//! - `00 | range id, 8 bytes big-endian | 'g'`: the range's role in a merge, [`MergeRole`], if it has one;
//! - `00 | range id, 8 bytes big-endian | 'o'`: the replica's [copy mark](crate::replica::copy_mark), if it has one (u64, big-endian);
//! - `00 | range id, 8 bytes big-endian | 'x'`: instead of all these: the range that absorbed this one, [`MergeTombstone`].
//!
//! Range 0, which does not exist, stands for the store: its record 'l' names the store's raft log, and 'c' counts its splits
//! (each u64, big-endian).

use crate::codec::{CorruptBytes, get_byte, get_varint, put_varints};
use crate::engine::WriteBatch;
use bytes::{BufMut, Bytes, BytesMut};
use rangekv_model::eval::View;
use rangekv_proto::{Epoch, RangeDescriptor, RangeId, ReplicaId};
use std::ops::ControlFlow;

/// First byte of every user key is at least this.
pub const USER_START: &[u8] = &[0x01];
/// Every user key is below this.
pub const USER_END: &[u8] = &[0xff];

/// First key of the locks of all ranges. They end at [`USER_START`].
pub const LOCKS_START: &[u8] = &[0x00, 0xff];

/// The span of the [statistics](crate::engine::statistics) and their indexes. The store can make them again from its data.
pub const DERIVED: (&[u8], &[u8]) = (&[0x00, 0xfb], LOCKS_START);

/// Whether `key` belongs to a user, not to the store itself.
pub fn is_user_key(key: &[u8]) -> bool {
    (USER_START..USER_END).contains(&key)
}

/// The position up to which a range has applied its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ApplyState {
    /// Log index.
    pub index: u64,
    /// Term of the entry at `index`.
    pub term: u64,
    /// The range's clock: the latest time at which it has written, ms since the Unix epoch.
    pub clock_ms: u64,
    /// The [timeline hash](crate::payload::timeline_hash_after) of the log up to `index`.
    pub timeline: u64,
}

impl From<ApplyState> for rangekv_proto::backup::LogPosition {
    fn from(applied: ApplyState) -> Self {
        Self {
            index: applied.index,
            term: applied.term,
            timeline: applied.timeline,
        }
    }
}

impl ApplyState {
    /// 24 bytes, or 32 with a timeline hash.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(32);
        b.put_u64(self.index);
        b.put_u64(self.term);
        b.put_u64(self.clock_ms);
        if self.timeline != 0 {
            b.put_u64(self.timeline);
        }
        b.freeze()
    }

    /// The reverse of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let part = |i: usize| bytes.get(i..i + 8)?.try_into().ok().map(u64::from_be_bytes);
        matches!(bytes.len(), 24 | 32).then_some(())?;
        Some(ApplyState {
            index: part(0)?,
            term: part(8)?,
            clock_ms: part(16)?,
            timeline: part(24).unwrap_or(0),
        })
    }
}

/// A range's role in a merge. `begun`, the index at which the absorbing range's log began the
/// merge, identifies it: no other merge of that range has the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeRole {
    /// This range is to absorb its right neighbour, or has aborted that.
    Absorbing {
        /// Index of the entry that began it.
        begun: u64,
        /// The right neighbour.
        source: RangeId,
        /// The epoch that the neighbour must have when it freezes.
        source_epoch: Epoch,
        /// This range's own epoch when the merge began.
        own_epoch: Epoch,
        /// The merge is aborted. The record stays, since the neighbour may have to be told.
        aborted: bool,
    },
    /// This range serves nothing until its left neighbour has absorbed it, or has aborted that.
    Frozen {
        /// The left neighbour.
        target: RangeId,
        /// Index at which the left neighbour's log began the merge.
        begun: u64,
        /// Index of the entry that froze this range.
        index: u64,
    },
}

impl MergeRole {
    /// Kind byte and varints.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32);
        match self {
            MergeRole::Absorbing {
                begun,
                source,
                source_epoch,
                own_epoch,
                aborted,
            } => {
                out.push(u8::from(*aborted));
                put_varints(&mut out, &[*begun, source.0]);
                for epoch in [source_epoch, own_epoch] {
                    put_varints(&mut out, &[epoch.conf_version, epoch.version]);
                }
            }
            MergeRole::Frozen {
                target,
                begun,
                index,
            } => {
                out.push(2);
                put_varints(&mut out, &[target.0, *begun, *index]);
            }
        }
        out.into()
    }

    /// The reverse of [`encode`](Self::encode).
    pub fn decode(mut bytes: Bytes) -> Result<Self, CorruptBytes> {
        let kind = get_byte(&mut bytes, "merge record: empty")?;
        let mut next = || get_varint(&mut bytes);
        match kind {
            0 | 1 => Ok(MergeRole::Absorbing {
                begun: next()?,
                source: RangeId(next()?),
                source_epoch: Epoch {
                    conf_version: next()?,
                    version: next()?,
                },
                own_epoch: Epoch {
                    conf_version: next()?,
                    version: next()?,
                },
                aborted: kind == 1,
            }),
            2 => Ok(MergeRole::Frozen {
                target: RangeId(next()?),
                begun: next()?,
                index: next()?,
            }),
            _ => Err(CorruptBytes("merge record: unknown kind")),
        }
    }
}

/// The record that remains for ever of a range that its left neighbour absorbed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeTombstone {
    /// The left neighbour.
    pub target: RangeId,
    /// This store's replica of the absorbed range.
    pub replica: ReplicaId,
    /// The absorbed range's last descriptor.
    pub source: RangeDescriptor,
}

impl MergeTombstone {
    /// Target, replica (u64, big-endian), descriptor (protobuf).
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::new();
        b.put_u64(self.target.0);
        b.extend_from_slice(&encode_descriptor(self.replica, &self.source));
        b.freeze()
    }

    /// Replaces the range's other records by this one.
    pub fn bury(&self, batch: &mut WriteBatch) {
        let range = self.source.id;
        batch.delete(descriptor_key(range));
        batch.delete(applied_key(range));
        batch.delete(merging_key(range));
        batch.delete(copy_mark_key(range));
        batch.put(merged_key(range), self.encode());
    }

    /// The reverse of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (target, rest) = bytes.split_first_chunk::<8>()?;
        let (replica, source) = decode_descriptor(rest)?;
        Some(MergeTombstone {
            target: RangeId(u64::from_be_bytes(*target)),
            replica,
            source,
        })
    }
}

fn key(range: RangeId, suffix: u8) -> Bytes {
    let mut b = BytesMut::with_capacity(10);
    b.put_u8(0);
    b.put_u64(range.0);
    b.put_u8(suffix);
    b.freeze()
}

/// Key of [`ApplyState`].
pub fn applied_key(range: RangeId) -> Bytes {
    key(range, b'a')
}

/// Key of the range's [`RangeDescriptor`].
pub fn descriptor_key(range: RangeId) -> Bytes {
    key(range, b'm')
}

/// Key of [`MergeRole`].
pub fn merging_key(range: RangeId) -> Bytes {
    key(range, b'g')
}

/// Key of the replica's [copy mark](crate::replica::copy_mark).
pub fn copy_mark_key(range: RangeId) -> Bytes {
    key(range, b'o')
}

/// Key of the number that the store's raft log has.
pub fn log_key() -> Bytes {
    key(RangeId(0), b'l')
}

/// Key of the number of splits that the store has applied.
pub fn splits_key() -> Bytes {
    key(RangeId(0), b'c')
}

/// Counts a split in the batch that applies it. Several splits in one batch count as one.
pub fn count_split(view: &dyn View, batch: &mut WriteBatch) {
    let count = decode_number(view.get(&splits_key())) + 1;
    batch.put(splits_key(), count.to_be_bytes().to_vec());
}

/// The number of splits and merges in a state. Each raises it in its own batch, so a state that lacks one has a lower number.
pub fn bounds_changes(view: &dyn View) -> u64 {
    let merges = all_merged(view).map_or(0, |all| all.len() as u64);
    decode_number(view.get(&splits_key())) + merges
}

/// The number in one of the store's records; 0 if there is no such record.
pub fn decode_number(record: Option<Bytes>) -> u64 {
    let bytes = record.and_then(|record| record.first_chunk().copied());
    bytes.map_or(0, u64::from_be_bytes)
}

/// Key of [`MergeTombstone`].
pub fn merged_key(range: RangeId) -> Bytes {
    key(range, b'x')
}

/// The applied state of a range, if its record exists and decodes.
pub fn applied(view: &dyn View, range: RangeId) -> Option<ApplyState> {
    ApplyState::decode(&view.get(&applied_key(range))?)
}

/// Adds the record of a replica's id and descriptor to `batch`.
pub fn put_descriptor(batch: &mut WriteBatch, replica: ReplicaId, descriptor: &RangeDescriptor) {
    let record = encode_descriptor(replica, descriptor);
    batch.put(descriptor_key(descriptor.id), record);
}

/// The record at [`descriptor_key`].
pub fn encode_descriptor(replica: ReplicaId, descriptor: &RangeDescriptor) -> Bytes {
    let encoded = descriptor.encode();
    let mut b = BytesMut::with_capacity(8 + encoded.len());
    b.put_u64(replica.0);
    b.extend_from_slice(&encoded);
    b.freeze()
}

/// The reverse of [`encode_descriptor`].
pub fn decode_descriptor(bytes: &[u8]) -> Option<(ReplicaId, RangeDescriptor)> {
    let (id, rest) = bytes.split_first_chunk::<8>()?;
    Some((
        ReplicaId(u64::from_be_bytes(*id)),
        RangeDescriptor::decode(rest).ok()?,
    ))
}

/// All ranges in a state, with this store's replica and the applied state. An error quotes the key
/// that does not decode.
pub fn all_ranges(
    view: &dyn View,
) -> Result<Vec<(ReplicaId, RangeDescriptor, ApplyState)>, String> {
    let found = decode_all(view, b'm', decode_descriptor)
        .map_err(|key| format!("descriptor record {key:02x?} does not decode"))?;
    found
        .into_iter()
        .map(|(replica, d)| {
            let applied = applied(view, d.id)
                .ok_or_else(|| format!("range {} has a descriptor but no applied state", d.id))?;
            Ok((replica, d, applied))
        })
        .collect()
}

/// All ranges that were merged into others on this store.
pub fn all_merged(view: &dyn View) -> Result<Vec<MergeTombstone>, String> {
    decode_all(view, b'x', MergeTombstone::decode)
        .map_err(|key| format!("record {key:02x?} of a merge does not decode"))
}

/// Decodes every range's record with this key suffix. The error is the first key whose record does not decode.
fn decode_all<T>(
    view: &dyn View,
    suffix: u8,
    decode: fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>, Vec<u8>> {
    let mut found = Vec::new();
    view.scan(&[0], DERIVED.0, &mut |key, value| {
        if key.last() == Some(&suffix) {
            found.push(decode(value).ok_or_else(|| key.to_vec()));
        }
        if matches!(found.last(), Some(Err(_))) {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    found.into_iter().collect()
}

/// The first key that a model may see of a range that starts at `start`.
pub fn user_start(start: &[u8]) -> &[u8] {
    start.max(USER_START)
}

/// The keys of all records that belong to one range, except for the few named above. Each span is `[start, end)`, and
/// no end is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeSpans {
    /// The locks of transactions.
    pub locks: (Bytes, Bytes),
    /// User records.
    pub data: (Bytes, Bytes),
}

impl RangeSpans {
    /// Both spans, in key order. Whoever copies, clears or compares a range needs both (locks-travel-with-data).
    pub fn all(self) -> [(Bytes, Bytes); 2] {
        [self.locks, self.data]
    }
}

/// The keys under which a range has its records.
pub fn spans(d: &RangeDescriptor) -> RangeSpans {
    let lock = |key: &[u8]| Bytes::from([LOCKS_START, key].concat());
    let (no_start, no_end) = (&d.start[..] < USER_START, d.end.is_empty());
    let or = |without: bool, bound: &'static [u8], key: &Bytes| {
        if without {
            Bytes::from_static(bound)
        } else {
            key.clone()
        }
    };
    RangeSpans {
        locks: (
            lock(&d.start),
            if no_end {
                Bytes::from_static(USER_START)
            } else {
                lock(&d.end)
            },
        ),
        data: (
            or(no_start, USER_START, &d.start),
            or(no_end, USER_END, &d.end),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_records_come_back() {
        let epoch = Epoch {
            conf_version: 3,
            version: 300,
        };
        for aborted in [false, true] {
            let absorbing = MergeRole::Absorbing {
                begun: 1 << 40,
                source: RangeId(7),
                source_epoch: epoch,
                own_epoch: Epoch::default(),
                aborted,
            };
            assert_eq!(MergeRole::decode(absorbing.encode()), Ok(absorbing));
        }
        let frozen = MergeRole::Frozen {
            target: RangeId(2),
            begun: 9,
            index: 10,
        };
        assert_eq!(MergeRole::decode(frozen.encode()), Ok(frozen));
        assert!(MergeRole::decode(Bytes::from_static(&[2, 1])).is_err());
        let merged = MergeTombstone {
            target: RangeId(2),
            replica: ReplicaId(31),
            source: RangeDescriptor {
                id: RangeId(3),
                start: "m".into(),
                end: Bytes::new(),
                epoch,
                replicas: Vec::new(),
            },
        };
        assert_eq!(MergeTombstone::decode(&merged.encode()), Some(merged));
    }

    #[test]
    fn neighbours_share_the_bounds_of_both_spans() {
        let range = |start: &'static str, end: &'static str| RangeDescriptor {
            start: start.into(),
            end: end.into(),
            ..RangeDescriptor::default()
        };
        let all = [range("", "k"), range("k", "m"), range("m", "")].map(|d| spans(&d).all());
        for span in 0..2 {
            assert!(all.iter().all(|spans| spans[span].0 < spans[span].1));
            assert_eq!(all[0][span].1, all[1][span].0);
            assert_eq!(all[1][span].1, all[2][span].0);
        }
        assert_eq!([&all[0][0].0, &all[2][0].1], [LOCKS_START, USER_START]);
        assert_eq!([&all[0][1].0, &all[2][1].1], [USER_START, USER_END]);
        // The records of ranges lie before all locks.
        assert!(merged_key(RangeId((1 << 56) - 1)) < LOCKS_START);
    }
}
