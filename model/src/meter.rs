//! Meters work that has no [transaction](crate::eval::Txn) at hand, and contains its panics: search, and its JSON paths.
//!
//! Like the count of [memory](crate::memory), the meter belongs to the thread, and stops work by unwinding the stack. So
//! metered work must leave shared state consistent at each [`spend`], and must not run in a callback from C.
//!
//! | work that | ends at |
//! |---|---|
//! | panics, [fails](fail), or exceeds its quota | the innermost [`contained`] |
//! | is late | [`limited`] |
//! | is too slow for its thread, gets no memory, or is cancelled | the caller of the evaluation: it is [given up](give_up) |

use crate::eval::give_up;
use crate::time_budget;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The limits are checked once in so many steps.
const STEPS_PER_CHECK: u64 = 32;

/// The error reply to work that is late, as in Redis.
pub const TIMED_OUT: &str = "Timeout limit was reached";

/// The payload that [`contained`] catches.
struct MeterFailurePanic(String);

/// The payload that [`limited`] catches.
struct TimeoutPanic;

thread_local! {
    static SPENT: Cell<u64> = const { Cell::new(0) };
    static STEPS_MAX: Cell<u64> = const { Cell::new(u64::MAX) };
    static DEADLINE_NS: Cell<Option<u64>> = const { Cell::new(None) };
    /// The steps that the innermost [`contained`] has left.
    static QUOTA: Cell<Option<u64>> = const { Cell::new(None) };
    static PANICS: Cell<u64> = const { Cell::new(0) };
}

/// Counts steps before the work is done. A step is about half a microsecond.
#[inline]
pub fn spend(steps: u64) {
    lower_quota(steps);
    let after = SPENT.get().saturating_add(steps);
    if SPENT.replace(after) / STEPS_PER_CHECK != after / STEPS_PER_CHECK || after == u64::MAX {
        check();
    }
}

fn check() {
    time_budget::check();
    if matches!(DEADLINE_NS.get(), Some(deadline) if time_budget::now_ns() >= deadline) {
        resume_unwind(Box::new(TimeoutPanic));
    }
    if SPENT.get() > STEPS_MAX.get() {
        give_up();
    }
}

/// Runs `work` until the [time](time_budget::now_ns) `deadline_ns`, and [gives it up](give_up) after `steps_max`. Returns its
/// result or an error reply, and its steps.
pub fn limited<T>(
    deadline_ns: u64,
    steps_max: u64,
    work: impl FnOnce() -> T,
) -> (Result<T, String>, u64) {
    let outer_deadline = DEADLINE_NS.replace(Some(deadline_ns));
    let (outer_steps, outer_max) = (SPENT.take(), STEPS_MAX.replace(steps_max));
    let ended = catch_unwind(AssertUnwindSafe(|| {
        check();
        contained(u64::MAX, work)
    }));
    DEADLINE_NS.set(outer_deadline);
    STEPS_MAX.set(outer_max);
    let steps = SPENT.replace(outer_steps);
    match ended {
        Ok(result) => (result.map_err(|why| format!("ERR {why}")), steps),
        Err(payload) if payload.is::<TimeoutPanic>() => (Err(TIMED_OUT.into()), steps),
        Err(other) => resume_unwind(other),
    }
}

/// Brings the deadline of the [`limited`] work forward.
pub fn end_by(deadline_ns: u64) {
    DEADLINE_NS.set(DEADLINE_NS.get().map(|it| it.min(deadline_ns)));
}

/// Runs `work`, which may take `quota` steps. The error says why it has failed or panicked.
///
/// A storage fault is not contained: it aborts the process without a panic.
pub fn contained<T>(quota: u64, work: impl FnOnce() -> T) -> Result<T, String> {
    let outer = QUOTA.replace(Some(quota));
    let ended = catch_unwind(AssertUnwindSafe(work));
    QUOTA.set(outer);
    ended.map_err(|payload| match payload.downcast::<MeterFailurePanic>() {
        Ok(failed) => failed.0,
        // Only the log gets the message, since it may quote any data.
        Err(panic) if panic.is::<String>() || panic.is::<&str>() => {
            PANICS.set(PANICS.get() + 1);
            "an internal error has occurred, see the store's log. Please report it as a bug".into()
        }
        Err(other) => resume_unwind(other),
    })
}

/// Ends the [`contained`] work with an error.
#[cold]
pub fn fail(why: String) -> ! {
    assert!(is_contained(), "work has failed outside a meter: {why}");
    resume_unwind(Box::new(MeterFailurePanic(why)))
}

/// Lets the [`contained`] work take more steps.
pub fn raise_quota(steps: u64) {
    QUOTA.set(QUOTA.get().map(|left| left.saturating_add(steps)));
}

/// Charges the [`contained`] work for a cost other than time.
#[inline]
pub fn lower_quota(steps: u64) {
    match QUOTA.get().map(|left| left.checked_sub(steps)) {
        Some(None) => fail("its cost is out of proportion to its size".into()),
        left => QUOTA.set(left.flatten()),
    }
}

/// Whether a panic of this thread would now be [`contained`].
pub fn is_contained() -> bool {
    QUOTA.get().is_some()
}

/// How many panics of this thread were [`contained`]. Each is a bug, so tests check this number.
pub fn panics() -> u64 {
    PANICS.get()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eval::attempt;

    #[test]
    fn each_reason_to_stop_ends_its_own_scope() {
        // Whether the evaluation, the command and the innermost work succeed.
        let run = |work: &dyn Fn()| {
            attempt(|| {
                limited(u64::MAX, 500, || contained(100, work).is_ok())
                    .0
                    .ok()
            })
        };
        assert_eq!(run(&|| spend(100)), Some(Some(true)));
        assert_eq!(run(&|| spend(101)), Some(Some(false)));
        assert_eq!(run(&|| panic!("planted")), Some(Some(false)));
        let after = |first: &dyn Fn(), steps| {
            run(&|| {
                first();
                spend(steps);
            })
        };
        assert_eq!(after(&|| raise_quota(900), 600), None);
        assert_eq!(after(&|| end_by(0), 50), Some(None));
        assert_eq!((panics(), is_contained()), (1, false));
    }
}
