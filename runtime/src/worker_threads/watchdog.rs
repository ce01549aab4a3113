//! Notices that the worker is stuck, and stands in for it until it goes on. [`rangekv_store::worker::stall`] has the rules.
//!
//! The worker also reads the links to other stores. While it is stuck, the watchdog reads them. So the frontends go on serving through
//! other stores, Pub/Sub works, and requests of other stores are refused at once.
//!
//! A worker that stays stuck although the disk works has met a bug. The watchdog then ends the process, so that a supervisor restarts
//! it. It does not while the disk hangs: the process could neither end nor start again, and its clients would lose their node.
//!
//! Frontends read records, too. Nobody can stand in for a frontend that hangs in such a read, so that ends the process.
//!
//! The watchdog counts its own checks, not the clock. If the whole machine was paused, one check passes, not a minute.

use super::mailbox::Mailbox;
use super::store_latency::try_disk;
use parking_lot::Mutex;
use rangekv_net::poll::ports::{PollRegistrar, PolledSockets};
use rangekv_store::worker::stall::STUCK_NS;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

/// How often the watchdog looks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A worker that goes on waits so long at most for its links.
const READ_MAX: Duration = Duration::from_millis(20);

/// The disk is tried when the worker has been stuck for so long. If the disk works, the worker has as long again to go on.
const STUCK_MAX: Duration = Duration::from_secs(10);

/// How often the frontends are watched.
const FRONTENDS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Counts the worker's steps. The count is odd while the worker is busy.
#[derive(Default)]
pub struct WorkerStepCounter(AtomicU64);

impl WorkerStepCounter {
    /// The worker starts something that must end soon.
    pub fn begin(&self) {
        self.0.store((self.step() | 1) + 2, Ordering::Relaxed);
    }

    /// The worker waits for work.
    pub fn rest(&self) {
        self.0.store((self.step() | 1) + 1, Ordering::Relaxed);
    }

    fn step(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts looks that found the same busy step.
#[derive(Default)]
struct StallDetector {
    step: u64,
    polls: u32,
}

impl StallDetector {
    /// For how long the worker has been at `step`, at least; zero if it rests.
    fn poll(&mut self, step: u64) -> Duration {
        let is_same = step % 2 == 1 && step == self.step;
        self.polls = if is_same { self.polls + 1 } else { 0 };
        self.step = step;
        POLL_INTERVAL * self.polls
    }
}

/// Notices that the worker is stuck, and stands in for it until it goes on.
#[derive(Clone)]
pub struct Watchdog {
    pub pulse: Arc<WorkerStepCounter>,
    pub mailbox: Arc<Mailbox>,
    /// The worker holds them only while it reads them, or sleeps.
    pub ports: Arc<Mutex<PolledSockets>>,
    pub data_dir: PathBuf,
}

impl Watchdog {
    /// Starts the thread, which runs until the process ends. `frontends` are the threads of the Redis frontend, and `runtime` runs the others.
    pub fn start(self, frontends: Vec<Arc<PollRegistrar>>, runtime: Handle) -> std::io::Result<()> {
        let mut watch = StallDetector::default();
        crate::spawn_thread("watchdog-api", move || {
            watch_frontends(&frontends, &runtime)
        })?;
        crate::spawn_thread("watchdog", move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                if watch.poll(self.pulse.step()) >= Duration::from_nanos(STUCK_NS) {
                    self.stand_in(watch.step);
                }
            }
        })
    }

    /// Returns when the worker has left `step`.
    fn stand_in(&self, step: u64) {
        self.mailbox.set_stuck(true);
        let this = self.clone();
        // That thread logs, and tries the disk. Both may hang.
        if let Err(error) = crate::spawn_thread("watchdog-disk", move || this.judge(step)) {
            rangekv_store::fatal("starting a thread of the watchdog", &error);
        }
        while self.pulse.step() == step {
            if let Some(mut ports) = self.ports.try_lock_for(READ_MAX) {
                let waited = ports.wait(Some(READ_MAX));
                waited.expect("waiting on an epoll of our own");
                ports.turns(|_, _| {});
            }
        }
        self.mailbox.set_stuck(false);
    }

    /// Ends the process if waiting for the worker makes no sense.
    fn judge(&self, step: u64) {
        let stays = || {
            (0..STUCK_MAX.div_duration_f64(POLL_INTERVAL) as u64).all(|_| {
                std::thread::sleep(POLL_INTERVAL);
                self.pulse.step() == step
            })
        };
        tracing::error!(
            "the worker is stuck, waiting for the disk or a core: other stores take over"
        );
        if stays() {
            // A disk that fails does not hang either.
            let tried = try_disk(&self.mailbox, &self.data_dir);
            if stays() {
                let why = format!("the worker is stuck, but not in the disk ({tried:?})");
                rangekv_store::fatal("a round", &why);
            }
        }
        tracing::info!("the worker goes on");
    }
}

/// Ends the process if a frontend does nothing for twice [`STUCK_MAX`].
fn watch_frontends(frontends: &[Arc<PollRegistrar>], runtime: &Handle) {
    loop {
        let before = Vec::from_iter(
            frontends
                .iter()
                .map(|frontend| (frontend, frontend.polls())),
        );
        let task = runtime.spawn(async {});
        let hangs = |_| {
            std::thread::sleep(FRONTENDS_POLL_INTERVAL);
            // A frontend looks at its ports even when idle, unless it has yet to begin or has ended.
            let is_stuck = |(frontend, polls): &(&Arc<PollRegistrar>, u64)| {
                *polls > 0 && frontend.is_polled() && frontend.polls() == *polls
            };
            !task.is_finished() || before.iter().any(is_stuck)
        };
        if (0..2 * STUCK_MAX.as_secs() / FRONTENDS_POLL_INTERVAL.as_secs()).all(hangs) {
            tracing::error!(
                "a thread that serves clients hangs, most likely in a read from the disk; aborting"
            );
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_looks_at_the_same_busy_step_count() {
        let (pulse, mut watch) = (WorkerStepCounter::default(), StallDetector::default());
        let mut poll = |pulse: &WorkerStepCounter| {
            watch.poll(pulse.step()).div_duration_f64(POLL_INTERVAL) as u32
        };
        assert_eq!([poll(&pulse), poll(&pulse)], [0, 0], "not started");
        pulse.begin();
        assert_eq!([poll(&pulse), poll(&pulse), poll(&pulse)], [0, 1, 2]);
        pulse.begin();
        assert_eq!([poll(&pulse), poll(&pulse)], [0, 1], "a new step");
        pulse.rest();
        assert_eq!([poll(&pulse), poll(&pulse)], [0, 0], "rest may last");
        pulse.begin();
        assert_eq!(poll(&pulse), 0);
    }
}
