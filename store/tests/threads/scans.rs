//! Scans that skip tombstone spans, while the worker moves a record about.

#[path = "../../src/engine/tombstone_spans.rs"]
mod tombstone_spans;

use crate::engine::WriteBatch;
use crate::sync::{AtomicU64, explore};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tombstone_spans::{RecordCallback, RecordSource, TombstoneSpans};

/// Enough tombstones for a span to be remembered.
const TOMBSTONES: u64 = 1_000;
const BOUNDS: (&[u8], &[u8]) = (&[1], &[9]);

/// An engine with one record, among tombstones. A thread sees its newest place only if it has heard of it in another way.
#[derive(Default)]
struct Engine {
    /// The record's key.
    place: AtomicU64,
    tombstone_spans: TombstoneSpans,
}

struct Newest<'a>(&'a Engine);

struct Frozen(u8);

impl RecordSource for Newest<'_> {
    fn walk(&self, start: &[u8], end: &[u8], reverse: bool, step: RecordCallback<'_>) {
        self.0.freeze().walk(start, end, reverse, step);
    }
}

impl RecordSource for Frozen {
    fn walk(&self, start: &[u8], end: &[u8], _: bool, step: RecordCallback<'_>) {
        let key: &[u8] = &[self.0];
        if (start..end).contains(&key) && step(Some((key, b"x")), TOMBSTONES).is_break() {
            return;
        }
        let _ = step(None, TOMBSTONES);
    }
}

impl Engine {
    fn freeze(&self) -> Frozen {
        Frozen(self.place.load(Ordering::Acquire) as u8)
    }

    fn move_to(&self, place: u8) {
        let mut batch = WriteBatch::default();
        batch.put(vec![place], "x");
        let _writing = self.tombstone_spans.writing(&batch, None);
        self.place.store(place.into(), Ordering::Release);
    }

    /// Finds the record.
    fn scan(&self, reverse: bool) {
        let mut found = Vec::new();
        let visit = &mut |key: &[u8], _: &[u8]| {
            found.push(key[0]);
            ControlFlow::Continue(())
        };
        let (newest, freeze) = (Newest(self), || self.freeze());
        self.tombstone_spans
            .scan(&newest, freeze, BOUNDS, reverse, visit);
        assert_eq!(found.len(), 1, "found {found:?}");
    }

    /// Finds the record in a snapshot.
    fn scan_snapshot(&self) {
        let moment = self.tombstone_spans.moment();
        let frozen = self.freeze();
        let mut found = 0;
        let visit = &mut |_: &[u8], _: &[u8]| {
            found += 1;
            ControlFlow::Continue(())
        };
        self.tombstone_spans
            .scan_at(moment, &frozen, BOUNDS, false, visit);
        assert_eq!(found, 1);
    }
}

#[test]
fn a_scan_finds_a_record_that_moves() {
    let scans: [fn(&Engine); 4] = [
        |engine| {
            engine.scan(false);
            engine.scan(false);
        },
        |engine| {
            engine.scan(true);
            engine.scan(false);
        },
        Engine::scan_snapshot,
        |engine| {
            // Ends while another write may be under way.
            drop(engine.tombstone_spans.writing(&WriteBatch::default(), None));
            engine.scan_snapshot();
        },
    ];
    for run_scan in scans {
        explore(move || {
            let engine = Arc::<Engine>::default();
            engine.move_to(3);
            let worker = engine.clone();
            let worker = loom::thread::spawn(move || {
                worker.move_to(6);
                worker.scan(false);
                worker.move_to(2);
            });
            run_scan(&engine);
            worker.join().unwrap();
            engine.scan(false);
        });
    }
}
