//! Chunks of a large write that the state engine does not show yet, see [`super::large_write`].
//!
//! Once the last chunk is applied, the whole write has taken effect. But its chunks reach the engine in several rounds.
//! Evaluations on the leader read through the chunks that are still missing there, so they see all of the write at
//! every moment (all-parts-or-none).
//!
//! Invariant: keys ascend within each chunk, and from chunk to chunk.

use bytes::Bytes;
use rangekv_model::eval::{View, Visitor, WriteVisitor, merge_records};
use rangekv_model::statistics::StatisticsView;
use std::collections::VecDeque;
use std::sync::Arc;

/// A key and its new value; `None` deletes.
pub(super) type Record = (Bytes, Option<Bytes>);

/// The chunks of an applied large write that have not yet reached the state engine. A clone shares the records.
#[derive(Clone, Default)]
pub(super) struct UnwrittenChunks(VecDeque<Arc<Vec<Record>>>);

impl UnwrittenChunks {
    /// Number of chunks.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no chunks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a chunk at the end.
    pub fn push(&mut self, chunk: Vec<Record>) {
        self.0.push_back(Arc::new(chunk));
    }

    /// Removes the first chunk.
    pub fn pop(&mut self) -> Option<Vec<Record>> {
        self.0.pop_front().map(Arc::unwrap_or_clone)
    }

    /// A view that reads through the chunks, then `below`.
    pub fn over<'a>(&'a self, below: &'a dyn View) -> UnwrittenView<'a> {
        UnwrittenView {
            chunks: self,
            below,
        }
    }

    fn find(&self, key: &[u8]) -> Option<&Record> {
        let ends_before =
            |chunk: &Arc<Vec<Record>>| chunk.last().is_none_or(|(last, _)| last < key);
        let chunk = self.0.get(self.0.partition_point(ends_before))?;
        let at = chunk
            .binary_search_by(|(other, _)| other[..].cmp(key))
            .ok()?;
        chunk.get(at)
    }

    /// The records of `[start, end)`; `end` empty = unbounded.
    fn between(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Bytes>)> {
        let is_before_end = move |key: &Bytes| end.is_empty() || key < end;
        let from = self
            .0
            .partition_point(|chunk| chunk.last().is_none_or(|(last, _)| last < start));
        let to = self
            .0
            .partition_point(|chunk| chunk.first().is_none_or(|(first, _)| is_before_end(first)));
        self.0.range(from..to.max(from)).flat_map(move |chunk| {
            let from = chunk.partition_point(|(key, _)| key < start);
            let to = chunk.partition_point(|(key, _)| is_before_end(key));
            let records = chunk.get(from..to).unwrap_or_default();
            records.iter().map(|(key, value)| (key, value))
        })
    }
}

/// See [`UnwrittenChunks::over`].
pub(super) struct UnwrittenView<'a> {
    chunks: &'a UnwrittenChunks,
    below: &'a dyn View,
}

impl UnwrittenView<'_> {
    fn merge(&self, start: &[u8], end: &[u8], reverse: bool, visit: Visitor<'_>) {
        let above = self.chunks.between(start, end);
        let below = self.below;
        merge_records(above, Option::as_ref, below, start, end, reverse, visit);
    }
}

impl View for UnwrittenView<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.below.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        self.chunks
            .between(start, end)
            .for_each(|(key, value)| ahead(key, value));
        self.below.bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        match self.chunks.find(key) {
            Some((_, value)) => value.clone(),
            None => self.below.get(key),
        }
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge(start, end, false, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.merge(start, end, true, visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::ops::ControlFlow;

    fn key(n: u8) -> Bytes {
        Bytes::from(vec![b'k', n])
    }

    /// Every key and every pair of bounds, against the same writes in a plain map.
    #[test]
    fn shows_what_a_map_with_the_writes_shows() {
        let mut below: BTreeMap<Bytes, Bytes> = (0..20)
            .step_by(2)
            .map(|n| (key(n), Bytes::from("old")))
            .collect();
        let chunks = [vec![2, 3, 4], vec![8], vec![9, 13, 14]];
        let mut unwritten = UnwrittenChunks::default();
        let mut expected = below.clone();
        for chunk in chunks {
            let records: Vec<Record> = chunk
                .into_iter()
                .map(|n| (key(n), (n % 4 != 0).then(|| Bytes::from("new"))))
                .collect();
            for (key, value) in &records {
                match value {
                    Some(value) => expected.insert(key.clone(), value.clone()),
                    None => expected.remove(key),
                };
            }
            unwritten.push(records);
        }
        while !unwritten.is_empty() {
            let view = unwritten.over(&below);
            for n in 0..21 {
                assert_eq!(view.get(&key(n)), expected.get(&key(n)).cloned(), "{n}");
                for end in (0..21).map(key).chain([Bytes::new()]) {
                    let all = |view: &dyn View, reverse: bool| {
                        let mut found = Vec::new();
                        let mut visit = |key: &[u8], value: &[u8]| {
                            found.push((key.to_vec(), value.to_vec()));
                            ControlFlow::Continue(())
                        };
                        view.scan_directed(&key(n), &end, reverse, &mut visit);
                        found
                    };
                    for reverse in [false, true] {
                        if end.is_empty() || key(n) < end {
                            assert_eq!(all(&view, reverse), all(&expected, reverse), "{n} {end:?}");
                        }
                    }
                }
            }
            // A chunk that is written below changes nothing.
            for (key, value) in unwritten.pop().expect("not empty") {
                match value {
                    Some(value) => below.insert(key, value),
                    None => below.remove(&key),
                };
            }
        }
        assert_eq!(below, expected);
    }
}
