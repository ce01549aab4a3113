//! Copies in memory of short spans whose records change all the time.
//!
//! The members of a set lie in the order of their hashes. So the tombstones of those that have left lie between all
//! others, and no [stretch](crate::engine::stretches) is long enough to be skipped. A scan of a whole span that has stepped
//! over many tombstones therefore leaves a copy, a *mirror*. Writes keep it up to date, and later scans read it.
//!
//! Invariant: a mirror that a scan can find shows the newest state. A write takes its mirrors out before the engine shows
//! any of it. It puts them back afterwards, and a scan adds one, only if no other write has run meanwhile.

use crate::engine::WriteBatch;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::Visitor;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

/// Memory of one mirror, and of all, bytes.
const MIRROR_BYTES_MAX: usize = 1 << 20;
const BYTES_MAX: usize = 8 << 20;
/// Memory of a record besides its key and value.
const RECORD_BYTES: usize = 128;
/// When there is no room, only one in so many scans makes some. Otherwise each would walk its span twice.
const REPLACE_EVERY: u64 = 16;

type Records = BTreeMap<Bytes, Bytes>;

struct Mirror {
    end: Bytes,
    records: Arc<Records>,
    bytes: usize,
}

#[derive(Default)]
struct Known {
    /// By their first keys. They don't overlap.
    mirrors: BTreeMap<Bytes, Mirror>,
    bytes: usize,
    /// Writes that have begun, and those that have not ended.
    begun: u64,
    under_way: u64,
    refused: u64,
}

/// The mirrors of one engine; see the module's documentation.
#[derive(Default)]
pub(super) struct Mirrors {
    // Never held while the engine works.
    known: Mutex<Known>,
    /// Until there has been a mirror, scans take no lock.
    is_used: AtomicBool,
}

/// The memory that a record takes in a mirror.
pub(super) fn bytes_of(key: &[u8], value: &[u8]) -> usize {
    RECORD_BYTES + key.len() + value.len()
}

impl Mirrors {
    /// The records of a span that contains `[start, end)`, if it has a mirror. `end` is not empty.
    pub fn find(&self, start: &[u8], end: &[u8]) -> Option<Arc<Records>> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }
        let known = self.known.lock();
        let (_, mirror) = known.around(start)?;
        (end <= &mirror.end[..]).then(|| mirror.records.clone())
    }

    /// Runs `write`, which applies `batch`; `None` = it may change any record.
    pub fn writing(&self, batch: Option<&WriteBatch>, write: impl FnOnce()) {
        let mut known = self.known.lock();
        let is_alone = known.under_way == 0;
        known.begun += 1;
        known.under_way += 1;
        let (number, mut taken) = (known.begun, Known::default());
        let puts = match batch.filter(|batch| batch.delete_ranges.is_empty()) {
            Some(batch) if !known.mirrors.is_empty() => &batch.puts[..],
            _ => {
                (known.mirrors, known.bytes) = Default::default();
                &[]
            }
        };
        for (key, _) in puts {
            if let Some(start) = known.around(key).map(|(start, _)| start.clone()) {
                taken.mirrors.extend(known.take(&start));
            }
        }
        drop(known);
        write();
        for (key, value) in puts {
            taken.apply(key, value.as_deref());
        }
        let mut known = self.known.lock();
        known.under_way -= 1;
        if is_alone && known.begun == number {
            for (start, mirror) in taken.mirrors {
                known.keep(start, mirror);
            }
        }
    }

    /// Makes a mirror of `[start, end)`, which has about so many bytes, if there is room. `scan` reads the span.
    pub fn learn(
        &self,
        (start, end): (&[u8], &[u8]),
        bytes: usize,
        scan: impl FnOnce(Visitor<'_>),
    ) {
        let mut known = self.known.lock();
        if bytes > MIRROR_BYTES_MAX / 2 || known.under_way > 0 || !known.make_room(bytes, start) {
            return;
        }
        let begun = known.begun;
        drop(known);
        let (mut records, mut bytes) = (Records::new(), bytes_of(start, end));
        scan(&mut |key, value| {
            bytes += bytes_of(key, value);
            records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        });
        let mut known = self.known.lock();
        if known.begun != begun {
            return;
        }
        let overlapping = known
            .mirrors
            .iter()
            .filter(|(first, mirror)| first[..] < *end && *start < mirror.end[..]);
        for first in overlapping
            .map(|(first, _)| first.clone())
            .collect::<Vec<_>>()
        {
            known.take(&first);
        }
        let (end, records) = (Bytes::copy_from_slice(end), Arc::new(records));
        known.keep(
            Bytes::copy_from_slice(start),
            Mirror {
                end,
                records,
                bytes,
            },
        );
        self.is_used.store(true, Ordering::Relaxed);
    }
}

impl Known {
    fn around(&self, key: &[u8]) -> Option<(&Bytes, &Mirror)> {
        let mut before = self.mirrors.range::<[u8], _>((Unbounded, Included(key)));
        before
            .next_back()
            .filter(|(_, mirror)| key < &mirror.end[..])
    }

    fn take(&mut self, start: &[u8]) -> Option<(Bytes, Mirror)> {
        let taken = self.mirrors.remove_entry(start)?;
        self.bytes -= taken.1.bytes;
        Some(taken)
    }

    fn keep(&mut self, start: Bytes, mirror: Mirror) {
        if mirror.bytes <= MIRROR_BYTES_MAX && self.bytes + mirror.bytes <= BYTES_MAX {
            self.bytes += mirror.bytes;
            self.mirrors.insert(start, mirror);
        }
    }

    /// Whether there is room for so many bytes. Now and then the neighbours of `key` give way.
    fn make_room(&mut self, bytes: usize, key: &[u8]) -> bool {
        let is_full = |known: &Known| known.bytes + bytes > BYTES_MAX;
        self.refused += u64::from(is_full(self));
        while is_full(self) && self.refused.is_multiple_of(REPLACE_EVERY) {
            let mut next = self
                .mirrors
                .range::<[u8], _>((Included(key), Unbounded))
                .chain(&self.mirrors);
            let (start, _) = next.next().expect("only mirrors take room");
            self.take(&start.clone());
        }
        !is_full(self)
    }

    fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let mut before = self
            .mirrors
            .range_mut::<[u8], _>((Unbounded, Included(key)));
        let Some((_, mirror)) = before
            .next_back()
            .filter(|(_, mirror)| key < &mirror.end[..])
        else {
            return;
        };
        let records = Arc::make_mut(&mut mirror.records);
        mirror.bytes -= records.remove(key).map_or(0, |old| bytes_of(key, &old));
        if let Some(value) = value {
            mirror.bytes += bytes_of(key, value);
            records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model::eval::View;

    const SPAN: (&[u8], &[u8]) = (b"b", b"d");

    fn put(key: &'static str) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.put(key, "value");
        batch
    }

    fn keys(mirrors: &Mirrors) -> Option<Vec<Bytes>> {
        Some(mirrors.find(SPAN.0, SPAN.1)?.keys().cloned().collect())
    }

    #[test]
    fn a_mirror_is_the_newest_state_or_is_not_found() {
        let (mirrors, records) = (
            Mirrors::default(),
            Records::from([("b".into(), "value".into())]),
        );
        let learn = || mirrors.learn(SPAN, 1, |visit| records.scan(SPAN.0, SPAN.1, visit));
        mirrors.learn(SPAN, 1, |_| mirrors.writing(Some(&put("c")), || ()));
        mirrors.writing(Some(&put("c")), learn);
        assert_eq!(keys(&mirrors), None, "a write ran beside the scan");
        learn();
        mirrors.writing(Some(&put("d")), || assert!(keys(&mirrors).is_some()));
        mirrors.writing(Some(&put("c")), || assert_eq!(keys(&mirrors), None));
        assert_eq!(keys(&mirrors), Some(vec!["b".into(), "c".into()]));
        assert!(mirrors.find(b"b", b"e").is_none() && mirrors.find(b"a", b"c").is_none());
        mirrors.writing(Some(&put("b")), || mirrors.writing(Some(&put("c2")), || ()));
        assert_eq!(keys(&mirrors), None, "two writes ran at once");
        learn();
        mirrors.writing(None, || ());
        assert_eq!(keys(&mirrors), None);
    }
}
