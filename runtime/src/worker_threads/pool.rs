//! The threads of the [secondary workers](rangekv_store::worker::SecondaryWorker), and how many of them get work.
//!
//! A round costs much, whatever is in it, and each worker has rounds of its own. So a store uses as few workers as its
//! load needs. It adds one when the busiest needs most of a core. It gives one up when the others could do all the work
//! in less than half of their time. A secondary worker without work sleeps.
//!
//! While rounds are short, workers go in [lockstep](super::lockstep). That saves processor time, but all wait for the
//! slowest. If this limits the store, its rounds grow. From [`SLOW_ROUND_NS`] on, each worker goes at its own pace.

use super::lockstep::{DeferredRoundWork, Lockstep};
use super::moving_average::MovingAverage;
use super::round::RoundContext;
use crate::clock;
use crossbeam::channel::{Receiver, Sender, bounded};
use rangekv_store::event::Outbox;
use rangekv_store::worker::{AssignedRound, SecondaryWorker, Worker};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Builder, Scope};

/// The load is measured over this time, ns.
const MEASURE_NS: u64 = 1_000_000_000;
/// A worker that takes this part of a core needs help, percent.
const BUSY_PERCENT: u64 = 70;
/// Fewer workers are enough if each would take less than this part of a core, percent.
const IDLE_PERCENT: u64 = 45;
/// A round that takes so much processor time has little to gain from sharing its frames and its sync, ns.
const SLOW_ROUND_NS: u64 = 500_000;

/// How a worker runs its next rounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WorkerMode {
    /// One round, as a part of the lockstep round.
    InStep,
    /// As many rounds as it has work for.
    Free,
}

/// What the threads of a pool share.
#[derive(Default)]
struct WorkerPoolState {
    lockstep: Lockstep,
    /// The mean processor time of a secondary worker's round, ns.
    round_ns: MovingAverage<8>,
}

/// The additional worker threads of a store, and the number of them in use. The threads end when this is dropped.
pub struct WorkerPool {
    workers: RangeInclusive<usize>,
    /// Workers that get work, the first one included.
    count: usize,
    /// For each secondary worker: what wakes it, and the processor time of its rounds since the last measurement, ns.
    secondaries: Vec<(Sender<WorkerMode>, Arc<AtomicU64>)>,
    /// When the load was last measured, monotonic ns, and the first worker's processor time then.
    measured_ns: (u64, u64),
    busiest_percent: Arc<AtomicU64>,
    shared: Arc<WorkerPoolState>,
}

impl WorkerPool {
    /// Starts the secondary workers for at most `workers.end()` workers. To be called on the thread of `worker`. The pool publishes
    /// in `busiest_percent` what part of a core the busiest one takes.
    pub fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        worker: &mut Worker,
        workers: RangeInclusive<usize>,
        rounds: &'scope RoundContext,
        busiest_percent: Arc<AtomicU64>,
    ) -> io::Result<Self> {
        let (mut secondaries, shared) = (Vec::new(), Arc::<WorkerPoolState>::default());
        for number in 2..=*workers.end() {
            let secondary =
                worker.add_secondary_worker(|it| it.measure_with(Box::new(clock::mono_ns)));
            let ((wake, calls), used_ns) = (bounded(1), Arc::<AtomicU64>::default());
            secondaries.push((wake, used_ns.clone()));
            let thread = Builder::new().name(format!("worker-{number}"));
            let shared = shared.clone();
            thread.spawn_scoped(scope, move || {
                run_secondary(&secondary, &calls, rounds, &shared, &used_ns)
            })?;
        }
        let count = *workers.start();
        worker.use_secondary_workers(count - 1);
        Ok(WorkerPool {
            workers,
            count,
            secondaries,
            measured_ns: (clock::mono_ns(), clock::thread_ns()),
            busiest_percent,
            shared,
        })
    }

    /// Wakes the secondary workers that have got work. The first worker must [`finish`](Self::finish) then, with or without a round.
    pub fn begin(&self, worker: &mut Worker) -> WorkerMode {
        let called = worker.take_called();
        let calls = called.iter().map(|number| &self.secondaries[*number].0);
        if !worker.shares_log() || self.shared.round_ns.get() >= SLOW_ROUND_NS {
            // If the channel is full, the secondary worker has been called already.
            calls.for_each(|call| _ = call.try_send(WorkerMode::Free));
            return WorkerMode::Free;
        }
        self.shared.lockstep.begin(called.len() + 1);
        for call in calls {
            let sent = call.send(WorkerMode::InStep);
            sent.expect("a secondary worker lives as long as its pool");
        }
        WorkerMode::InStep
    }

    /// Concludes what the first worker's round has left. In a lockstep round, waits until all have finished.
    pub fn finish(
        &self,
        worker: &mut Worker,
        mode: WorkerMode,
        rest: DeferredRoundWork,
        rounds: &RoundContext,
    ) {
        if mode == WorkerMode::Free {
            return rounds.conclude(rest);
        }
        let lockstep = &self.shared.lockstep;
        lockstep.finish(rest, |rest| rounds.conclude_lockstep_round(rest));
        lockstep.wait();
        worker.call_unfinished();
    }

    /// Measures the load if that is due, and adds a worker or gives one up.
    pub fn follow_load(&mut self, worker: &mut Worker, now_ns: u64) {
        let (began_ns, own_before_ns) = self.measured_ns;
        if now_ns < began_ns + MEASURE_NS {
            return;
        }
        self.measured_ns = (now_ns, clock::thread_ns());
        let of_secondaries = self
            .secondaries
            .iter()
            .map(|(_, ns)| ns.swap(0, Ordering::Relaxed));
        let used_ns = of_secondaries.chain([self.measured_ns.1 - own_before_ns]);
        let percents: Vec<u64> = used_ns.map(|ns| ns * 100 / (now_ns - began_ns)).collect();
        let busiest = percents.iter().copied().max().unwrap_or(0);
        self.busiest_percent.store(busiest, Ordering::Relaxed);
        let count = needed(self.count, &percents).clamp(*self.workers.start(), *self.workers.end());
        if count != self.count {
            tracing::info!(
                workers = count,
                busiest_percent = busiest,
                "the load has changed"
            );
            self.count = count;
            worker.use_secondary_workers(count - 1);
        }
    }
}

/// How many workers should follow `count` of them that have taken these parts of a core.
fn needed(count: usize, percents: &[u64]) -> usize {
    let (sum, count_now) = (percents.iter().sum::<u64>(), count as u64);
    // Otherwise one range has most of the load, and another worker would get none of it.
    let is_shared = sum >= IDLE_PERCENT * count_now;
    if is_shared && percents.iter().any(|percent| *percent >= BUSY_PERCENT) {
        count + 1
    } else if sum < IDLE_PERCENT * (count_now - 1) {
        count - 1
    } else {
        count
    }
}

fn run_secondary(
    secondary: &SecondaryWorker,
    calls: &Receiver<WorkerMode>,
    rounds: &RoundContext,
    shared: &WorkerPoolState,
    used_ns: &AtomicU64,
) {
    // A secondary worker has no watchdog: the first worker waits for one that hangs.
    let mut outbox = Outbox::default();
    let mut run = |turn: &mut AssignedRound<'_>| {
        let late = rounds.handle(&mut turn.worker, &mut turn.events, turn.now);
        secondary.put_back(turn, late);
        rounds.run(&mut turn.worker, turn.now, &mut outbox)
    };
    let mut before_ns = clock::thread_ns();
    let mut count_round = || {
        let now_ns = clock::thread_ns();
        let took_ns = now_ns - std::mem::replace(&mut before_ns, now_ns);
        used_ns.fetch_add(took_ns, Ordering::Relaxed);
        shared.round_ns.add(took_ns);
    };
    for mode in calls {
        if mode == WorkerMode::InStep {
            let rest = secondary.turn(clock::now).map(|mut turn| run(&mut turn));
            let conclude = |rest| rounds.conclude_lockstep_round(rest);
            shared.lockstep.finish(rest.unwrap_or_default(), conclude);
            count_round();
            continue;
        }
        // Messages leave within the turn, so before the replica can change hands.
        while let Some(mut turn) = secondary.turn(clock::now) {
            rounds.conclude(run(&mut turn));
            count_round();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::needed;

    #[test]
    fn workers_come_with_the_load_and_go_with_it() {
        for (count, percents, expected) in [
            (1, &[0, 0, 50][..], 1),
            (1, &[0, 0, 90], 2),
            (2, &[55, 0, 50], 2),
            (2, &[85, 0, 80], 3),
            (2, &[30, 0, 20], 2),
            (2, &[20, 0, 20], 1),
            // One hot range.
            (3, &[100, 1, 30], 3),
            (4, &[100, 1, 1, 30], 3),
        ] {
            assert_eq!(
                needed(count, percents),
                expected,
                "{count} with {percents:?}"
            );
        }
    }
}
