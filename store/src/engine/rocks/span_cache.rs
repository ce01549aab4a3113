//! Copies in memory of short spans whose records change all the time.
//!
//! The members of a set lie in the order of their hashes. So the tombstones of those that have left lie between all
//! others, and no [tombstone span](crate::engine::tombstone_spans) is long enough to be skipped. A scan of a whole span
//! that has stepped over many tombstones therefore leaves a copy, a *cached span*. Writes keep it up to date, and later
//! scans read it.
//!
//! Invariant: a cached span that a scan can find shows the newest state. A write takes its cached spans out before the
//! engine shows any of it. It puts them back afterwards, and a scan adds one, only if no other write has run meanwhile.

use crate::engine::WriteBatch;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::Visitor;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

/// Memory of one cached span, and of all, bytes.
const SPAN_BYTES_MAX: usize = 1 << 20;
const BYTES_MAX: usize = 8 << 20;
/// Memory of a record besides its key and value.
const RECORD_BYTES: usize = 128;
/// When the cache is full, only one in so many scans evicts others. Otherwise each would read its span twice.
const REPLACE_EVERY: u64 = 16;

type Records = BTreeMap<Bytes, Bytes>;

struct CachedSpan {
    end: Bytes,
    records: Arc<Records>,
    bytes: usize,
}

#[derive(Default)]
struct SpanCacheState {
    /// By their first keys. They don't overlap.
    spans: BTreeMap<Bytes, CachedSpan>,
    bytes: usize,
    /// Writes that have begun, and those that have not ended.
    begun: u64,
    under_way: u64,
    refused: u64,
}

/// The in-memory copies of one engine's short, frequently changed spans.
#[derive(Default)]
pub(super) struct SpanCache {
    // Never held while the engine works.
    known: Mutex<SpanCacheState>,
    /// Until there has been a cached span, scans take no lock.
    is_used: AtomicBool,
}

/// The memory that a record takes in a cached span.
pub(super) fn bytes_of(key: &[u8], value: &[u8]) -> usize {
    RECORD_BYTES + key.len() + value.len()
}

impl SpanCache {
    /// The records of a span that contains `[start, end)`, if it is cached. `end` is not empty.
    pub fn find(&self, start: &[u8], end: &[u8]) -> Option<Arc<Records>> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }
        let known = self.known.lock();
        let (_, span) = known.around(start)?;
        (end <= &span.end[..]).then(|| span.records.clone())
    }

    /// Runs `write`, which applies `batch`; `None` = it may change any record.
    pub fn writing(&self, batch: Option<&WriteBatch>, write: impl FnOnce()) {
        let mut known = self.known.lock();
        let is_alone = known.under_way == 0;
        known.begun += 1;
        known.under_way += 1;
        let (number, mut taken) = (known.begun, SpanCacheState::default());
        let puts = match batch.filter(|batch| batch.delete_ranges.is_empty()) {
            Some(batch) if !known.spans.is_empty() => &batch.puts[..],
            _ => {
                (known.spans, known.bytes) = Default::default();
                &[]
            }
        };
        for (key, _) in puts {
            if let Some(start) = known.around(key).map(|(start, _)| start.clone()) {
                taken.spans.extend(known.take(&start));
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
            for (start, span) in taken.spans {
                known.keep(start, span);
            }
        }
    }

    /// Caches `[start, end)`, which has about so many bytes, if the memory budget allows it. `scan` reads the span.
    pub fn learn(
        &self,
        (start, end): (&[u8], &[u8]),
        bytes: usize,
        scan: impl FnOnce(Visitor<'_>),
    ) {
        let mut known = self.known.lock();
        if bytes > SPAN_BYTES_MAX / 2 || known.under_way > 0 || !known.evict_to_fit(bytes, start) {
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
        let meets =
            |(first, span): &(&Bytes, &CachedSpan)| first[..] < *end && *start < span.end[..];
        for first in Vec::from_iter(known.spans.iter().filter(meets).map(|it| it.0.clone())) {
            known.take(&first);
        }
        let (end, records) = (Bytes::copy_from_slice(end), Arc::new(records));
        known.keep(
            Bytes::copy_from_slice(start),
            CachedSpan {
                end,
                records,
                bytes,
            },
        );
        self.is_used.store(true, Ordering::Relaxed);
    }
}

impl SpanCacheState {
    fn around(&self, key: &[u8]) -> Option<(&Bytes, &CachedSpan)> {
        let mut before = self.spans.range::<[u8], _>((Unbounded, Included(key)));
        before.next_back().filter(|(_, span)| key < &span.end[..])
    }

    fn take(&mut self, start: &[u8]) -> Option<(Bytes, CachedSpan)> {
        let taken = self.spans.remove_entry(start)?;
        self.bytes -= taken.1.bytes;
        Some(taken)
    }

    fn keep(&mut self, start: Bytes, span: CachedSpan) {
        if span.bytes <= SPAN_BYTES_MAX && self.bytes + span.bytes <= BYTES_MAX {
            self.bytes += span.bytes;
            self.spans.insert(start, span);
        }
    }

    /// Whether the memory budget allows so many bytes. Now and then the neighbours of `key` yield.
    fn evict_to_fit(&mut self, bytes: usize, key: &[u8]) -> bool {
        let is_full = |known: &SpanCacheState| known.bytes + bytes > BYTES_MAX;
        self.refused += u64::from(is_full(self));
        while is_full(self) && self.refused.is_multiple_of(REPLACE_EVERY) {
            let later = self.spans.range::<[u8], _>((Included(key), Unbounded));
            let mut next = later.chain(&self.spans);
            let (start, _) = next.next().expect("only cached spans take memory");
            self.take(&start.clone());
        }
        !is_full(self)
    }

    fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let mut before = self.spans.range_mut::<[u8], _>((Unbounded, Included(key)));
        let Some((_, span)) = before.next_back().filter(|(_, span)| key < &span.end[..]) else {
            return;
        };
        let records = Arc::make_mut(&mut span.records);
        span.bytes -= records.remove(key).map_or(0, |old| bytes_of(key, &old));
        if let Some(value) = value {
            span.bytes += bytes_of(key, value);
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

    fn keys(span_cache: &SpanCache) -> Option<Vec<Bytes>> {
        Some(span_cache.find(SPAN.0, SPAN.1)?.keys().cloned().collect())
    }

    #[test]
    fn a_cached_span_is_the_newest_state_or_is_not_found() {
        let (span_cache, records) = (
            SpanCache::default(),
            Records::from([("b".into(), "value".into())]),
        );
        let learn = || span_cache.learn(SPAN, 1, |visit| records.scan(SPAN.0, SPAN.1, visit));
        span_cache.learn(SPAN, 1, |_| span_cache.writing(Some(&put("c")), || ()));
        span_cache.writing(Some(&put("c")), learn);
        assert_eq!(keys(&span_cache), None, "a write ran beside the scan");
        learn();
        span_cache.writing(Some(&put("d")), || assert!(keys(&span_cache).is_some()));
        span_cache.writing(Some(&put("c")), || assert_eq!(keys(&span_cache), None));
        assert_eq!(keys(&span_cache), Some(vec!["b".into(), "c".into()]));
        assert!(span_cache.find(b"b", b"e").is_none() && span_cache.find(b"a", b"c").is_none());
        span_cache.writing(Some(&put("b")), || {
            span_cache.writing(Some(&put("c2")), || ())
        });
        assert_eq!(keys(&span_cache), None, "two writes ran at once");
        learn();
        span_cache.writing(None, || ());
        assert_eq!(keys(&span_cache), None);
    }
}
