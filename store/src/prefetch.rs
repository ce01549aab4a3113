//! Prefetch: brings the records of a command into memory, before the worker evaluates it.
//!
//! A command names its lock keys, but only its evaluation finds the elements that it needs. So it gets a dry run: it is evaluated as
//! a local read is, and the result is dropped. An evaluation is a pure function, so that changes no data. A script's
//! `redis.log` may repeat its line.

use crate::engine::StateEngine;
use crate::engine::unreadable::{self, briefly};
use crate::event::ClockReading;
use crate::reader::LocalReader;
use bytes::Bytes;
use rangekv_model::eval::{Txn, View, Visitor, WriteVisitor, give_up};
use rangekv_proto::read_index::ReadIndex;
use rangekv_proto::{EvaluatorId, RangeId};
use std::cell::Cell;

/// Larger commands are not looked at twice, bytes.
const COMMAND_BYTES_MAX: usize = 1 << 20;
/// So many of the lock keys that a command names are looked at.
const LOCK_KEYS_MAX: usize = 100;
/// Steps of a dry run on a thread that others wait for, see [`Txn::with_steps`].
const PROBE_STEPS: u64 = 100;
/// Steps of a dry run that may wait for the disk.
const STEPS: u64 = 1_000;

/// A command, and the range that is to evaluate it.
pub struct PrefetchRequest {
    /// The range.
    pub range: RangeId,
    /// The version of the range's bounds.
    pub version: u64,
    /// The leader's answer, if a follower is to evaluate it.
    pub leader: Option<ReadIndex>,
    /// The command's model.
    pub evaluator: EvaluatorId,
    /// The command, in the model's encoding.
    pub command: Bytes,
}

impl LocalReader {
    /// Whether the evaluation of `ask` would soon read a file. Of a scan only the first record counts, and only its further
    /// ones may be read from a file here. Without a lease, only the named lock keys count.
    pub fn may_need_disk(&self, request: &PrefetchRequest, now: ClockReading) -> bool {
        let Some(lock_keys) = self.named(request) else {
            return false;
        };
        let needs_disk = Cell::new(
            lock_keys
                .iter()
                .any(|lock_key| !self.engine.is_in_memory(lock_key)),
        );
        if !needs_disk.get() {
            self.dry_run(request, now, Some(&needs_disk));
        }
        needs_disk.get()
    }

    /// Brings the records of `ask` into the caches, or the first of them if they are many. Waits for the disk.
    pub fn prefetch(&self, request: &PrefetchRequest, now: ClockReading) {
        for lock_key in self.named(request).unwrap_or_default() {
            if unreadable::catch(|| self.engine.get(&lock_key)).is_err() {
                // The evaluation will answer with the error.
                return;
            }
        }
        self.dry_run(request, now, None);
    }

    /// `None` if the command is not looked at. The placement driver's commands wait for no other thread.
    fn named(&self, request: &PrefetchRequest) -> Option<Vec<Bytes>> {
        if request.command.len() > COMMAND_BYTES_MAX || request.evaluator == EvaluatorId::PLACEMENT
        {
            return None;
        }
        let evaluator = self.evaluators.get(request.evaluator)?;
        let mut lock_keys = evaluator.named(&request.command);
        lock_keys.truncate(LOCK_KEYS_MAX);
        Some(lock_keys)
    }

    /// With `needs_disk`, the dry run ends where it would read a file, and sets that flag.
    fn dry_run(
        &self,
        request: &PrefetchRequest,
        now: ClockReading,
        needs_disk: Option<&Cell<bool>>,
    ) {
        let (place, engine) = ((request.range, request.version), &*self.engine);
        self.at_a_moment(
            place,
            request.leader.as_ref(),
            request.evaluator,
            now,
            |context, model, view, _| {
                let in_memory = needs_disk.map(|needs_disk| MemoryOnlyView {
                    view,
                    engine,
                    needs_disk,
                });
                let mut txn = match &in_memory {
                    Some(view) => Txn::new(view).with_steps(PROBE_STEPS),
                    None => Txn::new(view).with_steps(STEPS),
                };
                briefly(|| model.evaluate(context, &request.command, &mut txn))
            },
        );
    }
}

/// A view that gives its evaluation up where it would read a file.
struct MemoryOnlyView<'a> {
    view: &'a dyn View,
    engine: &'a dyn StateEngine,
    needs_disk: &'a Cell<bool>,
}

impl MemoryOnlyView<'_> {
    fn go_on_if(&self, is_in_memory: bool) {
        if !is_in_memory {
            self.needs_disk.set(true);
            give_up();
        }
    }
}

impl View for MemoryOnlyView<'_> {
    /// A dry run would not find out what such an evaluation reads.
    fn bypass(&self, _: &[u8], _: &[u8], _: WriteVisitor<'_>) {
        give_up();
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.go_on_if(self.engine.is_in_memory(key));
        self.view.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.go_on_if(self.engine.begins_in_memory((start, end), false));
        self.view.scan(start, end, visit);
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.go_on_if(self.engine.begins_in_memory((start, end), true));
        self.view.scan_reverse(start, end, visit);
    }
}
