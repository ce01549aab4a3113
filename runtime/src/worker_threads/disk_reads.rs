//! Keeps reads from disk off the worker and the frontends' threads, while such reads take much of their time.
//!
//! Most reads that miss the caches find their block in the kernel's memory, and are quicker than a change of threads. So
//! threads read by themselves, and note how long they wait for the disk ([`DiskWaitTime`]). Beyond a twentieth of the time,
//! the store counts as *cold*. A request whose records are not in memory then waits while another thread reads them.
//!
//! That thread [prefetches](LocalReader::prefetch) by a dry run of the command, so it also reads the elements of large collections. It stops after
//! some milliseconds, as the worker does: a longer evaluation leaves the worker anyway.
//!
//! Invariant: requests for one range reach the worker in the order in which they came.

use super::mailbox::Mailbox;
use crate::clock;
use crossbeam::channel::unbounded;
use rangekv_net::frame::request_bytes;
use rangekv_proto::{RangeId, Request};
use rangekv_store::event::Event;
use rangekv_store::metrics::Metrics;
use rangekv_store::prefetch::PrefetchRequest;
use rangekv_store::reader::LocalReader;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Reads at the same time.
const THREADS: usize = 8;
/// Shorter work has not waited for the disk, ns.
const WAIT_MIN_NS: u64 = 100_000;
/// Threads may wait for the disk for one part in so many of the time,
const PART: u64 = 20;
/// and for so long at once, ns.
const WAITS_FREE_NS: u64 = 2_000_000;
/// A store is cold for at most so long after its last wait, ns.
const COLD_MAX_NS: u64 = 2_000_000_000;
/// A request that has waited for so long goes on, ns. The watchdog notices a worker whose disk hangs.
const HELD_MAX_NS: u64 = 1_000_000_000;
/// If requests of more bytes wait, all go on. The mailbox then refuses what is too much.
const HELD_BYTES_MAX: usize = 4 << 20;

/// The time that threads have lately waited for the disk.
#[derive(Default)]
pub struct DiskWaitTime {
    /// When those waits will be no more than their part of the time, monotonic ns.
    even_ns: AtomicU64,
}

impl DiskWaitTime {
    /// The calling thread has done work that may have read records. Times are monotonic ns.
    #[inline]
    pub fn note(&self, began_ns: u64, ended_ns: u64) {
        let took_ns = ended_ns.saturating_sub(began_ns);
        if took_ns >= WAIT_MIN_NS && has_read_disk() {
            self.add(took_ns, ended_ns);
        }
    }

    fn add(&self, took_ns: u64, now_ns: u64) {
        // Two at a time may lose one: it is an estimate.
        let even_ns = self.even_ns.load(Ordering::Relaxed).max(now_ns) + PART * took_ns;
        let even_ns = even_ns.min(now_ns + COLD_MAX_NS);
        self.even_ns.store(even_ns, Ordering::Relaxed);
    }

    /// Whether reads have lately waited so long for the disk that they should leave the calling thread.
    #[inline]
    pub fn is_cold(&self, now_ns: u64) -> bool {
        self.even_ns.load(Ordering::Relaxed) > now_ns + PART * WAITS_FREE_NS
    }
}

/// Whether a disk has read something for this thread since its last call (getrusage(2)).
#[allow(unsafe_code)]
fn has_read_disk() -> bool {
    thread_local!(static BLOCKS: Cell<libc::c_long> = const { Cell::new(0) });
    // SAFETY: the structure consists of integers, and lives throughout the call. It stays zero if the call fails.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage
    };
    BLOCKS.replace(usage.ru_inblock) != usage.ru_inblock
}

/// A command whose records are to be read. Only its request keeps it, so the threads' queue holds no commands.
struct PrefetchJob {
    request: PrefetchRequest,
    is_done: AtomicBool,
}

impl PrefetchJob {
    /// `None` if the request is no command of one range.
    fn of(request: &Request) -> Option<PrefetchJob> {
        let (evaluator, _, command) = request.body.command()?;
        let request = PrefetchRequest {
            range: request.range,
            version: request.version,
            leader: None,
            evaluator,
            command: command.clone(),
        };
        let is_done = AtomicBool::new(false);
        Some(PrefetchJob { request, is_done })
    }
}

type PrefetchHandle = Arc<PrefetchJob>;

/// Has the records of a request read; `None` = they are in memory.
type PrefetchFn = Box<dyn Fn(&Request) -> Option<PrefetchHandle> + Send>;

struct PrefetchWaiter {
    event: Event,
    bytes: usize,
    since_ns: u64,
    warm: Option<PrefetchHandle>,
}

/// The requests that wait for the disk, or behind one that does. The threads end when this is dropped.
pub struct PrefetchQueue {
    fetch: PrefetchFn,
    held: BTreeMap<RangeId, VecDeque<PrefetchWaiter>>,
    held_bytes: usize,
}

impl PrefetchQueue {
    /// Starts the threads. They wake the consumer of `mailbox` after each request.
    pub fn start(
        reader: &LocalReader,
        waits: &Arc<DiskWaitTime>,
        mailbox: &Arc<Mailbox>,
        metrics: Arc<Metrics>,
    ) -> io::Result<Self> {
        let (sender, jobs) = unbounded::<Weak<PrefetchJob>>();
        for _ in 0..THREADS {
            let (jobs, reader) = (jobs.clone(), reader.clone());
            let (waits, mailbox) = (waits.clone(), mailbox.clone());
            let run = move || {
                // The request of a job may have gone on without it.
                for job in jobs.iter().filter_map(|job| job.upgrade()) {
                    let began = clock::now();
                    reader.prefetch(&job.request, began);
                    waits.note(began.mono_ns, clock::mono_ns());
                    job.is_done.store(true, Ordering::Release);
                    mailbox.nudge();
                }
            };
            crate::spawn_thread("disk-read", run)?;
        }
        let reader = reader.clone();
        Ok(PrefetchQueue::by(Box::new(move |request| {
            let is_cold = |job: &PrefetchJob| reader.may_need_disk(&job.request, clock::now());
            let job = Arc::new(PrefetchJob::of(request).filter(is_cold)?);
            metrics.warmed.increment();
            sender.send(Arc::downgrade(&job)).is_ok().then_some(job)
        })))
    }

    fn by(fetch: PrefetchFn) -> Self {
        PrefetchQueue {
            fetch,
            held: BTreeMap::new(),
            held_bytes: 0,
        }
    }

    /// Takes the requests out of `events` that must wait, and adds those that may go on. The first `passed` requests have
    /// been here before. `may_check` says whether to look for the records of the next one.
    pub fn hold(
        &mut self,
        events: &mut Vec<Event>,
        mut passed: usize,
        may_check: impl Fn() -> bool,
        now_ns: u64,
    ) {
        if self.held.is_empty() && !may_check() {
            return;
        }
        for event in std::mem::take(events) {
            let Event::Request { request, .. } = &event else {
                events.push(event);
                continue;
            };
            if passed > 0 {
                passed -= 1;
                events.push(event);
                continue;
            }
            let warm = may_check().then(|| (self.fetch)(request)).flatten();
            if warm.is_none() && !self.held.contains_key(&request.range) {
                events.push(event);
                continue;
            }
            let (range, bytes) = (request.range, request_bytes(request));
            self.held_bytes += bytes;
            self.held
                .entry(range)
                .or_default()
                .push_back(PrefetchWaiter {
                    event,
                    bytes,
                    since_ns: now_ns,
                    warm,
                });
        }
        if self.held_bytes > HELD_BYTES_MAX {
            return self.release_all(events);
        }
        self.release(events, |held| {
            let is_warm = |job: &PrefetchHandle| job.is_done.load(Ordering::Acquire);
            held.warm.as_ref().is_none_or(is_warm) || now_ns >= held.since_ns + HELD_MAX_NS
        });
    }

    /// Adds all requests to `events`.
    pub fn release_all(&mut self, events: &mut Vec<Event>) {
        self.release(events, |_| true);
    }

    fn release(&mut self, events: &mut Vec<Event>, may_go: impl Fn(&PrefetchWaiter) -> bool) {
        self.held.retain(|_, queue| {
            let count = queue.iter().take_while(|held| may_go(held)).count();
            for held in queue.drain(..count) {
                self.held_bytes -= held.bytes;
                events.push(held.event);
            }
            !queue.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::round::tests::{number, request};
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_store_is_cold_while_waits_take_more_than_their_part() {
        let (waits, mut now_ns) = (DiskWaitTime::default(), 1_000 * MS);
        let mut after = |count, took_ns, every_ns| {
            for _ in 0..count {
                now_ns += every_ns;
                waits.add(took_ns, now_ns);
            }
            waits.is_cold(now_ns)
        };
        assert!(!after(1_000, MS, 25 * MS));
        assert!(after(100, MS, 10 * MS));
        assert!(after(1, 60_000 * MS, MS));
        assert!(!after(1, 0, COLD_MAX_NS));
    }

    #[test]
    fn only_the_range_of_a_cold_request_waits_and_keeps_its_order() {
        let cold = PrefetchRequest {
            range: RangeId(7),
            version: 2,
            leader: None,
            evaluator: rangekv_proto::EvaluatorId::REDIS,
            command: bytes::Bytes::new(),
        };
        let is_done = AtomicBool::new(false);
        let warm = Arc::new(PrefetchJob {
            request: cold,
            is_done,
        });
        let of_cold = warm.clone();
        // Version 2 stands for cold records.
        let fetch = move |request: &Request| (request.version == 2).then(|| of_cold.clone());
        let mut warming = PrefetchQueue::by(Box::new(fetch));
        // Each request has its number, its range and its version.
        let mut pass = |requests: &[(u64, u64, u64)], passed, is_cold, now_ns| {
            let event = |&(number, range, version)| request(number, range, version);
            let mut events = requests.iter().map(event).collect();
            warming.hold(&mut events, passed, || is_cold, now_ns);
            events.iter().map(number).collect::<Vec<_>>()
        };
        assert_eq!(pass(&[(1, 7, 2)], 0, false, 0), [1]);
        assert_eq!(
            pass(&[(2, 7, 1), (3, 7, 2), (4, 7, 1), (5, 8, 1)], 0, true, 0),
            [2, 5]
        );
        // The worker had no time for request 2.
        assert_eq!(pass(&[(2, 7, 1), (6, 7, 1)], 1, false, 0), [2]);
        assert_eq!(pass(&[], 0, true, HELD_MAX_NS), [3, 4, 6]);
        assert!(pass(&[(7, 7, 2), (8, 7, 1)], 0, true, 0).is_empty());
        warm.is_done.store(true, Ordering::Release);
        assert_eq!(pass(&[], 0, false, 0), [7, 8]);
    }
}
