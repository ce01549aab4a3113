//! The contract between a store and an index that a model derives from its records, in memory.
//!
//! A *journal* names the units of a range that were written since the index last read them.
//!
//! Invariant (journal-complete): a unit that is not in the journal has the same records in the applied state as when it was last
//! [forgotten](Journal::forget), or as when the journal was opened. If the store can't say that, the journal is lost.

use crate::eval::View;
use bytes::Bytes;
use rangekv_proto::RangeId;
use std::sync::Arc;

/// `[start, end)`, as in [`Context`](crate::eval::Context).
pub type Bounds = (Bytes, Bytes);

/// The unit of a record that the journal is to note; `None` for any other record.
pub type Filter = Box<dyn Fn(&[u8]) -> Option<&[u8]> + Send + Sync>;

/// The applied state of a store.
pub trait Journals: Send + Sync {
    /// The ranges that the store leads.
    fn led(&self) -> Vec<Bounds>;

    /// Calls `read` with the range's bounds. Returns whether the applied state had all visible writes of the range meanwhile: the store
    /// held its lease, and no unit was locked or half written at the start.
    fn read_under_lease(&self, range: RangeId, read: &mut dyn FnMut(&Bounds)) -> bool;

    /// Begins a journal. `None` if the store has no replica with exactly these bounds.
    fn open(&self, bounds: &Bounds, filter: Filter) -> Option<Box<dyn Journal>>;
}

/// See the module's documentation. It ends when it is dropped.
pub trait Journal: Send + Sync {
    /// How many units it names; `None` = it is lost.
    fn backlog(&self) -> Option<usize>;

    /// The applied state of this moment, and the units that the journal names. `None` = it is lost.
    fn changes(&self) -> Option<Changes>;

    /// Removes the settled units, unless they were written again.
    fn forget(&self, changes: &Changes);

    /// To be called for each unit that is read from a state without being one of its changes. The journal names the unit if the state
    /// may have only a part of a write to it.
    fn recheck(&self, unit: &[u8]);
}

/// See [`Journal::changes`].
pub struct Changes {
    /// It has every write that was applied before the call.
    pub state: Arc<dyn View + Send + Sync>,
    /// Units that `state` shows whole.
    pub settled: Vec<Bytes>,
    /// Units that are being written. `state` may be wrong about them.
    pub unsettled: Vec<Bytes>,
    /// The number of the last write that `state` certainly has.
    pub number: u64,
}
