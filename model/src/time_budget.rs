//! The time budget: gives an evaluation up if it keeps a thread that others wait for too long.
//!
//! [Steps](crate::eval::Txn::with_steps) bound most work, and do so alike in each run. They miss work whose cost nobody
//! has counted, such as Lua's own functions, or reads that wait for the disk. So a process also sets a clock. The clock
//! only decides *where* an evaluation runs, not its result. The one exception is the timeout for loading a library of
//! functions, which nobody can kill. The simulation sets no clock.

use crate::eval::give_up;
use std::cell::Cell;
use std::sync::OnceLock;

/// The time that an evaluation may take, ns.
const BUDGET_NS: u64 = 5_000_000;
/// The most that counts of the time between two checks, ns. The thread may only have waited for a processor.
const GAP_MAX_NS: u64 = 2_000_000;
/// Bytes that are compared or copied between two checks.
const CHECK_EVERY_BYTES: usize = 128 << 10;

static CLOCK: OnceLock<fn() -> u64> = OnceLock::new();

/// Sets the monotonic clock of this process, in ns. Only the first call counts.
pub fn set_clock(clock: fn() -> u64) {
    CLOCK.get_or_init(|| clock);
}

/// The time of the process's clock in ns, or 0 if it has none.
pub fn now_ns() -> u64 {
    CLOCK.get().map_or(0, |clock| clock())
}

/// The time of one evaluation. It begins at the first check, so a short evaluation reads no clock.
#[derive(Clone, Copy, Default)]
pub struct EvaluationTimer {
    looked_ns: Option<u64>,
    used_ns: u64,
}

impl EvaluationTimer {
    /// Gives the evaluation up if its time is over.
    pub fn check(self) -> Self {
        match CLOCK.get() {
            Some(clock) => self.at(clock()).unwrap_or_else(|| give_up()),
            None => self,
        }
    }

    /// `None` if the time is over.
    fn at(self, now_ns: u64) -> Option<Self> {
        let gap_ns = now_ns.saturating_sub(self.looked_ns.unwrap_or(now_ns));
        let used_ns = self.used_ns + gap_ns.min(GAP_MAX_NS);
        let looked_ns = Some(now_ns);
        (used_ns < BUDGET_NS).then_some(EvaluationTimer { looked_ns, used_ns })
    }
}

thread_local! {
    /// `None` unless the thread evaluates [briefly](crate::memory::briefly).
    static RUNNING: Cell<Option<EvaluationTimer>> = const { Cell::new(None) };
    static UNSEEN_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Sets the thread's stopwatch, and returns the one before.
#[inline]
pub(crate) fn replace(stopwatch: Option<EvaluationTimer>) -> Option<EvaluationTimer> {
    RUNNING.replace(stopwatch)
}

/// Whether the thread evaluates briefly.
pub(crate) fn is_running() -> bool {
    RUNNING.get().is_some()
}

/// The time that the thread's brief evaluation has taken between its checks so far, ns. It reads no clock, and is 0 for a short one.
#[inline]
pub fn used_ns() -> u64 {
    RUNNING.get().map_or(0, |stopwatch| stopwatch.used_ns)
}

/// Gives a brief evaluation up if its time is over. For a slow one, this is a [checkpoint](crate::memory::checkpoint).
pub(crate) fn check() {
    match RUNNING.get() {
        Some(stopwatch) => RUNNING.set(Some(stopwatch.check())),
        None => crate::memory::checkpoint(),
    }
}

/// Says that the evaluation goes through so many bytes in memory, which takes no steps.
#[inline]
pub fn go_through(bytes: usize) {
    let unseen = UNSEEN_BYTES.get() + bytes;
    UNSEEN_BYTES.set(unseen % CHECK_EVERY_BYTES);
    if unseen >= CHECK_EVERY_BYTES {
        check();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lasts(checks_us: impl IntoIterator<Item = u64>) -> bool {
        let mut checks = checks_us.into_iter();
        let last = checks.try_fold(EvaluationTimer::default(), |watch, us| watch.at(us * 1000));
        last.is_some()
    }

    #[test]
    fn work_uses_the_time_up_and_one_long_pause_does_not() {
        assert!(lasts(1_000_000..1_004_000));
        assert!(!lasts(1_000_000..1_006_000));
        assert!(lasts([0, 10, 900_000, 900_010]));
        assert!(!lasts([0, 50_000, 100_000, 150_000]));
    }
}
