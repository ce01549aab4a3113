//! Tombstone spans: spans of the keyspace that hold no record, and that scans can skip.
//!
//! RocksDB keeps a tombstone for each removed record until a compaction drops it, and a scan steps over every one. A
//! queue would get slower with each element taken from it. So scans remember where they stepped over many tombstones,
//! and later scans skip these spans. The memory is bounded and not durable: a forgotten span costs one slow
//! scan.
//!
//! Writes are numbered in the order in which they begin. A scan belongs to a *moment*, the number of a write: that
//! write and all before it had ended when the scan fixed the state that it reads.
//!
//! Invariants, which together give only-empty-skipped:
//! - S1: a tombstone span holds no record in any state that includes all writes up to its `since`, except in states with a
//!   write that has cut the span.
//! - S2: a write cuts the tombstone spans of the records that it puts before the engine shows any of them.
//! - S3: a scan looks for tombstone spans after it has fixed its state, and uses those whose `since` is not after its moment.
//!
//! So a scan misses nothing: S2 has cut every record of its state out of the tombstone spans before the scan looks. A scan
//! records a tombstone span only if no write can have put a record there since the scan fixed its state; see [`TombstoneSpanState::learn`].

use super::WriteBatch;
use crate::sync::{AtomicU64, AtomicUsize, Mutex};
use bytes::Bytes;
use rangekv_model::eval::Visitor;
use std::collections::{BTreeMap, btree_map};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// Least number of tombstones in a span. Skipping one takes a scan about as long as
/// stepping over this many.
const TOMBSTONES_MIN: u64 = 64;
/// Least number of tombstones by which an adjacent span grows.
const GROWTH_MIN: u64 = 8;
/// Memory of all tombstone spans, keys and overhead, bytes.
const BYTES_MAX: usize = 1 << 20;
const SPAN_OVERHEAD_BYTES: usize = 160;
/// How many tombstone spans that are too new a scan passes while it looks for one that it can use.
const NEWER_MAX: usize = 16;

/// Called with each record, and with `None` at the end, until it breaks. The number counts the tombstones that the walk
/// has stepped over since the last call.
pub type RecordCallback<'a> = &'a mut dyn FnMut(Option<(&[u8], &[u8])>, u64) -> ControlFlow<()>;

/// Records of an engine.
pub trait RecordSource {
    /// Visits the records of `[start, end)` (`end` empty = unbounded, never before `start`), all of one state.
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>);
}

/// `[from, to)` without a record. `from` is its key in the map. Neither bound is empty.
struct TombstoneSpan {
    to: Bytes,
    since: u64,
    /// Number of tombstones in it, approximately.
    tombstones: u64,
}

/// The next segment of a scan, in its direction.
#[derive(Default)]
struct ScanSegment {
    /// Where the segment begins, if the scan first skips a tombstone span.
    begin: Option<Bytes>,
    /// The near and the far end of the next tombstone span. The segment ends at the near end.
    stop: Option<(Bytes, Bytes)>,
}

/// Tombstone spans never overlap or touch.
#[derive(Default)]
struct TombstoneSpanState {
    spans: BTreeMap<Bytes, TombstoneSpan>,
    bytes: usize,
    /// The tombstone span that was forgotten last. The next one in key order follows.
    hand: Bytes,
    /// Number of the last write that has begun.
    begun: u64,
    under_way: u64,
}

/// The spans of one engine that are known to hold only tombstones, so that scans can skip them.
#[derive(Default)]
pub struct TombstoneSpans {
    // Held for a few lookups, never while the engine works.
    known: Mutex<TombstoneSpanState>,
    /// The moment of a scan that begins now.
    moment: AtomicU64,
    /// Number of tombstone spans. Scans take no lock while it is zero.
    count: AtomicUsize,
}

/// A write that is under way. It ends when this is dropped.
pub struct WriteInProgress<'a>(&'a TombstoneSpans);

impl Drop for WriteInProgress<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl TombstoneSpans {
    /// Must be called before the engine applies `batch`, and any records in `span` (both ends inclusive). Drop the
    /// result when the engine shows the write.
    #[must_use]
    pub fn writing(&self, batch: &WriteBatch, span: Option<(&[u8], &[u8])>) -> WriteInProgress<'_> {
        self.begin(batch, span);
        WriteInProgress(self)
    }

    fn begin(&self, batch: &WriteBatch, span: Option<(&[u8], &[u8])>) {
        let mut known = self.known.lock();
        known.begun += 1;
        known.under_way += 1;
        if known.spans.is_empty() {
            return;
        }
        for (key, value) in &batch.puts {
            if value.is_some() {
                known.cut(key);
            }
        }
        if let Some((first, last)) = span {
            known.forget_between(first, last);
        }
        self.count.store(known.spans.len(), Ordering::Relaxed);
    }

    fn end(&self) {
        let mut known = self.known.lock();
        known.under_way -= 1;
        if known.under_way == 0 {
            self.moment.store(known.begun, Ordering::Release);
        }
    }

    /// The moment for a state that is fixed after this call.
    pub fn moment(&self) -> u64 {
        self.moment.load(Ordering::Acquire)
    }

    /// Visits the records of `[start, end)`, all of one state. Each walk of `newest` reads the newest state anew. The
    /// result of `freeze` always reads the state at the call.
    pub fn scan<F: RecordSource>(
        &self,
        newest: &dyn RecordSource,
        freeze: impl FnOnce() -> F,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        visit: Visitor<'_>,
    ) {
        let moment = self.moment();
        if self.touch(start, end) {
            return self.scan_at(moment, &freeze(), (start, end), reverse, visit);
        }
        let _ = walk(
            newest,
            (self, moment),
            (start, end),
            reverse,
            [false; 2],
            visit,
        );
    }

    /// Visits the records of `[start, end)` in the state of `frozen`, which was fixed after `moment` was read.
    pub fn scan_at(
        &self,
        moment: u64,
        frozen: &dyn RecordSource,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        visit: Visitor<'_>,
    ) {
        let teach = (self, moment);
        let (mut start, mut end) = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        loop {
            let ScanSegment { begin, stop } = self.part(&start, &end, reverse, moment);
            let behind = begin.is_some();
            let (at, until) = if reverse {
                (&mut end, &mut start)
            } else {
                (&mut start, &mut end)
            };
            if let Some(begin) = begin {
                *at = begin;
            }
            let last = until.clone();
            let rest = stop.map(|(near, far)| {
                *until = near;
                far
            });
            if end.is_empty() || start < end {
                let touches = [behind, rest.is_some()];
                if walk(frozen, teach, (&start, &end), reverse, touches, visit).is_break() {
                    return;
                }
            }
            let Some(rest) = rest else { return };
            if reverse {
                (start, end) = (last, rest)
            } else {
                (start, end) = (rest, last)
            }
            if !end.is_empty() && start >= end {
                return;
            }
        }
    }

    /// Whether `[start, end)` overlaps a tombstone span.
    fn touch(&self, start: &[u8], end: &[u8]) -> bool {
        if self.count.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let known = self.known.lock();
        let last = known.range(Unbounded, end).next_back();
        last.is_some_and(|(_, span)| &span.to[..] > start)
    }

    fn part(&self, start: &[u8], end: &[u8], reverse: bool, moment: u64) -> ScanSegment {
        match self.count.load(Ordering::Relaxed) {
            0 => ScanSegment::default(),
            _ => self.known.lock().part(start, end, reverse, moment),
        }
    }

    fn learn(&self, from: &[u8], to: &[u8], tombstones: u64, moment: u64) {
        let mut known = self.known.lock();
        known.learn(from, to, tombstones, moment);
        self.count.store(known.spans.len(), Ordering::Relaxed);
    }
}

/// Visits the records of one segment of a scan, and remembers where it stepped over many tombstones. `touches`: whether a
/// tombstone span adjoins the segment's beginning, and its end, in the scan's direction.
fn walk(
    records: &dyn RecordSource,
    (spans, moment): (&TombstoneSpans, u64),
    (start, end): (&[u8], &[u8]),
    reverse: bool,
    touches: [bool; 2],
    visit: Visitor<'_>,
) -> ControlFlow<()> {
    // The near end of a possible tombstone span.
    let mut edge = if reverse { end } else { start }.to_vec();
    let mut behind = touches[0];
    let mut flow = ControlFlow::Continue(());
    records.walk(start, end, reverse, &mut |record, tombstones| {
        let before = record.is_none() && touches[1];
        let least = match (behind, before) {
            (true, true) => 0,
            (false, false) => TOMBSTONES_MIN,
            _ => GROWTH_MIN,
        };
        if tombstones >= least {
            match (record, reverse) {
                (Some((key, _)), false) => spans.learn(&edge, key, tombstones, moment),
                (Some((key, _)), true) => spans.learn(&after(key), &edge, tombstones, moment),
                (None, false) => spans.learn(&edge, end, tombstones, moment),
                (None, true) => spans.learn(start, &edge, tombstones, moment),
            }
        }
        let Some((key, value)) = record else {
            return ControlFlow::Continue(());
        };
        behind = false;
        edge.clear();
        edge.extend_from_slice(key);
        if !reverse {
            edge.push(0);
        }
        flow = visit(key, value);
        flow
    });
    flow
}

/// The next key after `key`.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Estimates how many of the tombstones of `[from, to)` lie before `key`, as if they were spread evenly.
fn share(tombstones: u64, from: &[u8], key: &[u8], to: &[u8]) -> u64 {
    let common = from.iter().zip(to).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let mut bytes = [0; 8];
        let tail = &key[common..];
        let length = tail.len().min(8);
        bytes[..length].copy_from_slice(&tail[..length]);
        u128::from(u64::from_be_bytes(bytes))
    };
    let (from, key, to) = (number(from), number(key), number(to));
    match to - from {
        0 => tombstones / 2,
        width => (u128::from(tombstones) * (key - from) / width) as u64,
    }
}

impl TombstoneSpanState {
    /// Tombstone spans that begin at `start` or later, and before `end` (empty = unbounded).
    fn range(&self, start: Bound<&[u8]>, end: &[u8]) -> btree_map::Range<'_, Bytes, TombstoneSpan> {
        let end = if end.is_empty() {
            Unbounded
        } else {
            Excluded(end)
        };
        self.spans.range::<[u8], _>((start, end))
    }

    /// The last tombstone span that begins at or before `key`.
    fn last(&self, key: &[u8]) -> Option<(&Bytes, &TombstoneSpan)> {
        self.spans
            .range::<[u8], _>((Unbounded, Included(key)))
            .next_back()
    }

    /// The next segment of a scan of `[start, end)`, which is not empty.
    fn part(&mut self, start: &[u8], end: &[u8], reverse: bool, moment: u64) -> ScanSegment {
        let usable = |span: &TombstoneSpan| span.since <= moment;
        if reverse {
            let found = self.range(Unbounded, end).rev().take(NEWER_MAX);
            let mut found = found
                .take_while(|(_, span)| &span.to[..] > start)
                .filter(|(_, span)| usable(span))
                .peekable();
            let begin = found.next_if(|(_, span)| !end.is_empty() && &span.to[..] >= end);
            let begin = begin.map(|(from, _)| from.clone());
            let stop = found.next();
            let stop = stop.map(|(from, span)| (span.to.clone(), from.clone()));
            if let Some((_, from)) = stop.as_ref().filter(|(_, from)| &from[..] > start) {
                self.wear(from);
            }
            return ScanSegment { begin, stop };
        }
        let around = self
            .last(start)
            .filter(|(_, span)| usable(span) && &span.to[..] > start);
        let begin = around.map(|(_, span)| span.to.clone());
        let at = begin.as_deref().unwrap_or(start);
        if !end.is_empty() && at >= end {
            return ScanSegment { begin, stop: None };
        }
        let mut found = self.range(Excluded(at), end).take(NEWER_MAX);
        let stop = found.find(|(_, span)| usable(span));
        let stop = stop.map(|(from, span)| (from.clone(), span.to.clone()));
        if let Some((from, _)) = stop
            .as_ref()
            .filter(|(_, to)| end.is_empty() || &to[..] < end)
        {
            self.wear(from);
        }
        ScanSegment { begin, stop }
    }

    /// A scan skips the tombstone span at `from`, whose tombstones may be gone by now. So a tombstone span is forgotten
    /// after as many scans as it had tombstones, and learned again if they are still there.
    fn wear(&mut self, from: &Bytes) {
        let span = self
            .spans
            .get_mut(from)
            .expect("a tombstone span that was found");
        span.tombstones -= 1;
        if span.tombstones < TOMBSTONES_MIN {
            self.take(from);
        }
    }

    /// A scan of `moment` stepped over `tombstones` and found no record in `[from, to)`.
    ///
    /// If no write has begun since `moment`, the scan saw the newest state, and the tombstone span is recorded. Otherwise a
    /// write may have put a record there that the scan could not see.
    fn learn(&mut self, from: &[u8], to: &[u8], tombstones: u64, moment: u64) {
        // A reverse scan continues before `from`, and there an empty end would mean unbounded.
        if from.is_empty() || to.is_empty() || from >= to || moment < self.begun {
            return;
        }
        let (mut from, mut to) = (Bytes::copy_from_slice(from), Bytes::copy_from_slice(to));
        let mut sum = tombstones;
        while let Some((near, _)) = self.touching(&from, &to) {
            let near = near.clone();
            let span = self.take(&near);
            (from, to) = (from.min(near), to.max(span.to));
            sum += span.tombstones;
        }
        self.keep(from, to, self.begun, sum);
        while self.bytes > BYTES_MAX {
            self.forget_one();
        }
    }

    /// A tombstone span that overlaps `[from, to)` or touches it.
    fn touching(&self, from: &[u8], to: &[u8]) -> Option<(&Bytes, &TombstoneSpan)> {
        self.last(to).filter(|(_, span)| &span.to[..] >= from)
    }

    /// A write puts `key`.
    fn cut(&mut self, key: &[u8]) {
        let Some((from, _)) = self.last(key).filter(|(_, span)| key < &span.to[..]) else {
            return;
        };
        let from = from.clone();
        let TombstoneSpan {
            to,
            since,
            tombstones,
        } = self.take(&from);
        let left = share(tombstones, &from, key, &to);
        let behind = after(key);
        self.keep(from, behind.slice(..key.len()), since, left);
        self.keep(behind, to, since, tombstones - left);
    }

    fn keep(&mut self, from: Bytes, to: Bytes, since: u64, tombstones: u64) {
        if from < to && tombstones >= TOMBSTONES_MIN {
            self.bytes += from.len() + to.len() + SPAN_OVERHEAD_BYTES;
            let span = TombstoneSpan {
                to,
                since,
                tombstones,
            };
            self.spans.insert(from, span);
        }
    }

    fn take(&mut self, from: &[u8]) -> TombstoneSpan {
        let span = self
            .spans
            .remove(from)
            .expect("a tombstone span that was found");
        self.bytes -= from.len() + span.to.len() + SPAN_OVERHEAD_BYTES;
        span
    }

    /// Forgets a tombstone span: each time the next one in key order.
    fn forget_one(&mut self) {
        let next = self.range(Excluded(&self.hand), &[]).next();
        let next = next.or_else(|| self.spans.iter().next());
        self.hand = next.expect("there are too many").0.clone();
        self.take(&self.hand.clone());
    }

    /// Forgets all tombstone spans between `first` and `last`, where records may appear anywhere.
    fn forget_between(&mut self, first: &[u8], last: &[u8]) {
        while let Some((from, _)) = self.touching(first, last) {
            let from = from.clone();
            self.take(&from);
        }
    }
}
