//! Gives an evaluation up: cooperative cancellation, by unwinding the stack.
//!
//! Invariant: an evaluation that was given up has no result, even if it has caught the unwinding.

use std::cell::Cell;

/// The panic payload of an evaluation that is [given up](give_up).
struct CancelPanic;

thread_local! {
    static IS_GIVEN_UP: Cell<bool> = const { Cell::new(false) };
}

/// Ends the current evaluation, however deep the call: [`attempt`] returns `None`.
///
/// An evaluation is a pure function, so it can be given up at any read or write. The stack unwinds as in a panic,
/// but no panic hook is called and nothing is printed.
pub fn give_up() -> ! {
    IS_GIVEN_UP.set(true);
    std::panic::resume_unwind(Box::new(CancelPanic))
}

/// Whether the current evaluation was [given up](give_up), and something has stopped the unwinding.
pub fn is_given_up() -> bool {
    IS_GIVEN_UP.get()
}

/// Runs an evaluation; `None` if it was [given up](give_up), even if it has caught that and gone on. Panics propagate.
pub fn attempt<T>(evaluation: impl FnOnce() -> T) -> Option<T> {
    let outer = IS_GIVEN_UP.replace(false);
    // Unwinding affects only values of the evaluation itself, and its transaction, which the caller drops.
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(evaluation));
    let is_given_up = IS_GIVEN_UP.replace(outer);
    match ended {
        Ok(result) => (!is_given_up).then_some(result),
        Err(payload) if payload.is::<CancelPanic>() => None,
        Err(payload) => std::panic::resume_unwind(payload),
    }
}
