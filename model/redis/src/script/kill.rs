//! `SCRIPT KILL`.
//!
//! Invariant: it ends the scripts of this process that are slow at that moment, and no others. A script is slow
//! if it has a thread that nobody waits for, or has called many commands over several ranges.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// How often [`kill`] has found scripts.
static KILLS: AtomicU64 = AtomicU64::new(0);
/// How many [`SlowScriptGuard`] exist.
static SLOW: AtomicUsize = AtomicUsize::new(0);

/// Ends the slow scripts of this process, and returns how many there were. They have no effect.
pub fn kill() -> usize {
    let slow = SLOW.load(Ordering::Acquire);
    if slow > 0 {
        KILLS.fetch_add(1, Ordering::Relaxed);
    }
    slow
}

/// Counts a slow script, until it is dropped.
#[derive(Debug)]
pub(super) struct SlowScriptGuard(pub SlowScriptStart);

/// The moment since which a script is slow.
#[derive(Clone, Copy, Debug)]
pub struct SlowScriptStart(u64);

impl SlowScriptStart {
    /// Whether [`kill`] was called since then.
    pub fn is_killed(self) -> bool {
        KILLS.load(Ordering::Relaxed) != self.0
    }
}

impl SlowScriptGuard {
    pub fn new() -> SlowScriptGuard {
        let since = SlowScriptStart(KILLS.load(Ordering::Relaxed));
        SLOW.fetch_add(1, Ordering::Release);
        SlowScriptGuard(since)
    }
}

impl Drop for SlowScriptGuard {
    fn drop(&mut self) {
        SLOW.fetch_sub(1, Ordering::Relaxed);
    }
}
