//! Notices about a store's writes, for keyspace events and client-side caches.
//!
//! The process says what is wanted, as [subscriptions](rangekv_model::eval::Txn::with_subscriptions), and gives a sink. Leaders then send
//! it notices as responses without a request, each with one of the tokens below. A notice comes after its cause is visible
//! to readers. Those of one range come in the order of its log.
//!
//! Invariant invalidated-or-taken-over: if a lock key is written while [`LOCK_KEYS`] are wanted, a notice names it, or a later one
//! names bounds that it lies in. A leader that fails may take its notices with it, and the next one does not know which. So
//! each leader begins with a notice of its bounds.

use bytes::Bytes;
use rangekv_model::eval::LOCK_KEYS;
use rangekv_proto::{ReplySink, varint};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Token of what evaluations have noted, in the model's encoding.
pub const NOTES: u64 = 0;
/// Token of lock keys that were written. For each: a length as a varint, the lock key, and as a varint its
/// [author](rangekv_model::eval::Txn::set_author) if nobody else has written it; otherwise 0.
pub const WRITTEN: u64 = 1;
/// Token of the bounds of a range: a length as a varint and the key, for both. Anything may have been written there.
pub const TAKEN_OVER: u64 = 2;

/// The sender of notices about a store's writes, for keyspace events and client-side caches.
pub struct WriteNotifier {
    subscriptions: Arc<AtomicU32>,
    sink: Arc<dyn ReplySink>,
}

impl WriteNotifier {
    /// Notices for `sink`, as long as there are subscriptions.
    pub fn new(subscriptions: Arc<AtomicU32>, sink: Arc<dyn ReplySink>) -> Self {
        WriteNotifier {
            subscriptions,
            sink,
        }
    }

    /// What is wanted now.
    pub fn subscriptions(&self) -> u32 {
        self.subscriptions.load(Ordering::Relaxed)
    }

    /// Whether written lock keys are wanted.
    pub fn wants_lock_keys(&self) -> bool {
        self.subscriptions() & LOCK_KEYS != 0
    }

    /// Who gets them.
    pub fn sink(&self) -> Arc<dyn ReplySink> {
        self.sink.clone()
    }
}

/// The bounds of a range, as [`TAKEN_OVER`] has them.
pub fn bounds(start: &[u8], end: &[u8]) -> Bytes {
    let mut encoded = Vec::with_capacity(start.len() + end.len() + 4);
    for bound in [start, end] {
        varint::put(&mut encoded, bound.len() as u64);
        encoded.extend_from_slice(bound);
    }
    encoded.into()
}

/// Written lock keys, as [`WRITTEN`] has them. None follows itself.
#[derive(Default)]
pub struct WrittenKeys {
    encoded: Vec<u8>,
    /// Where the last one begins.
    last: usize,
}

impl WrittenKeys {
    /// Adds a lock key with its author.
    pub fn add(&mut self, lock_key: &[u8], author: u64) {
        let begin = self.encoded.len();
        varint::put(&mut self.encoded, lock_key.len() as u64);
        self.encoded.extend_from_slice(lock_key);
        varint::put(&mut self.encoded, author);
        if begin > 0 && self.encoded[self.last..begin] == self.encoded[begin..] {
            self.encoded.truncate(begin);
        } else {
            self.last = begin;
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// The list as it is sent.
    pub fn finish(self) -> Bytes {
        self.encoded.into()
    }
}

/// Who has written the lock keys of entries that are not applied. Only what is known for sure has an effect.
#[derive(Default)]
pub struct WriteAuthors(BTreeMap<(u64, Bytes), u64>);

impl WriteAuthors {
    /// The entry at `index` will have a write of this author to a lock key.
    pub fn note(&mut self, index: u64, lock_key: Bytes, author: u64) {
        let known = self.0.entry((index, lock_key)).or_insert(author);
        if *known != author {
            *known = 0;
        }
    }

    /// The only author of a lock key in the entry at `index`, or 0. Forgets earlier entries.
    pub fn of(&mut self, index: u64, lock_key: &[u8]) -> u64 {
        if self
            .0
            .first_key_value()
            .is_some_and(|((first, _), _)| *first < index)
        {
            self.0 = self.0.split_off(&(index, Bytes::new()));
        }
        if self.0.is_empty() {
            return 0;
        }
        let key = (index, Bytes::copy_from_slice(lock_key));
        self.0.get(&key).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_key_is_named_once_however_many_records_it_has() {
        let mut named = WrittenKeys::default();
        for (lock_key, author) in [(&b"a"[..], 0), (b"a", 0), (b"a", 7), (b"bc", 0), (b"a", 0)] {
            named.add(lock_key, author);
        }
        assert_eq!(&named.finish()[..], b"\x01a\0\x01a\x07\x02bc\0\x01a\0");
    }

    #[test]
    fn a_lock_key_that_several_have_written_has_no_author() {
        let mut authors = WriteAuthors::default();
        let lock_key = Bytes::from_static;
        authors.note(5, lock_key(b"a"), 7);
        authors.note(5, lock_key(b"a"), 7);
        authors.note(5, lock_key(b"b"), 7);
        authors.note(5, lock_key(b"b"), 0);
        authors.note(6, lock_key(b"b"), 8);
        assert_eq!([b"a", b"b", b"c"].map(|u| authors.of(5, u)), [7, 0, 0]);
        assert_eq!(authors.of(6, b"b"), 8);
        assert_eq!(authors.of(5, b"a"), 0, "forgotten");
    }
}
