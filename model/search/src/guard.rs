//! The scopes in which all work of search runs: a query, a document, or a piece of background work.
//!
//! Within them, code calls [`meter::spend`] before it computes and [`memory::make`] before it allocates. Both stop the work by
//! unwinding, see [`meter`]. So no size of a query or of a document needs a bound of its own.

use crate::args::Result;
use crate::source_document::{BYTES_PER_STEP, SourceDocument};
use rangekv_model::eval::Txn;
use rangekv_model::{memory, meter, time_budget};

pub(crate) use rangekv_model::meter::spend;

/// The default and the bound of `TIMEOUT`.
pub const TIME_MAX_MS: u64 = 60_000;

/// The quota of a document: so many steps, and more for each stored byte.
const DOCUMENT_STEPS: u64 = 200_000;
const STEPS_PER_STORED_BYTE: u64 = 32;

/// The steps that the coordinator may take on a thread that others wait for.
const BRIEF_STEPS: u64 = 4_000;

/// The deadline of work that begins now.
pub(crate) fn deadline_ns(time_max_ms: u64) -> u64 {
    time_budget::now_ns() + time_max_ms * 1_000_000
}

/// Counts the time to parse so many bytes.
pub fn read(bytes: usize) {
    spend(1 + (bytes / BYTES_PER_STEP) as u64);
}

/// Counts the time to compare a name with so many others.
pub(crate) fn look_up(name: &[u8], others: usize) {
    spend((others * (1 + name.len() / 128) / 32) as u64);
}

/// Counts the memory of so many bytes, and the time to fill it.
pub(crate) fn allocate(bytes: usize) {
    spend(1 + (bytes / 512) as u64);
    memory::make(bytes);
}

/// Runs a part of a command, however many steps it takes.
pub fn query<T>(deadline_ns: u64, work: impl FnOnce() -> Result<T>) -> Result<T> {
    meter::limited(deadline_ns, u64::MAX, work).0?
}

/// As [`query`], on a thread that others wait for. `None` if the work is too slow or too large for that.
pub fn briefly<T>(deadline_ns: u64, work: impl FnOnce() -> Result<T>) -> Option<Result<T>> {
    memory::briefly(|| meter::limited(deadline_ns, BRIEF_STEPS, work).0?)
}

/// As [`query`], in a range. The steps count as those of `txn`, and a failure writes nothing.
pub(crate) fn evaluation<'a, T>(
    txn: &mut Txn<'a>,
    work: impl FnOnce(&mut Txn<'a>) -> Result<T>,
) -> Result<T> {
    let (result, steps) = meter::limited(deadline_ns(TIME_MAX_MS), txn.steps_left(), || work(txn));
    txn.spend(steps.min(txn.steps_left()));
    result.and_then(|it| it).inspect_err(|_| txn.clear())
}

/// Derives one document. Fails if that panics or exceeds the document's quota, which is the same on every replica.
pub(crate) fn document<T>(source: &SourceDocument<'_>, work: impl FnOnce() -> T) -> Result<T> {
    meter::contained(DOCUMENT_STEPS, || {
        credit(source.stored_bytes());
        work()
    })
}

/// Adds stored bytes to the quota of the [`document`].
pub(crate) fn credit(bytes: usize) {
    meter::raise_quota(bytes as u64 * STEPS_PER_STORED_BYTE);
}

/// Runs one piece of background work. Fails if it panics, or if memory is short. Within a query, it has the query's limits.
pub(crate) fn background<T>(work: impl FnOnce() -> T) -> Result<T> {
    let work = || meter::contained(u64::MAX, work);
    if meter::is_contained() {
        return work();
    }
    memory::guarded(&memory::new_guard(), work).ok_or("memory is short")?
}
