//! Changed keys that one connection has yet to pass on. Any thread adds them, the connection's own thread takes them.

use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Keys that have changed; `None` = perhaps all.
pub type InvalidatedKeys = Option<Vec<Bytes>>;

/// If more bytes would wait, all keys count as changed instead.
const BYTES_MAX: usize = 8 << 20;
/// Bytes that a key counts besides its own.
const KEY_WEIGHT: usize = 64;

/// A queue of the changed keys that one connection has yet to report.
#[derive(Default)]
pub struct InvalidationQueue {
    /// Read in each turn of the connection, so that it takes no lock for nothing.
    is_filled: AtomicBool,
    /// The changes in order, and their bytes.
    waiting: Mutex<(Vec<InvalidatedKeys>, usize)>,
}

impl InvalidationQueue {
    /// Adds a change. Returns whether it is the only one, so that the connection has to be woken.
    pub fn push(&self, change: InvalidatedKeys) -> bool {
        let mut waiting = self.waiting.lock();
        let (changes, bytes) = &mut *waiting;
        let keys = change.iter().flatten();
        *bytes += KEY_WEIGHT + keys.map(|key| KEY_WEIGHT + key.len()).sum::<usize>();
        if *bytes > BYTES_MAX {
            (*changes, *bytes) = (vec![None], 0);
        } else {
            changes.push(change);
        }
        !self.is_filled.swap(true, Ordering::AcqRel)
    }

    /// Removes all changes, and returns them in order.
    pub fn take(&self) -> Vec<InvalidatedKeys> {
        if !self.is_filled.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut waiting = self.waiting.lock();
        self.is_filled.store(false, Ordering::Release);
        std::mem::take(&mut *waiting).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_keys_become_all_keys() {
        let changes = InvalidationQueue::default();
        let change = |bytes| Some(vec![Bytes::from(vec![0; bytes])]);
        assert!(changes.push(change(BYTES_MAX / 2)));
        assert!(!changes.push(change(BYTES_MAX / 2)));
        assert!(!changes.push(change(1)));
        assert_eq!(changes.take(), [None, change(1)]);
        assert!(changes.take().is_empty() && changes.push(None));
    }
}
