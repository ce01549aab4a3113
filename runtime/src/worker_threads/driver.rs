//! The worker's thread: reads links, drains the mailbox, and runs [rounds](super::round).
//!
//! One round is one group commit. While it waits for the disk, the mailbox fills, and the next round takes all of it.
//! Requests may first wait for their records ([`super::disk_reads`]), and may go on to a secondary worker ([`super::pool`]).
//!
//! The rounds of a throwaway node wait for no disk, and take less time than it takes to wake this thread. So there the Redis frontend
//! runs them itself while this thread sleeps.

use super::disk_reads::PrefetchQueue;
use super::lockstep::DeferredRoundWork;
use super::mailbox::{MailboxReceiver, MailboxStatus};
use super::pool::WorkerPool;
use super::round::RoundContext;
use super::watchdog::WorkerStepCounter;
use crate::clock;
use parking_lot::Mutex;
use rangekv_net::poll::ports::PolledSockets;
use rangekv_store::event::{Event, Outbox};
use rangekv_store::worker::Worker;
use std::sync::Arc;
use std::time::Duration;

/// An idle worker wakes at least this often, whatever its next tick, ns.
const PARK_MAX_NS: u64 = 1_000_000_000;

/// How long a loop looks whether the records of requests are in memory, ns.
const CHECKS_MAX_NS: u64 = 5_000_000;

/// A worker, with all that its rounds need.
pub struct WorkerDriver {
    pub worker: Worker,
    pub inbox: MailboxReceiver,
    pub warming: PrefetchQueue,
    pub rounds: Arc<RoundContext>,
    pub pool: WorkerPool,
    pub pulse: Arc<WorkerStepCounter>,
    pub state: DriverState,
}

/// What one turn leaves to the next.
#[derive(Default)]
pub struct DriverState {
    events: Vec<Event>,
    outbox: Outbox,
    /// Requests that the last round had no time for.
    late: usize,
    /// When the worker's thread wakes at the latest, monotonic ns.
    wakes_ns: u64,
}

/// Runs a worker until its mailbox is closed, and all syncs have ended. It has all its replicas then.
/// What comes on `ports` goes through the mailbox as everything else does. The watchdog reads them while the worker is stuck.
// Without line tables, only this frame tells the reader of a stack where the worker is.
#[inline(never)]
pub fn run(driver: WorkerDriver, ports: &Mutex<PolledSockets>) -> Worker {
    const IS_THERE: &str = "only this thread takes the driver";
    let node = driver.rounds.node.clone();
    let shared = Arc::new(Mutex::new(Some(driver)));
    if node.is_throwaway {
        let shared = shared.clone();
        node.mailbox.let_senders_run(Box::new(move || {
            let driver = shared.try_lock();
            driver.is_some_and(|mut it| it.as_mut().is_some_and(WorkerDriver::turn_for_sleeper))
        }));
    }
    loop {
        let mut links = ports.lock();
        let timeout = shared.lock().as_mut().expect(IS_THERE).fall_asleep();
        // One look at the links for each round. A wait returns at once if they have something.
        let waited = links.wait(Some(timeout));
        waited.expect("waiting on an epoll of our own");
        let mut locked = shared.lock();
        let driver = locked.as_mut().expect(IS_THERE);
        if !timeout.is_zero() {
            driver.inbox.awake();
        }
        driver.pulse.begin();
        links.turns(|_, _| {});
        drop(links);
        (driver.pool).follow_load(&mut driver.worker, clock::mono_ns());
        if driver.turn() == MailboxStatus::Closed {
            return locked.take().expect(IS_THERE).worker;
        }
    }
}

impl WorkerDriver {
    /// Returns for how long the worker's thread may sleep. Unless that is zero, the next event wakes it.
    fn fall_asleep(&mut self) -> Duration {
        let now_ns = clock::mono_ns();
        self.state.wakes_ns = self.worker.next_tick().min(now_ns + PARK_MAX_NS);
        if self.state.wakes_ns <= now_ns || !self.may_sleep() {
            self.state.wakes_ns = now_ns;
        }
        Duration::from_nanos(self.state.wakes_ns - now_ns)
    }

    fn may_sleep(&self) -> bool {
        let has_work = self.worker.has_work() || self.worker.has_called();
        !has_work && self.inbox.fall_asleep(self.rounds.syncers.are_busy())
    }

    /// Takes a turn on another thread. Returns whether the worker's thread may sleep on.
    fn turn_for_sleeper(&mut self) -> bool {
        self.pulse.begin();
        self.turn();
        self.worker.next_tick() >= self.state.wakes_ns && self.may_sleep()
    }

    /// Takes all events, and runs a round if there is anything to do. `Closed` = nothing is left, and nothing will come.
    fn turn(&mut self) -> MailboxStatus {
        let WorkerDriver {
            worker,
            inbox,
            warming,
            rounds,
            pool,
            pulse,
            state,
        } = self;
        let (events, syncers) = (&mut state.events, &rounds.syncers);
        let is_closed = inbox.take(events) == MailboxStatus::Closed;
        let began_ns = clock::mono_ns();
        let is_cold = rounds.node.stores.disk_waits.is_cold(began_ns);
        let may_check = || is_cold && clock::mono_ns() < began_ns + CHECKS_MAX_NS;
        warming.hold(events, std::mem::take(&mut state.late), may_check, began_ns);
        let now = clock::now();
        if is_closed {
            warming.release_all(events);
            worker.use_secondary_workers(0);
        }
        let now = worker.sort(now, events);
        inbox.count_in(worker.passed_on());
        let has_round =
            !events.is_empty() || worker.has_work() || now.mono_ns >= worker.next_tick();
        if is_closed && !has_round && !syncers.are_busy() {
            pulse.rest();
            return MailboxStatus::Closed;
        }
        let mode = pool.begin(worker);
        let mut rest = DeferredRoundWork::default();
        if has_round {
            let left = rounds.handle(worker, events, now);
            state.late = left.len();
            inbox.put_back(left);
            rest = rounds.run(worker, now, &mut state.outbox);
        }
        pool.finish(worker, mode, rest, rounds);
        if has_round {
            syncers.wait_if_overdue(worker, now.mono_ns);
            worker.assign();
        }
        pulse.rest();
        MailboxStatus::Open
    }
}
