//! Counts the bytes of some spans of records exactly, while they are written.
//!
//! A count is the size of a snapshot, which its owner takes from the statistics, plus all changes since. For a change, the worker reads the record that it
//! replaces. Without a counted span it reads nothing.

use crate::engine::{Snapshot, StateEngine, WriteBatch};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::Arc;

/// The spans that are counted, in key order.
#[derive(Debug, Default)]
pub struct CountedSpans(Mutex<Vec<Arc<Growth>>>);

/// How a span has changed since a snapshot. It is counted until its owner drops it.
#[derive(Debug)]
pub struct Growth {
    start: Bytes,
    end: Bytes,
    bytes: AtomicI64,
    is_lost: AtomicBool,
}

impl Growth {
    /// The bytes of keys and values that have come, less those that have gone. `None` = a part of the span was cleared, or is counted anew.
    pub fn bytes(&self) -> Option<i64> {
        (!self.is_lost.load(Relaxed)).then(|| self.bytes.load(Relaxed))
    }
}

/// Ends the counts that share a key with `[start, end)`.
fn lose(spans: &mut Vec<Arc<Growth>>, start: &Bytes, end: &Bytes) {
    spans.retain(|span| {
        let overlaps = span.start < *end && *start < span.end;
        span.is_lost.fetch_or(overlaps, Relaxed);
        !overlaps
    });
}

impl CountedSpans {
    /// Begins to count `[start, end)`. A snapshot of a replica that is installed there later is not counted.
    pub fn begin(
        &self,
        engine: &dyn StateEngine,
        start: Bytes,
        end: Bytes,
    ) -> (Snapshot, Arc<Growth>) {
        let mut spans = self.0.lock();
        lose(&mut spans, &start, &end);
        let at = spans.partition_point(|span| span.start < start);
        let growth = Arc::new(Growth {
            start,
            end,
            bytes: AtomicI64::new(0),
            is_lost: AtomicBool::new(false),
        });
        spans.insert(at, growth.clone());
        (engine.snapshot(), growth)
    }

    /// Writes a batch, and counts its changes.
    pub(crate) fn write(&self, engine: &dyn StateEngine, batch: &WriteBatch) {
        let mut spans = self.0.lock();
        if !spans.is_empty() {
            spans.retain(|span| Arc::strong_count(span) > 1);
            batch
                .delete_ranges
                .iter()
                .for_each(|(start, end)| lose(&mut spans, start, end));
            // The last write of a key counts.
            let last = BTreeMap::from_iter(batch.puts.iter().map(|(key, value)| (key, value)));
            for (key, value) in last {
                let at = spans.partition_point(|span| span.end <= *key);
                if let Some(span) = spans.get(at).filter(|span| span.start <= *key) {
                    let mut bytes = value
                        .as_ref()
                        .map_or(0, |value| (key.len() + value.len()) as i64);
                    engine.peek(key, &mut |old| bytes -= (key.len() + old.len()) as i64);
                    span.bytes.fetch_add(bytes, Relaxed);
                }
            }
        }
        engine.write(batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::mem::MemEngine;

    #[test]
    fn replaced_and_removed_records_are_taken_off() {
        let (engine, spans) = (MemEngine::default(), CountedSpans::default());
        let write = |puts: &[(&'static str, Option<&'static str>)]| {
            let puts = puts
                .iter()
                .map(|(key, value)| (Bytes::from(*key), value.map(Bytes::from)))
                .collect();
            spans.write(
                &engine,
                &WriteBatch {
                    puts,
                    ..WriteBatch::default()
                },
            );
        };
        write(&[("b", Some("1234")), ("c", Some("1"))]);
        let (snapshot, growth) = spans.begin(&engine, "b".into(), "e".into());
        write(&[
            ("a", Some("outside")),
            ("b", Some("1")),
            ("c", None),
            ("d", Some("1")),
            ("d", Some("123456789")),
            ("e", Some("outside")),
        ]);
        assert_eq!(
            (snapshot.get(b"b"), growth.bytes()),
            (Some("1234".into()), Some(-3 - 2 + 10))
        );
        spans.write(
            &engine,
            &WriteBatch {
                delete_ranges: vec![("d".into(), "z".into())],
                ..WriteBatch::default()
            },
        );
        assert_eq!(growth.bytes(), None);
    }
}
