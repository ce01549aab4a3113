//! Deliberate bugs that the simulation must find. They can be switched on only with the feature `planted-bugs`.

#[cfg(feature = "planted-bugs")]
thread_local! {
    /// The name of the bug that is on in this thread.
    pub static PLANTED: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// Whether the bug with this name is on. `tests/sim/src/bugs.rs` lists the names.
#[cfg(feature = "planted-bugs")]
pub fn is_planted(name: &str) -> bool {
    PLANTED.get() == Some(name)
}

/// Always false: this build has no planted bugs.
#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub fn is_planted(_: &str) -> bool {
    false
}
