//! The contract between a store and an index that a model derives from its records.
//!
//! A *journal* names the lock keys of a range that were written since the index last read them.
//!
//! Invariant (journal-complete): a lock key that is not in the journal has the same records in the applied state as when it was last
//! [forgotten](WrittenKeysJournal::forget), or as when the journal was opened. If the store can't say that, the journal is lost.
//!
//! A follower may show a lock key as settled that is half written. The rest of the write names the lock key again, before the replica can serve.

use crate::eval::View;
use bytes::Bytes;
use rangekv_proto::RangeId;
use std::sync::Arc;

/// `[start, end)`, as in [`Context`](crate::eval::EvalContext).
pub type Bounds = (Bytes, Bytes);

/// The lock key of a record that the journal is to note; `None` for any other record.
pub type JournalFilter = Box<dyn Fn(&[u8]) -> Option<&[u8]> + Send + Sync>;

/// About the memory that a lock key takes in a journal.
pub fn lock_key_bytes(lock_key: &[u8]) -> usize {
    lock_key.len() + 80
}

/// The applied state of a store.
pub trait JournalSource: Send + Sync {
    /// The ranges of which the store has a replica, whether that leads, follows or learns.
    fn replicas(&self) -> Vec<Bounds>;

    /// Calls `read` with the range's bounds. Returns whether the applied state had all visible writes of the range meanwhile: the store
    /// held its lease, and no lock key was locked or half written at the start.
    fn read_under_lease(&self, range: RangeId, read: &mut dyn FnMut(&Bounds)) -> bool;

    /// Begins a journal of the keys in `span`, which is a part of `bounds`. `None` if the store has no replica with exactly these bounds.
    fn open(
        &self,
        bounds: &Bounds,
        span: Bounds,
        filter: JournalFilter,
    ) -> Option<Box<dyn WrittenKeysJournal>>;
}

/// The keys of a range that were written since an index last read them. It ends when it is dropped.
pub trait WrittenKeysJournal: Send + Sync {
    /// The sum of its [`lock_key_bytes`]; `None` = it is lost.
    fn backlog(&self) -> Option<usize>;

    /// All lock keys that it names, also after its range has split or merged. `None` = it is lost.
    fn lock_keys(&self) -> Option<Vec<Bytes>>;

    /// The applied state of this moment, and the first lock keys that the journal names. `None` = it is lost, or the store no longer has a
    /// range with its bounds.
    fn changes(&self, settled_max: usize) -> Option<JournalChanges>;

    /// Removes the settled lock keys, unless they were written again.
    fn forget(&self, changes: &JournalChanges);

    /// Names these lock keys as if they had just been written.
    fn add(&self, lock_keys: Vec<Bytes>);
}

/// See [`WrittenKeysJournal::changes`].
pub struct JournalChanges {
    /// It has every write that was applied before the call.
    pub state: Arc<dyn View + Send + Sync>,
    /// Lock keys that `state` shows whole.
    pub settled: Vec<Bytes>,
    /// Lock keys that are being written. `state` may be wrong about them.
    pub unsettled: Vec<Bytes>,
    /// The journal names no other lock keys.
    pub is_all: bool,
    /// The number of the last write that `state` certainly has.
    pub number: u64,
}
