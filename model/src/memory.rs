//! Memory accounting: counts what an evaluation takes, and gives the evaluation up before the process runs out of memory.
//!
//! One command can take more memory than the process may use: by what it reads, as `HGETALL` does, or by what it makes,
//! as `LCS` does. The kernel would end the process, and the next leader would end at the same command.
//!
//! A [`MemoryMeteredView`] view counts what is read. Code whose allocations may be much larger than its input calls [`make`] first.
//! Replies and writes do so by themselves. The count belongs to the thread, so no caller has to pass it along.

use crate::eval::{View, Visitor, WriteVisitor, attempt, give_up};
use crate::statistics::StatisticsView;
use crate::time_budget::{self, EvaluationTimer};
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::sync::{Arc, OnceLock};

/// Bytes that an evaluation reads or makes between two questions to its [`MemoryCheck`].
const ASK_EVERY_BYTES: usize = 1 << 20;
/// Bytes that an evaluation may make without a guard.
const BRIEF_BYTES: usize = 16 << 20;
/// Memory of a record in a collection of results or writes, besides its key and value.
pub const RECORD_BYTES: usize = 64;

/// The bytes that an evaluation has taken so far. It may have freed any of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvaluationMemory {
    /// Of records that scans have visited.
    pub scanned_bytes: u64,
    /// Of records that were fetched by key.
    pub fetched_bytes: u64,
    /// Of all that it has [made](make).
    pub made_bytes: u64,
    /// Of what it is about to make.
    pub next_bytes: u64,
}

/// Says whether an evaluation may go on.
pub type MemoryCheck = Arc<dyn Fn(EvaluationMemory) -> bool + Send + Sync>;

static NEW_GUARD: OnceLock<Box<dyn Fn() -> MemoryCheck + Send + Sync>> = OnceLock::new();

/// Sets how this process answers [`new_guard`]. Only the first call counts.
pub fn set_guards(new_guard: impl Fn() -> MemoryCheck + Send + Sync + 'static) {
    NEW_GUARD.get_or_init(|| Box::new(new_guard));
}

/// A guard for work that begins now, from the process's memory budget. Without a budget it always agrees.
pub fn new_guard() -> MemoryCheck {
    match NEW_GUARD.get() {
        Some(new_guard) => new_guard(),
        None => Arc::new(|_| true),
    }
}

static IS_SAFE: OnceLock<Box<dyn Fn(usize) -> bool + Send + Sync>> = OnceLock::new();

/// Sets how this process answers [`is_safe`]. Only the first call counts.
pub fn set_safety(is_safe: impl Fn(usize) -> bool + Send + Sync + 'static) {
    IS_SAFE.get_or_init(|| Box::new(is_safe));
}

/// Whether the process can take so many more bytes, and still be some way from its limit. This is the last line of
/// defence, for memory that nobody reserves. Requests are refused earlier.
pub fn is_safe(bytes: usize) -> bool {
    IS_SAFE.get().is_none_or(|is_safe| is_safe(bytes))
}

thread_local! {
    /// Bytes until the next question.
    static LEFT: Cell<usize> = const { Cell::new(usize::MAX) };
    /// The bytes that were scanned and fetched since the last question. The rest of what was taken was made.
    static UNASKED: Cell<(usize, usize)> = const { Cell::new((0, 0)) };
    /// `None` once the guard has refused.
    static GUARDED: RefCell<Option<(MemoryCheck, EvaluationMemory)>> = const { RefCell::new(None) };
}

/// Puts the thread's counts back when it is dropped, even by a panic.
struct MemoryCountsGuard {
    left: usize,
    stopwatch: Option<EvaluationTimer>,
}

impl MemoryCountsGuard {
    #[inline]
    fn replace(left: usize, stopwatch: Option<EvaluationTimer>) -> Self {
        MemoryCountsGuard {
            left: LEFT.replace(left),
            stopwatch: time_budget::replace(stopwatch),
        }
    }
}

impl Drop for MemoryCountsGuard {
    #[inline]
    fn drop(&mut self) {
        LEFT.set(self.left);
        time_budget::replace(self.stopwatch);
    }
}

/// Runs an evaluation on a thread that others wait for. `None` if it makes much, [is slow](time_budget), or is
/// [given up](give_up) otherwise.
#[inline]
pub fn briefly<T>(evaluation: impl FnOnce() -> T) -> Option<T> {
    let _outer = MemoryCountsGuard::replace(BRIEF_BYTES, Some(EvaluationTimer::default()));
    attempt(evaluation)
}

/// Runs an evaluation while `guard` agrees. `None` if it is [given up](give_up).
pub fn guarded<T>(guard: &MemoryCheck, evaluation: impl FnOnce() -> T) -> Option<T> {
    struct MemoryCheckGuard(Option<(MemoryCheck, EvaluationMemory)>, (usize, usize));
    impl Drop for MemoryCheckGuard {
        fn drop(&mut self) {
            GUARDED.set(self.0.take());
            UNASKED.set(self.1);
        }
    }
    let _outer = MemoryCountsGuard::replace(ASK_EVERY_BYTES, None);
    let own = Some((guard.clone(), EvaluationMemory::default()));
    let _outer_guard = MemoryCheckGuard(GUARDED.replace(own), UNASKED.take());
    // A part of the evaluation may have caught the refusal, and taken it for another.
    attempt(evaluation).filter(|_| GUARDED.with_borrow(Option::is_some))
}

/// Says that the evaluation is about to allocate so many bytes. It is [given up](give_up) if they don't fit. Outside of
/// [`briefly`] and [`guarded`] nothing happens.
#[inline]
pub fn make(bytes: usize) {
    match LEFT.get().checked_sub(bytes) {
        Some(left) => LEFT.set(left),
        None => ask(bytes),
    }
}

#[cold]
fn ask(next_bytes: usize) {
    if time_budget::is_running() {
        give_up();
    }
    let agrees = GUARDED.with_borrow_mut(|guarded| {
        let (guard, usage) = guarded.as_mut()?;
        let (scanned, fetched) = UNASKED.take();
        let all = ASK_EVERY_BYTES - LEFT.replace(ASK_EVERY_BYTES) + next_bytes;
        usage.scanned_bytes += scanned as u64;
        usage.fetched_bytes += fetched as u64;
        usage.made_bytes += (all - scanned - fetched) as u64;
        usage.next_bytes = next_bytes as u64;
        guard(*usage).then_some(())
    });
    if agrees.is_none() {
        refuse();
    }
}

fn refuse() -> ! {
    // Destructors must not be given up again.
    LEFT.set(usize::MAX);
    GUARDED.take();
    give_up()
}

static SCHEDULER: OnceLock<fn() -> bool> = OnceLock::new();

/// Sets what a [`checkpoint`] calls. It may sleep, and says whether the thread's work goes on. Only the first call counts.
pub fn set_scheduler(goes_on: fn() -> bool) {
    SCHEDULER.get_or_init(|| goes_on);
}

/// Lets the process pause a [`guarded`] evaluation, or end it as if its guard had refused. Code that counts steps calls this.
pub fn checkpoint() {
    let may_end = !time_budget::is_running() && GUARDED.with_borrow(Option::is_some);
    if may_end && SCHEDULER.get().is_some_and(|goes_on| !goes_on()) {
        refuse();
    }
}

/// A view whose records count towards the memory usage of a [`guarded`] evaluation.
pub struct MemoryMeteredView<'a>(pub &'a dyn View);

fn count(key: &[u8], value: &[u8], is_scanned: bool) {
    let bytes = key.len() + value.len() + RECORD_BYTES;
    let (scanned, fetched) = UNASKED.get();
    UNASKED.set(if is_scanned {
        (scanned + bytes, fetched)
    } else {
        (scanned, fetched + bytes)
    });
    make(bytes);
}

impl View for MemoryMeteredView<'_> {
    fn statistics(&self) -> Option<Box<dyn StatisticsView>> {
        self.0.statistics()
    }

    fn bypass(&self, start: &[u8], end: &[u8], ahead: WriteVisitor<'_>) {
        self.0.bypass(start, end, ahead);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let value = self.0.get(key)?;
        count(key, &value, false);
        Some(value)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.0.scan(start, end, &mut |key, value| {
            count(key, value, true);
            visit(key, value)
        });
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.0.scan_reverse(start, end, &mut |key, value| {
            count(key, value, true);
            visit(key, value)
        });
    }
}
