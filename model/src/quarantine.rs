//! Refuses commands that have crashed a store. Such a command is known as a query of death.
//!
//! Gateways and client libraries repeat a command whose store has died. If the command was the cause, each further leader would
//! die too. So each thread notes the command that it [evaluates](evaluating). A process that crashes tells the others that
//! command's [`Fingerprint`], and they [refuse](set) it for a while. `runtime/src/quarantine.rs` has that part.
//!
//! The simulation quarantines nothing.

use sha1::{Digest, Sha1};
use std::cell::Cell;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, PoisonError, RwLock};

/// What a client is told.
pub const REFUSAL: &str = "this command has crashed a store, and is refused for 10 minutes; nothing was written. Please report it as a bug";

/// The length of an encoded command, big-endian, and its SHA-1 hash.
pub type Fingerprint = [u8; 28];

static IS_ANY: AtomicBool = AtomicBool::new(false);
static REFUSED: RwLock<Vec<Fingerprint>> = RwLock::new(Vec::new());
static PLANTED: OnceLock<fn(&[u8])> = OnceLock::new();

thread_local! {
    /// Points into a borrow of [`evaluating`].
    static RUNNING: Cell<Option<NonNull<[u8]>>> = const { Cell::new(None) };
}

/// Runs the evaluation of `command`; `None` if the command is refused. A script that is suspended must be resumed
/// within this call, and must not contain one.
#[inline]
pub fn evaluating<T>(command: &[u8], evaluation: impl FnOnce() -> T) -> Option<T> {
    struct RunningCommandGuard(Option<NonNull<[u8]>>);
    impl Drop for RunningCommandGuard {
        #[inline]
        fn drop(&mut self) {
            RUNNING.set(self.0);
        }
    }
    if IS_ANY.load(Ordering::Relaxed) && is_refused(command) {
        return None;
    }
    // The outermost command is the one that would be sent again.
    let outer = RunningCommandGuard(RUNNING.get());
    RUNNING.set(outer.0.or(Some(command.into())));
    if let Some(planted) = cfg!(debug_assertions).then(|| PLANTED.get()).flatten() {
        planted(command);
    }
    Some(evaluation())
}

/// The command that this thread evaluates, if any. A signal handler may call this: it neither allocates nor locks.
#[allow(unsafe_code)]
pub fn running() -> Option<Fingerprint> {
    // SAFETY: `evaluating` takes the pointer back before its borrow ends, also when it unwinds.
    let command = unsafe { RUNNING.get()?.as_ref() };
    Some(fingerprint(command))
}

/// Says that the process is about to end for a fault of its own, such as a broken disk. The running command is not the cause.
pub fn absolve() {
    RUNNING.set(None);
}

/// Replaces the commands that this process refuses.
pub fn set(commands: Vec<Fingerprint>) {
    let mut refused = REFUSED.write().unwrap_or_else(PoisonError::into_inner);
    IS_ANY.store(!commands.is_empty(), Ordering::Relaxed);
    *refused = commands;
}

/// Lets a test crash the process: `planted` sees each command before its evaluation. Release builds never call it.
pub fn plant(planted: fn(&[u8])) {
    PLANTED.get_or_init(|| planted);
}

fn fingerprint(command: &[u8]) -> Fingerprint {
    let mut fingerprint = [0; 28];
    fingerprint[..8].copy_from_slice(&(command.len() as u64).to_be_bytes());
    fingerprint[8..].copy_from_slice(&Sha1::digest(command));
    fingerprint
}

#[cold]
fn is_refused(command: &[u8]) -> bool {
    let refused = REFUSED.read().unwrap_or_else(PoisonError::into_inner);
    let length = (command.len() as u64).to_be_bytes();
    refused.iter().any(|one| one.starts_with(&length)) && refused.contains(&fingerprint(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_that_was_running_is_refused() {
        let inner = || evaluating(b"a command within it", running).flatten();
        let culprit = evaluating(b"the query of death", inner).flatten();
        assert_eq!(running(), None);
        set(culprit.into_iter().collect());
        assert_eq!(evaluating(b"the query of death", || 1), None);
        assert_eq!(evaluating(b"the query of peace", || 1), Some(1));
        set(Vec::new());
        assert_eq!(evaluating(b"the query of death", || 1), Some(1));
    }
}
