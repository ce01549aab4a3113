//! Threads have priorities by what waits for them.
//!
//! Clients wait for the worker and the frontends. The worker waits for flushes, since
//! writes stop while two memtables are full. So RocksDB's flushes run at normal priority. Nobody waits for a
//! compaction, a snapshot that is sent, or one that is received. Their threads take a processor only when those
//! threads leave one idle, and otherwise about a tenth of it.
//!
//! The difference is not greater, because such a thread can be interrupted while it holds a lock of RocksDB that the
//! worker wants. At the lowest priority it would go on after 200 ms on a busy machine, here after 30 ms.
//!
//! **A thread can lower its priority, but not raise it again.** Where processors are never idle, compactions fall
//! behind, and RocksDB would slow the worker's writes down. Before that, a second thread of normal priority helps
//! ([`CompactionThreads::keep_pace`]).

use rocksdb::Env;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// How much nicer than others threads are that nobody waits for, as nice(1) takes it.
pub const BACKGROUND: i32 = 10;

/// Beyond it there is no lower priority.
const NICENESS_MAX: i32 = 19;

/// The time slice of such threads, ns. Others have 3 ms at most.
const SLICE_NS: u64 = 4_000_000;

/// Files of level 0 from which on compactions are behind. RocksDB compacts four, and slows writes down at 32.
pub(super) const BEHIND_FILES: u64 = 16;

/// Files of level 0 at which compactions have caught up.
const IN_TIME_FILES: u64 = 8;

/// Lowers the priority of the calling thread, and of threads that it starts from now on.
pub fn lower_priority(by: i32) {
    // In Linux both calls concern the calling thread alone.
    let lowered = rustix::process::getpriority_process(None)
        .map(|now| (now + by).min(NICENESS_MAX))
        .and_then(|nice| rustix::process::setpriority_process(None, nice).map(|()| nice));
    match lowered {
        Ok(nice) => yield_at_once(nice),
        Err(error) => {
            tracing::warn!(%error, "background work runs at the priority of all other work")
        }
    }
}

/// Asks for longer time slices than other threads have. From Linux 6.12 on, a thread that wakes interrupts one with a longer
/// slice at once. Otherwise it waits for the end of that slice, whatever their priorities (sched_setattr(2)).
#[allow(unsafe_code)]
fn yield_at_once(nice: i32) {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: SLICE_NS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel reads `size` bytes of a structure that lives throughout the call.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        tracing::debug!(error = %io::Error::last_os_error(), "background work keeps its time slices");
    }
}

/// RocksDB's threads for compactions. All engines of a process share them.
pub struct CompactionThreads {
    env: Env,
    is_helped: AtomicBool,
}

impl CompactionThreads {
    /// Starts the one thread that always runs. Call it before a database is opened, which would start one of normal
    /// priority.
    pub fn start() -> io::Result<Self> {
        let env = Env::new().map_err(io::Error::other)?;
        let mut starting = env.clone();
        let start = move || {
            lower_priority(BACKGROUND);
            starting.set_low_priority_background_threads(1);
        };
        #[allow(
            clippy::disallowed_methods,
            reason = "the shell: RocksDB's threads inherit the priority of the thread that starts them"
        )]
        let starter = std::thread::Builder::new().spawn(start)?;
        if starter.join().is_err() {
            return Err(io::Error::other("the compaction thread can't be started"));
        }
        Ok(CompactionThreads {
            env,
            is_helped: AtomicBool::new(false),
        })
    }

    /// Has a thread of normal priority help while compactions are behind, by the number of files in level 0. The
    /// calling thread must have normal priority.
    pub fn keep_pace(&self, level0_files: u64) {
        let was = self.is_helped.load(Ordering::Relaxed);
        let is = needs_help(level0_files, was);
        if is != was {
            self.is_helped.store(is, Ordering::Relaxed);
            self.set_extra_threads(i32::from(is));
            tracing::info!(level0_files, is_helped = is, "compactions");
        }
    }

    /// Sets the number of threads beside the first. RocksDB ends the youngest ones first, each after its compaction.
    pub(super) fn set_extra_threads(&self, count: i32) {
        let mut env = self.env.clone();
        env.set_low_priority_background_threads(1 + count);
    }
}

fn needs_help(level0_files: u64, is_helped: bool) -> bool {
    if is_helped {
        level0_files > IN_TIME_FILES
    } else {
        level0_files >= BEHIND_FILES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_comes_when_compactions_are_behind_and_goes_when_they_have_caught_up() {
        let mut is_helped = false;
        let helped = [8, 15, 16, 15, 9, 8, 15, 20].map(|files| {
            is_helped = needs_help(files, is_helped);
            is_helped
        });
        assert_eq!(helped, [false, false, true, true, true, false, false, true]);
    }
}
