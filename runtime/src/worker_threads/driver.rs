//! The worker's thread: reads links, drains the mailbox, and runs [rounds](super::round).
//!
//! One round is one group commit. While it waits for the disk, the mailbox fills, and the next round takes all of it.
//! Requests may first wait for their records ([`super::disk_reads`]), and may go on to a secondary worker ([`super::pool`]).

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
use std::time::Duration;

/// An idle worker wakes at least this often, whatever its next tick.
const PARK_MAX: Duration = Duration::from_secs(1);

/// How long a loop looks whether the records of requests are in memory, ns.
const CHECKS_MAX_NS: u64 = 5_000_000;

/// Runs a worker until its mailbox is closed, and all syncs have ended. It has all its replicas then.
/// What comes on `ports` goes through the mailbox as everything else does. The watchdog reads them while the worker is stuck.
// Without line tables, only this frame tells the reader of a stack where the worker is.
#[inline(never)]
pub fn run(
    worker: &mut Worker,
    inbox: MailboxReceiver,
    ports: &Mutex<PolledSockets>,
    mut warming: PrefetchQueue,
    rounds: &RoundContext,
    mut pool: WorkerPool,
    pulse: &WorkerStepCounter,
) {
    let syncers = &rounds.syncers;
    let mut events: Vec<Event> = Vec::new();
    let mut outbox = Outbox::default();
    let mut late = 0;
    loop {
        let has_work = worker.has_work() || worker.has_called();
        pulse.rest();
        let mut links = ports.lock();
        // One look at the links for each round. A wait returns at once if they have something.
        let until_tick = Duration::from_nanos(worker.next_tick().saturating_sub(clock::mono_ns()));
        if !until_tick.is_zero() && !has_work && inbox.fall_asleep(syncers.are_busy()) {
            wait(&mut links, until_tick.min(PARK_MAX));
            inbox.awake();
        } else {
            wait(&mut links, Duration::ZERO);
        }
        pulse.begin();
        links.turns(|_, _| {});
        drop(links);
        let is_closed = inbox.take(&mut events) == MailboxStatus::Closed;
        let began_ns = clock::mono_ns();
        let is_cold = rounds.node.stores.disk_waits.is_cold(began_ns);
        let may_check = || is_cold && clock::mono_ns() < began_ns + CHECKS_MAX_NS;
        warming.hold(&mut events, std::mem::take(&mut late), may_check, began_ns);
        let now = clock::now();
        if is_closed {
            warming.release_all(&mut events);
            worker.use_secondary_workers(0);
        } else {
            pool.follow_load(worker, now.mono_ns);
        }
        let now = worker.sort(now, &mut events);
        inbox.count_in(worker.passed_on());
        let has_round =
            !events.is_empty() || worker.has_work() || now.mono_ns >= worker.next_tick();
        if is_closed && !has_round && !syncers.are_busy() {
            return pulse.rest();
        }
        let mode = pool.begin(worker);
        let mut rest = DeferredRoundWork::default();
        if has_round {
            let left = rounds.handle(worker, &mut events, now);
            late = left.len();
            inbox.put_back(left);
            rest = rounds.run(worker, now, &mut outbox);
        }
        pool.finish(worker, mode, rest, rounds);
        if has_round {
            syncers.wait_if_overdue(worker, now.mono_ns);
            worker.assign();
        }
    }
}

fn wait(ports: &mut PolledSockets, timeout: Duration) {
    let waited = ports.wait(Some(timeout));
    waited.expect("waiting on an epoll of our own");
}
