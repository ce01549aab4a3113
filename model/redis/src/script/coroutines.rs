//! Scripts that wait for the reply to a command, each on a stack of its own.
//!
//! A script over several ranges can always be run again from its start. But then `n` commands cost `n²/2` calls. So a
//! thread keeps scripts where they have stopped, and they go on from there.
//!
//! Invariant: this is a cache. A script does the same whether it goes on or starts again, on this thread or another.

use super::ScriptProgress;
use bytes::Bytes;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::sync::{Arc, Weak};

/// Scripts that one thread keeps. Each holds an interpreter.
const SCRIPTS_MAX: usize = 512;
/// Stacks and interpreters that a thread keeps for later scripts.
pub(super) const SPARES_MAX: usize = 16;
/// For fewer commands it is cheaper to start again than to make an interpreter.
pub(super) const COMMANDS_FEW: usize = 16;
/// A thread's own 2 MiB are too few. The interpreter nests about 200 calls in C, of which each may have a buffer of
/// 8 KiB, and JSON or a pattern may nest below them. Only the pages that are used take memory.
const STACK_BYTES: usize = 8 << 20;

/// Suspends a script at a command. The script gets the reply, or `None` if it must end.
pub(super) type ScriptYielder = Yielder<Option<Bytes>, ScriptProgress>;

/// Reserves a place for one try of a script. Dropping it ends the suspended script.
#[derive(Debug, Default)]
pub(super) struct CoroutinePermit(Arc<()>);

struct SuspendedScript {
    ticket: Weak<()>,
    /// How many replies the script has seen.
    replies: usize,
    script: Coroutine<Option<Bytes>, ScriptProgress, ScriptProgress>,
}

thread_local! {
    // A script can't be ended while its thread ends: the interpreter's thread-local state may be gone.
    static WAITING: RefCell<ManuallyDrop<Vec<SuspendedScript>>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
    static STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// Runs a script that is never suspended on a stack that is large enough for any script.
pub(super) fn on_own_stack<T>(script: impl FnOnce() -> T) -> T {
    /// Is kept for the next script, also if this one is given up.
    struct CoroutineStack(Option<DefaultStack>);
    impl Drop for CoroutineStack {
        fn drop(&mut self) {
            STACKS.with_borrow_mut(|stacks| stacks.extend(self.0.take()));
        }
    }
    let spare = STACKS.with_borrow_mut(Vec::pop);
    let new = || DefaultStack::new(STACK_BYTES).expect("the process is out of memory");
    let mut borrowed = CoroutineStack(spare);
    corosensei::on_stack(borrowed.0.get_or_insert_with(new), script)
}

/// Frees what this thread keeps of scripts that have ended on other threads.
pub fn forget_ended() {
    while let Some(ended) = take(|suspended| suspended.ticket.strong_count() == 0) {
        ended.end();
    }
}

/// Frees all scripts that this thread keeps. It must call this before it ends.
pub fn forget_all() {
    while let Some(suspended) = take(|_| true) {
        suspended.end();
    }
    WAITING.with_borrow_mut(|waiting| waiting.shrink_to_fit());
}

impl CoroutinePermit {
    /// Lets the script go on with those of `replies` that it has not seen on this thread. `None`: it does not wait here.
    pub fn resume(&self, replies: &[Bytes]) -> Option<ScriptProgress> {
        let mut suspended = self.take()?;
        loop {
            let Some(reply) = replies.get(suspended.replies) else {
                suspended.end();
                return None;
            };
            suspended.replies += 1;
            let is_last = suspended.replies == replies.len();
            let progress = suspended.go_on(Some(reply.clone()));
            if is_last {
                return Some(progress);
            }
            suspended = self.take()?;
        }
    }

    /// Runs the script that `make` returns, which knows so many `replies`, up to its next command. `None`: there is no
    /// room for it.
    pub fn start<S>(&self, replies: usize, make: impl FnOnce() -> S) -> Option<ScriptProgress>
    where
        S: FnOnce(&ScriptYielder) -> ScriptProgress + 'static,
    {
        forget_ended();
        let places = if replies < COMMANDS_FEW {
            SPARES_MAX
        } else {
            SCRIPTS_MAX
        };
        if WAITING.with_borrow(|waiting| waiting.len()) >= places {
            return None;
        }
        let spare = STACKS.with_borrow_mut(Vec::pop);
        let stack = spare.or_else(|| DefaultStack::new(STACK_BYTES).ok())?;
        let script = make();
        let suspended = SuspendedScript {
            ticket: Arc::downgrade(&self.0),
            replies,
            script: Coroutine::with_stack(stack, |pause, _| script(pause)),
        };
        Some(suspended.go_on(None))
    }

    fn take(&self) -> Option<SuspendedScript> {
        take(|suspended| suspended.ticket.as_ptr() == Arc::as_ptr(&self.0))
    }
}

impl Drop for CoroutinePermit {
    fn drop(&mut self) {
        if let Some(suspended) = self.take() {
            suspended.end();
        }
    }
}

impl SuspendedScript {
    fn go_on(mut self, reply: Option<Bytes>) -> ScriptProgress {
        match self.script.resume(reply) {
            CoroutineResult::Yield(progress) => {
                WAITING.with_borrow_mut(|waiting| waiting.push(self));
                progress
            }
            CoroutineResult::Return(progress) => {
                self.end();
                progress
            }
        }
    }

    fn end(mut self) {
        while !self.script.done() {
            self.script.resume(None);
        }
        STACKS.with_borrow_mut(|stacks| {
            stacks.push(self.script.into_stack());
            stacks.truncate(SPARES_MAX);
        });
    }
}

fn take(is_it: impl Fn(&SuspendedScript) -> bool) -> Option<SuspendedScript> {
    WAITING.with_borrow_mut(|waiting| {
        let at = waiting.iter().position(is_it)?;
        Some(waiting.swap_remove(at))
    })
}
