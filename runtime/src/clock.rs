//! The process's clocks. The pure crates have none: time is an argument there.

use rangekv_store::event::ClockReading;
use rustix::time::{ClockId, clock_gettime};
use std::time::{SystemTime, UNIX_EPOCH};

/// The present moment.
///
/// The monotonic part counts the time for which the machine was suspended
/// (`CLOCK_BOOTTIME`): a lease must not outlive a virtual machine's pause.
pub fn now() -> ClockReading {
    ClockReading {
        mono_ns: mono_ns(),
        wall_ms: wall_ms(),
    }
}

/// Monotonic nanoseconds, suspension included.
pub fn mono_ns() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Processor time that the calling thread has taken, ns.
pub fn thread_ns() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Milliseconds of the monotonic clock.
pub fn now_ms() -> u64 {
    mono_ns() / 1_000_000
}

/// Milliseconds since the Unix epoch. A clock set before 1970 reads as 0.
pub fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    #[test]
    fn never_runs_backwards() {
        let mut last = super::mono_ns();
        for _ in 0..1000 {
            let now = super::mono_ns();
            assert!(now >= last, "{now} before {last}");
            last = now;
        }
    }
}
