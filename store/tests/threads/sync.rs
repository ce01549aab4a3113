//! The locks and atomics of `loom`, in the shape of those that they replace, and a way to run a model.

use loom::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};
use std::ops::Deref;
use std::sync::OnceLock;

#[allow(unused_imports, reason = "each crate's tests use some of them")]
pub use loom::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicUsize};

/// Most preemptions in a run. Nearly all faults between threads need no more than two.
const PREEMPTIONS: usize = 2;
/// Most steps in a run.
const STEPS_MAX: usize = 10_000;
/// An evaluation needs more than loom's 32 KiB.
const STACK_BYTES: usize = 256 << 10;

/// Runs `model` in every order of its threads' steps, and with every value that its atomics may show.
pub fn explore(model: impl Fn() + Clone + Send + Sync + 'static) {
    let mut loom = loom::model::Builder::new();
    loom.preemption_bound = Some(PREEMPTIONS);
    loom.max_branches = STEPS_MAX;
    loom.check(move || {
        let thread = loom::thread::Builder::new().stack_size(STACK_BYTES);
        thread.spawn(model.clone()).unwrap().join().unwrap();
    });
}

/// An atomic that loom knows from its first use on. Tables have thousands of them, and a model uses a few.
///
/// Loom requires that the first use happens before all others: a model uses its atomics once before it starts threads.
#[derive(Debug, Default)]
pub struct AtomicU64 {
    initial: u64,
    made: OnceLock<loom::sync::atomic::AtomicU64>,
}

impl AtomicU64 {
    pub fn new(initial: u64) -> Self {
        let made = OnceLock::new();
        AtomicU64 { initial, made }
    }
}

impl Deref for AtomicU64 {
    type Target = loom::sync::atomic::AtomicU64;
    fn deref(&self) -> &Self::Target {
        self.made.get_or_init(|| self.initial.into())
    }
}

/// A lock that loom knows from its first use on.
#[derive(Debug, Default)]
pub struct Mutex<T>(OnceLock<loom::sync::Mutex<T>>);

impl<T: Default> Mutex<T> {
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.get_or_init(Default::default).lock().unwrap()
    }
}

#[derive(Debug, Default)]
pub struct RwLock<T>(loom::sync::RwLock<T>);

impl<T> RwLock<T> {
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().unwrap()
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().unwrap()
    }
}

/// Fewer than a store has: each run of a model makes them anew.
pub const MARKS: usize = 1 << 11;
