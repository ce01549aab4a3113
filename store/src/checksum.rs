//! Checksums of records, by which replicas are compared (`docs/design/consistency.md`).
//!
//! A replica that applies a checksum entry pins a snapshot of the state engine ([`crate::replica`], `check`). The records are read
//! only when somebody asks, and on the caller's thread. So a replica that replays such entries reads nothing.
//!
//! Invariant: a snapshot is pinned for [`PINNED_NS`] at most, unless it is being read.

use crate::engine::Snapshot;
use crate::meta::{self, ApplyState};
use crate::replica::copy_mark;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::View;
use rangekv_proto::internal::admin_command;
use rangekv_proto::{RangeDescriptor, RangeId};
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// The longest time for which a snapshot stays pinned while nobody reads it, in ns.
pub const PINNED_NS: u64 = 15_000_000_000;
/// Snapshots that one store keeps pinned. A further one replaces the oldest.
const PINNED_MAX: usize = 4;

/// The checksum of a set of records: the sum of their XXH3 hashes. So it depends neither on their order, nor on the spans in which they were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// Modulo 2¹²⁸.
    pub hash: u128,
    /// Of keys and values.
    pub bytes: u64,
}

impl Checksum {
    /// Adds a record.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        let hash = xxh3_128_with_seed(value, xxh3_64(key));
        self.hash = self.hash.wrapping_add(hash);
        self.bytes += (key.len() + value.len()) as u64;
    }

    /// Adds the records of `[start, end)`, until it has `bytes_max`. Returns the first key that is left out. The error is that of a file
    /// which can't be read.
    pub fn add_span(
        &mut self,
        state: &dyn View,
        (start, end): &(Bytes, Bytes),
        bytes_max: u64,
    ) -> Result<Option<Bytes>, String> {
        let mut rest = None;
        state.try_scan(start, end, &mut |key, value| {
            if self.bytes >= bytes_max {
                rest = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            self.add(key, value);
            ControlFlow::Continue(())
        })?;
        Ok(rest)
    }
}

/// The checksum of a span's data and locks, and the key at which the rest of its range begins. Or why a file can't be read.
pub type SpanChecksumResult = Result<(Checksum, Option<Bytes>), String>;

/// The state of a replica right after a checksum entry.
pub struct ChecksumSnapshot {
    /// With its bounds at that entry.
    pub range: RangeDescriptor,
    /// The replica's [copy mark](copy_mark) at that entry.
    pub copy_mark: Option<u64>,
    applied: ApplyState,
    wanted: admin_command::Checksum,
    since_ns: u64,
    /// `None` once it is being read.
    state: Mutex<Option<Snapshot>>,
    summed: OnceLock<SpanChecksumResult>,
}

impl ChecksumSnapshot {
    fn sum(&self, state: &dyn View) -> SpanChecksumResult {
        let mut span = RangeDescriptor {
            start: self.wanted.from.clone().max(self.range.start.clone()),
            ..self.range.clone()
        };
        let (mut checksum, bytes_max) = (Checksum::default(), self.wanted.bytes_max.max(1));
        let rest = checksum.add_span(state, &meta::spans(&span).data, bytes_max)?;
        span.end = rest.clone().unwrap_or(span.end);
        checksum.add_span(state, &meta::spans(&span).locks, u64::MAX)?;
        // A replica with another timeline would make each backup that reads it begin anew.
        checksum.hash ^= u128::from(self.applied.timeline);
        Ok((checksum, rest))
    }
}

/// The pinned states of a store.
#[derive(Default)]
pub struct ChecksumSnapshots {
    /// Oldest first. Held for a moment.
    pinned: Mutex<VecDeque<Arc<ChecksumSnapshot>>>,
    /// Held while records are read. So a slow disk holds up one thread, however often it is asked.
    reading: Mutex<()>,
}

impl ChecksumSnapshots {
    pub(crate) fn pin(
        &self,
        (range, applied): (RangeDescriptor, ApplyState),
        wanted: admin_command::Checksum,
        state: Snapshot,
        now_ns: u64,
    ) {
        let copy_mark = copy_mark::get(&*state, range.id);
        let mut pinned = self.pinned.lock();
        if pinned.len() == PINNED_MAX {
            pinned.pop_front();
        }
        pinned.push_back(Arc::new(ChecksumSnapshot {
            range,
            copy_mark,
            applied,
            wanted,
            since_ns: now_ns,
            state: Mutex::new(Some(state)),
            summed: OnceLock::new(),
        }));
    }

    /// The state after entry `index`; `None` = the entry is not applied yet, or was too long ago, or a snapshot has replaced it.
    pub fn find(&self, range: RangeId, index: u64) -> Option<Arc<ChecksumSnapshot>> {
        let is_it = |it: &&Arc<ChecksumSnapshot>| (it.range.id, it.applied.index) == (range, index);
        self.pinned.lock().iter().find(is_it).cloned()
    }

    /// Reads the records, unless an earlier call has, and tells `read` their bytes. Blocks on the disk. `None` = another thread reads now.
    pub fn sum(
        &self,
        pinned: &ChecksumSnapshot,
        read: impl FnOnce(u64),
    ) -> Option<SpanChecksumResult> {
        let _alone = self.reading.try_lock()?;
        let state = pinned.state.lock().take();
        if let Some(summed) = state.map(|state| pinned.sum(&*state)) {
            read(summed.as_ref().map_or(0, |(checksum, _)| checksum.bytes));
            pinned.summed.get_or_init(|| summed);
        }
        pinned.summed.get().cloned()
    }

    /// Releases old states. To be called about once a second, with the monotonic time.
    pub fn expire(&self, now_ns: u64) {
        let mut pinned = self.pinned.lock();
        pinned.retain(|it| now_ns < it.since_ns + PINNED_NS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn of(records: &[(&'static str, &'static str)], bytes_max: u64) -> Checksum {
        let state = BTreeMap::<Bytes, Bytes>::from_iter(
            records.iter().map(|(k, v)| ((*k).into(), (*v).into())),
        );
        let (mut checksum, mut from) = (Checksum::default(), Some(Bytes::new()));
        while let Some(start) = from {
            let bytes_max = checksum.bytes + bytes_max;
            from = (checksum.add_span(&state, &(start, "z".into()), bytes_max)).expect("no files");
        }
        checksum
    }

    #[test]
    fn a_checksum_depends_on_the_records_and_not_on_the_spans() {
        let records = [("a", "bc"), ("d", "e")];
        assert_eq!(of(&records, 1), of(&records, 100));
        let others: [&[_]; 4] = [
            &[("a", "bc")],
            &[("ab", "c"), ("d", "e")],
            &[("a", "e"), ("d", "bc")],
            &[("a", "bc"), ("d", "e"), ("f", "")],
        ];
        for other in others {
            assert_ne!(of(other, 100).hash, of(&records, 100).hash, "{other:?}");
        }
    }
}
