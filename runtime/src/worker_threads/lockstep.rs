//! Keeps the rounds of a store's workers in lockstep: group commit across threads.
//!
//! Frames, syncs and wake-ups cost the same for one request as for hundreds. If each worker went at its own pace, four
//! workers would pay for them four times. So all workers that have work begin their rounds together, as one *lockstep round*. The
//! last one to finish sends one frame to each store, wakes the frontends, and has the log synced, for all of them.
//!
//! Invariants:
//! - One lockstep round is under way at a time, and only the first worker begins one.
//! - The messages of a lockstep round are sent before the first worker goes on. So those of a range keep their order when it
//!   changes hands.

use parking_lot::{Condvar, Mutex};
use rangekv_proto::{ReplySink, StoreId};
use rangekv_store::log::SyncJob;
use rangekv_store::wire::RaftEnvelope;
use std::sync::Arc;

/// The sends and the sync that rounds leave for their common end.
#[derive(Default)]
pub struct DeferredRoundWork {
    pub envelopes: Vec<(StoreId, RaftEnvelope)>,
    /// The receivers of replies.
    pub to_nudge: Vec<Arc<dyn ReplySink>>,
    /// The newest job. It stands for the others.
    pub sync: Option<SyncJob>,
}

/// Keeps the rounds of a store's workers in lockstep, so that they share frames and syncs.
#[derive(Default)]
pub struct Lockstep {
    state: Mutex<LockstepState>,
    ended: Condvar,
}

#[derive(Default)]
struct LockstepState {
    /// Workers that have not finished. The last one counts until it has done the rest.
    workers: usize,
    rest: DeferredRoundWork,
}

impl Lockstep {
    /// Begins a lockstep round of so many workers. Each of them must [`finish`](Self::finish).
    pub fn begin(&self, workers: usize) {
        let before = std::mem::replace(&mut self.state.lock().workers, workers);
        assert_eq!(before, 0, "a lockstep round within another");
    }

    /// A worker's round is over. If it was the last one, calls `conclude` with what all rounds have left.
    pub fn finish(&self, mut rest: DeferredRoundWork, conclude: impl FnOnce(DeferredRoundWork)) {
        let mut state = self.state.lock();
        state.rest.envelopes.append(&mut rest.envelopes);
        state.rest.to_nudge.append(&mut rest.to_nudge);
        let jobs = state.rest.sync.take().into_iter().chain(rest.sync);
        state.rest.sync = jobs.max_by_key(|job| job.sequence);
        if state.workers > 1 {
            state.workers -= 1;
            return;
        }
        let rest = std::mem::take(&mut state.rest);
        drop(state);
        conclude(rest);
        self.state.lock().workers = 0;
        self.ended.notify_one();
    }

    /// Waits until the lockstep round is over.
    pub fn wait(&self) {
        let mut state = self.state.lock();
        self.ended.wait_while(&mut state, |state| state.workers > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn each_lockstep_round_is_concluded_once_with_its_newest_job_before_the_next_begins() {
        let (lockstep, concluded) = (Lockstep::default(), Mutex::new(Vec::new()));
        let round = |sequence| {
            let work = Box::new(|| Ok(()));
            let sync = Some(SyncJob { sequence, work });
            lockstep.finish(
                DeferredRoundWork {
                    sync,
                    ..DeferredRoundWork::default()
                },
                |rest| {
                    std::thread::yield_now();
                    concluded.lock().extend(rest.sync.map(|job| job.sequence));
                },
            );
        };
        std::thread::scope(|scope| {
            let secondaries = [(); 3].map(|()| {
                let (call, calls) = channel();
                scope.spawn(move || calls.into_iter().for_each(round));
                call
            });
            for number in 0..2_000 {
                let (first, called) = (4 * number as u64, &secondaries[..number % 4]);
                lockstep.begin(called.len() + 1);
                for (sequence, secondary) in (first + 1..).zip(called) {
                    secondary.send(sequence).unwrap();
                }
                round(first);
                lockstep.wait();
                let newest = first + called.len() as u64;
                assert_eq!(std::mem::take(&mut *concluded.lock()), [newest]);
            }
        });
    }
}
