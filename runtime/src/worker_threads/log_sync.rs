//! Threads that sync the raft log, so that the worker need not wait for a slow disk.
//!
//! If a sync takes microseconds, the worker does it itself, because handing it over would cost more, unless
//! several workers share the log at their own pace. Then one such sync follows the other. If a sync
//! takes milliseconds, several syncs may be under way at a time. A write that has just missed one does not
//! wait for that sync to end: the next sync begins at once. If all threads are busy, the newest job waits. It
//! includes the jobs before it, and stands for them.
//!
//! Invariants: a job is reported when its own sync has succeeded, or one that began after the job was
//! submitted. After a failed sync the process ends (failed-sync-is-fatal).

use super::mailbox::Mailbox;
use super::moving_average::MovingAverage;
use crate::clock;
use parking_lot::{Condvar, Mutex};
use rangekv_store::log::SyncJob;
use rangekv_store::worker::Worker;
use std::io;
use std::sync::Arc;

/// Syncs at the same time.
const THREADS: usize = 4;
/// Syncs that take longer than this on average are worth another thread. Waking it, and being woken
/// by it, costs a tenth; but without the pause that a sync is, rounds carry less each.
const WORTH_NS: u64 = 1_000_000;

/// Threads that sync the Raft log for the worker. Dropping it ends the threads when they have nothing to do.
pub struct LogSyncThreads(Arc<LogSyncState>);

struct LogSyncState {
    queue: Mutex<SyncQueue>,
    submitted: Condvar,
    ended: Condvar,
    mean_ns: MovingAverage<16>,
    mailbox: Arc<Mailbox>,
}

#[derive(Default)]
struct SyncQueue {
    /// The newest job that no thread has taken.
    waiting: Option<SyncJob>,
    /// When each of the running jobs began, monotonic ns, oldest first.
    running: Vec<u64>,
    closed: bool,
}

impl LogSyncThreads {
    /// Starts the threads, which report to `mailbox`.
    pub fn start(mailbox: Arc<Mailbox>) -> io::Result<Self> {
        let syncers = LogSyncThreads(Arc::new(LogSyncState {
            queue: Mutex::default(),
            submitted: Condvar::new(),
            ended: Condvar::new(),
            mean_ns: MovingAverage::default(),
            mailbox,
        }));
        for _ in 0..THREADS {
            let shared = syncers.0.clone();
            crate::spawn_thread("log-sync", move || shared.run())?;
        }
        Ok(syncers)
    }

    /// Waits for the oldest sync if that is overdue (silent-without-disk).
    pub fn wait_if_overdue(&self, worker: &Worker, now_ns: u64) {
        let mut queue = self.0.queue.lock();
        let oldest = queue.running.first().copied();
        if oldest.is_some_and(|began_ns| worker.is_sync_overdue(now_ns.saturating_sub(began_ns))) {
            let is_running = |queue: &mut SyncQueue| queue.running.first() == oldest.as_ref();
            self.0.ended.wait_while(&mut queue, is_running);
        }
    }

    /// Whether the next sync should be theirs: this disk is slow, or they are at work, and what they
    /// do would be done twice.
    pub fn are_worth_it(&self) -> bool {
        self.0.mean_ns.get() > WORTH_NS || self.are_busy()
    }

    /// Whether a report is to come.
    pub fn are_busy(&self) -> bool {
        let queue = self.0.queue.lock();
        !queue.running.is_empty() || queue.waiting.is_some()
    }

    /// Hands a job over.
    pub fn submit(&self, job: SyncJob) {
        let mut queue = self.0.queue.lock();
        // Several workers may submit, each in its own order.
        queue.waiting.take_if(|other| other.sequence < job.sequence);
        queue.waiting.get_or_insert(job);
        if self.0.may_begin(&queue) {
            drop(queue);
            self.0.submitted.notify_one();
        }
    }

    /// Does a job on the caller's thread, and reports it.
    pub fn run_here(&self, job: SyncJob) {
        self.0.sync(job);
    }

    /// Somebody has synced, and it took so long.
    pub fn observe(&self, took_ns: u64) {
        self.0.observe(took_ns);
    }
}

impl Drop for LogSyncThreads {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.submitted.notify_all();
    }
}

impl LogSyncState {
    /// Whether another sync may begin. Quick ones take turns, and so each carries more.
    fn may_begin(&self, queue: &SyncQueue) -> bool {
        queue.running.is_empty() || self.mean_ns.get() > WORTH_NS
    }

    fn observe(&self, took_ns: u64) {
        self.mean_ns.add(took_ns);
        self.mailbox.synced_in(took_ns);
    }

    fn sync(&self, SyncJob { sequence, work }: SyncJob) {
        let began_ns = clock::mono_ns();
        if let Err(error) = work() {
            rangekv_store::fatal("syncing the raft log", &error);
        }
        let took_ns = clock::mono_ns() - began_ns;
        self.observe(took_ns);
        self.mailbox.synced(sequence, took_ns);
    }

    fn run(&self) {
        let mut queue = self.queue.lock();
        loop {
            let may_begin = self.may_begin(&queue);
            let Some(job) = queue.waiting.take_if(|_| may_begin) else {
                if queue.closed {
                    return;
                }
                self.submitted.wait(&mut queue);
                continue;
            };
            let began_ns = clock::mono_ns();
            queue.running.push(began_ns);
            drop(queue);
            self.sync(job);
            queue = self.queue.lock();
            let own = queue.running.iter().position(|it| *it == began_ns);
            queue.running.remove(own.expect("it has run"));
            self.ended.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker_threads::mailbox::{MailboxLimits, mailbox};
    use rangekv_net::poll::{Events, Poll};
    use rangekv_store::event::Event;
    use std::sync::mpsc::{Receiver, channel};

    fn job(sequence: u64, until: Receiver<()>) -> SyncJob {
        let work = Box::new(move || {
            // The test lets it end, or has ended itself.
            let _ = until.recv();
            Ok(())
        });
        SyncJob { sequence, work }
    }

    #[test]
    fn jobs_run_side_by_side_and_the_newest_stands_for_those_that_found_no_thread() {
        let (poll, waker) = Poll::new().unwrap();
        let (mailbox, inbox) = mailbox(MailboxLimits::default(), Arc::default(), waker);
        let syncers = LogSyncThreads::start(mailbox).unwrap();
        assert!(!syncers.are_worth_it() && !syncers.are_busy());
        syncers.observe(1_000 * WORTH_NS);
        let mut ends = Vec::new();
        for sequence in 1..=THREADS as u64 + 3 {
            let (end, until) = channel();
            syncers.submit(job(sequence, until));
            ends.push(end);
            // Each of the first finds a thread.
            while sequence <= THREADS as u64 && syncers.0.queue.lock().waiting.is_some() {
                std::thread::yield_now();
            }
        }
        assert!(syncers.are_worth_it(), "they are at work");
        // The second ends first; those that were replaced never run.
        drop(ends.swap_remove(1));
        drop(ends);
        let (mut events, mut heard, mut sockets) = (Vec::new(), Vec::new(), Events::new());
        while heard.len() <= THREADS {
            if inbox.fall_asleep(true) {
                poll.wait(&mut sockets, None).unwrap();
                inbox.awake();
            }
            inbox.take(&mut events);
            heard.extend(events.drain(..).map(|event| match event {
                Event::Synced { sequence, .. } => sequence,
                _ => unreachable!("nobody sent anything else"),
            }));
        }
        heard.sort_unstable();
        assert_eq!(heard, [1, 2, 3, 4, 7]);
    }

    #[test]
    fn slow_syncs_are_worth_a_thread_and_fast_ones_are_not() {
        let (_, waker) = Poll::new().unwrap();
        let (mailbox, _inbox) = mailbox(MailboxLimits::default(), Arc::default(), waker);
        let syncers = LogSyncThreads::start(mailbox).unwrap();
        let after = |took_ns| {
            (0..64).for_each(|_| syncers.observe(took_ns));
            syncers.are_worth_it()
        };
        assert!(!after(70_000));
        assert!(after(2_000_000));
        assert!(!after(70_000));
    }
}
