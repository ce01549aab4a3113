//! Finds the lock keys that an evaluation reads, writes or names: its read set and write set, for the [lock table](super::lock_table).

use super::lock_table::{AccessSet, LockAccess};
use crate::payload::Writes;
use bytes::Bytes;
use rangekv_model::eval::{Evaluator, View, Visitor, WriteVisitor};
use rangekv_model::statistics::StatisticsView;
use std::cell::RefCell;

/// A view that notes what is read: lock keys, by [`Evaluator::lock_key`], and spans over several lock keys.
pub struct AccessTrackingView<'a> {
    view: &'a dyn View,
    model: &'a dyn Evaluator,
    touched: RefCell<AccessSet>,
}

impl<'a> AccessTrackingView<'a> {
    /// Over `view`.
    pub fn over(view: &'a dyn View, model: &'a dyn Evaluator) -> Self {
        AccessTrackingView {
            view,
            model,
            touched: RefCell::default(),
        }
    }

    /// What was read, and the lock keys of `writes`.
    pub(super) fn into_touched(self, writes: &Writes) -> AccessSet {
        let mut touched = self.touched.into_inner();
        let mut last: &[u8] = &[];
        for key in writes.keys() {
            let lock_key = self.model.lock_key(key);
            if lock_key != last {
                touched.add(key.slice(..lock_key.len()), LockAccess::Write);
                last = lock_key;
            }
        }
        touched
    }

    fn note(&self, key: &[u8]) {
        let lock_key = self.model.lock_key(key);
        let mut touched = self.touched.borrow_mut();
        if !touched.lock_keys.contains_key(lock_key) {
            touched.add(Bytes::copy_from_slice(lock_key), LockAccess::Read);
        }
    }

    /// Scans by `scan`, and notes how far that went.
    fn note_scan(
        &self,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        visit: Visitor<'_>,
        scan: impl FnOnce(Visitor<'_>),
    ) {
        if self.model.lock_key(start) == self.model.lock_key(end) {
            self.note(start);
            return scan(visit);
        }
        let mut stopped_at = None;
        scan(&mut |key, value| {
            let flow = visit(key, value);
            if flow.is_break() {
                stopped_at = Some(Bytes::copy_from_slice(key));
            }
            flow
        });
        let bound = Bytes::copy_from_slice;
        let span = match stopped_at {
            Some(key) if reverse => (key, bound(end)),
            Some(key) => (bound(start), [&key[..], &[0]].concat().into()),
            None => (bound(start), bound(end)),
        };
        self.touched.borrow_mut().spans.push(span);
    }
}

/// Lock keys that a command names. A command that is evaluated again may find keys there that do not exist now.
pub(super) fn name(
    model: &dyn Evaluator,
    command: &Bytes,
    access: LockAccess,
    touched: &mut AccessSet,
) {
    for lock_key in model.named(command) {
        touched.add(lock_key, access);
    }
}

impl View for AccessTrackingView<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.view.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        let span = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        self.touched.borrow_mut().spans.push(span);
        self.view.bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.note(key);
        self.view.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.note_scan((start, end), false, visit, |visit| {
            self.view.scan(start, end, visit)
        });
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.note_scan((start, end), true, visit, |visit| {
            self.view.scan_reverse(start, end, visit)
        });
    }
}
