//! How a store shares out its memory, and what it does when memory runs short: admission control.
//!
//! The usable memory is the machine's, or the limit of the process's control group. Everything that holds data for a
//! while has a bound that follows it ([`MemoryBudgets`]): caches, memtables, the Raft log's copy in memory, writes in flight,
//! waiting requests, and replies that a client has not read. By default the sum is at most five eighths of the usable
//! memory, and a quarter more with search indexes.
//!
//! Most bounds are per client or per range, and there may be many of both. So [`MemoryMonitor`] looks at the process as a
//! whole. When memory is short, the store refuses clients' requests, before the kernel would end the process.
//!
//! Work that has begun can still grow. So it asks first. A connection with large buffers asks before each step
//! ([`MemoryMonitor::has_memory_for`]). Work that runs beside other work holds a [`Reservation`], so that no two count on the same
//! free bytes: a slow evaluation, a large reply on a link, a transaction across ranges, a [request](rangekv_node::request_memory) over HTTP.

use super::fair_share;
use super::options::CACHE_BYTES_MIN;
use crate::{clock, procfs};
use rangekv_model::memory::{EvaluationMemory, MemoryCheck};
use rangekv_model_redis::reply;
use rangekv_net::frame::FRAME_BYTES;
use rangekv_proto::reservation::{MemoryPool, Reservation, copies};
use rangekv_proto::{ReplySink, RequestError};
use rangekv_store::metrics::{Metrics, Refusal};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// The load generator and the servers' frontends allocate many small buffers on several threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The caches are not larger, unless `--cache` asks for it.
const CACHE_BYTES_USUAL_MAX: u64 = 1 << 30;

/// Memtables of the state engine, the one that is written included.
const MEMTABLES_MAX: u64 = 3;

/// The bounds, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudgets {
    /// Records and blocks that were read before.
    pub cache: u64,
    /// One memtable; there are up to [`MEMTABLES_MAX`].
    pub memtable: u64,
    /// The raft log of all ranges, as far as it is kept for replicas that lag.
    pub log: u64,
    /// Writes in flight in one range.
    pub pending_writes: u64,
    /// Requests that wait for the worker.
    pub requests: u64,
    /// Replies that wait for one client.
    pub replies: u64,
    /// The variables of one script.
    pub script: u64,
    /// The shards of search indexes. They take nothing unless there are indexes, and yield when memory is short.
    pub search: u64,
}

impl MemoryBudgets {
    /// The bounds for a process that may use `usable` bytes; `None` = not known, taken for a small machine.
    ///
    /// The caches get an eighth, because other programs run on the machine, too. `cache` overrides that, but leaves
    /// memory for everything else: full caches alone must not make memory short, since they never shrink.
    pub fn of(usable: Option<u64>, cache: Option<u64>) -> Self {
        let all = usable.unwrap_or(0);
        let share = |part: u64, least: u64, most: u64| (all / part).clamp(least * MIB, most * MIB);
        let usual = (all / 8).clamp(CACHE_BYTES_MIN, CACHE_BYTES_USUAL_MAX);
        let budget = MemoryBudgets {
            cache: cache.unwrap_or(usual),
            memtable: share(32, 8, 64),
            log: share(16, 16, 256),
            pending_writes: share(32, 8, 64),
            requests: share(32, 8, 64),
            replies: share(8, 32, 512),
            script: share(16, 16, 256),
            search: (all / 4).max(64 * MIB),
        };
        let room = usable.map_or(u64::MAX, |usable| {
            let enough = usable / 100 * ENOUGH_PERCENT;
            enough.saturating_sub(budget.beside_cache())
        });
        MemoryBudgets {
            cache: budget.cache.min(room.max(CACHE_BYTES_MIN)),
            ..budget
        }
    }

    /// The bounds for this process.
    pub fn of_this_process(cache: Option<u64>) -> Self {
        MemoryBudgets::of(procfs::usable_memory(), cache)
    }

    /// The most that everything but the caches holds, as far as one client and one range go.
    fn beside_cache(&self) -> u64 {
        MEMTABLES_MAX * self.memtable
            + self.log
            + self.pending_writes
            + self.requests
            + self.replies
    }
}

/// Logs a warning if `--cache` `asked` for more than the caches `get`.
pub fn warn_of_small_cache(asked: Option<u64>, get: u64) {
    let Some(asked) = asked.filter(|asked| *asked > get) else {
        return;
    };
    let usable = procfs::usable_memory().unwrap_or(0);
    tracing::warn!(
        "--cache asks for {} MiB, but this process may use {} MiB in all: the caches get {} MiB",
        asked / MIB,
        usable / MIB,
        get / MIB
    );
}

/// How often the memory is measured at least.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Requests make the process grow by no more than this, bytes per ns. They have it measured before it could be short.
const GROWTH_MAX: u64 = 4;
/// The oldest measurement that counts for work that is growing, ns.
const FRESH_NS: u64 = 1_000_000;
/// Requests are refused when the process uses more than this part of the usable memory,
const SHORT_PERCENT: u64 = 85;
/// and accepted again when it uses less than this part,
const ENOUGH_PERCENT: u64 = 75;
/// or has been below the first for so long, ns. What is left by then belongs to no request, and may stay.
const SETTLED_NS: u64 = 2_000_000_000;
/// Beyond this part, connections that make the process grow are closed.
const SAFE_PERCENT: u64 = 88;
/// Replies to writes are taken up to this part. Unlike a read, a pop can't be asked again.
const WRITE_REPLIES_PERCENT: u64 = 94;
/// Reservations end at this part. So one greedy command leaves memory for the buffers of other connections.
const RESERVATIONS_PERCENT: u64 = 80;

/// Compares the memory that the process uses with the memory that it may use.
///
/// Only memory of this process counts. Mapped files don't, since the kernel can take their pages back.
#[derive(Default)]
pub struct MemoryMonitor {
    usable_bytes: u64,
    used_bytes: AtomicU64,
    /// When [`used_now`](Self::used_now) last measured, monotonic ns.
    measured_ns: AtomicU64,
    /// When [`is_short_at`](Self::is_short_at) measures again, monotonic ns.
    due_ns: AtomicU64,
    /// The sum of all [`Reservation`]s.
    reserved_bytes: AtomicU64,
    short: AtomicBool,
    /// When the process was last seen above [`SHORT_PERCENT`], monotonic ns.
    above_ns: AtomicU64,
}

impl MemoryMonitor {
    /// Watches this process. If the system does not say how much memory it may use, memory is never short.
    pub fn new() -> Arc<Self> {
        Arc::new(MemoryMonitor {
            usable_bytes: procfs::usable_memory().unwrap_or(u64::MAX),
            ..MemoryMonitor::default()
        })
    }

    /// The bytes that the process uses, and those that it may use; `None` = the system does not say.
    pub fn used_and_usable(&self) -> [Option<u64>; 2] {
        let both = [self.used_bytes.load(Ordering::Relaxed), self.usable_bytes];
        both.map(|it| (1..u64::MAX).contains(&it).then_some(it))
    }

    /// Whether the store refuses clients' requests.
    pub fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    /// As [`is_short`](Self::is_short), for a thread that is about to take a request. `now_ns` is monotonic.
    #[inline]
    pub fn is_short_at(&self, now_ns: u64) -> bool {
        if now_ns >= self.due_ns.load(Ordering::Relaxed) {
            self.poll(now_ns, SHORT_PERCENT);
        }
        self.is_short()
    }

    /// Whether the process can take `bytes` more without running short of memory.
    pub fn has_memory_for(&self, bytes: u64) -> bool {
        self.stays_below(SHORT_PERCENT, bytes)
    }

    /// See [`rangekv_model::memory::is_safe`]. Measures only if the process could have grown that far. A worker may ask for
    /// thousands of requests in one round, so a thread that has given memory back in vain does not try again within [`FRESH_NS`].
    pub fn is_safe(&self, bytes: u64) -> bool {
        thread_local!(static RETRY_NS: Cell<u64> = const { Cell::new(0) });
        let fits = |used: u64| used.saturating_add(bytes) <= self.part(SAFE_PERCENT);
        let age_ns = clock::mono_ns().saturating_sub(self.measured_ns.load(Ordering::Relaxed));
        let at_most = self.used_bytes.load(Ordering::Relaxed) + GROWTH_MAX * age_ns;
        if fits(at_most) || fits(self.used_now()) {
            return true;
        }
        if clock::mono_ns() >= RETRY_NS.get() {
            give_back();
            if fits(self.measure()) {
                return true;
            }
            RETRY_NS.set(clock::mono_ns() + FRESH_NS);
        }
        false
    }

    /// Decides whether a reply of `bytes` from another store is taken; `None` = it must be skipped.
    pub fn reserve_for_reply(
        self: &Arc<Self>,
        bytes: usize,
        is_write: impl FnOnce() -> bool,
    ) -> Option<Reservation> {
        if bytes > FRAME_BYTES {
            // The frontend needs memory for a second copy, in case the client's buffer grows.
            return Reservation::of(self.clone(), copies::MESSAGE * bytes);
        }
        // One such reply does no harm, but thousands may be under way. Only the last line of defence refuses them.
        let fits = self.is_safe(bytes as u64)
            || is_write() && self.used_now() + bytes as u64 <= self.part(WRITE_REPLIES_PERCENT);
        fits.then(|| Reservation::new(self.clone()))
    }

    /// Returns this thread's freed memory to the system beyond [`ENOUGH_PERCENT`], at most once in a [`POLL_INTERVAL`]. Each thread that
    /// makes large values for others must call this now and then, see [`give_back`].
    #[inline]
    pub fn give_back_if_scarce(&self) {
        thread_local!(static DUE_NS: Cell<u64> = const { Cell::new(0) });
        let is_scarce = self.used_bytes.load(Ordering::Relaxed) > self.part(ENOUGH_PERCENT);
        if is_scarce && clock::mono_ns() >= DUE_NS.get() {
            give_back();
            DUE_NS.set(clock::mono_ns() + POLL_INTERVAL.as_nanos() as u64);
        }
    }

    /// Decides whether an evaluation that begins now may go on. It may while the copies of its result would fit.
    pub fn guard(self: &Arc<Self>) -> MemoryCheck {
        let (watch, before) = (self.clone(), OnceLock::new());
        let reservation = Reservation::new(self.clone());
        Arc::new(move |usage| {
            // Most evaluations never ask, so nothing is measured until the first question.
            let used = watch.used_now();
            let growth = used.saturating_sub(*before.get_or_init(|| used));
            reservation.raise_to(copies::RESULT * result_bytes(usage, growth) as usize)
        })
    }

    fn part(&self, percent: u64) -> u64 {
        self.usable_bytes / 100 * percent
    }

    /// Whether what is used, all reservations and `more` bytes are at most this part of the usable memory.
    fn stays_below(&self, percent: u64, more: u64) -> bool {
        let fits = |used: u64| {
            let reserved = self.reserved_bytes.load(Ordering::Relaxed);
            !self.is_short() && (used + reserved).saturating_add(more) <= self.part(percent)
        };
        fits(self.used_now()) || {
            give_back();
            fits(self.measure())
        }
    }

    /// The bytes in use, as measured within [`FRESH_NS`].
    fn used_now(&self) -> u64 {
        let now_ns = clock::mono_ns();
        let measured_ns = self.measured_ns.load(Ordering::Relaxed);
        if measured_ns == 0 || now_ns >= measured_ns + FRESH_NS {
            self.measured_ns.store(now_ns, Ordering::Relaxed);
            return self.measure();
        }
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn measure(&self) -> u64 {
        if let Some(memory) = procfs::memory() {
            self.used_bytes.store(memory.own_bytes, Ordering::Relaxed);
        }
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Why the store refuses requests; `None` if it does not.
    pub fn failure(&self) -> Option<String> {
        let (used, usable) = (self.used_bytes.load(Ordering::Relaxed), self.usable_bytes);
        let (used, usable) = (used / MIB, usable / MIB);
        self.is_short()
            .then(|| format!("memory is short: {used} of {usable} MiB are in use"))
    }

    /// Answers a request that is [refused](rangekv_store::event::is_refusable), and counts it.
    pub fn refuse(&self, metrics: &Metrics, sink: &dyn ReplySink, token: u64) {
        metrics.refused.of(Refusal::Memory).increment();
        let why = self.failure().unwrap_or("memory was short".into());
        sink.complete(token, Err(RequestError::busy(why, 100)));
    }

    /// Measures until dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.poll(clock::mono_ns(), ENOUGH_PERCENT);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Measures, and decides whether memory is short. Above `percent` the allocator first gives back what is free.
    #[cold]
    fn poll(&self, now_ns: u64, percent: u64) {
        // The task comes first, unless it gets no processor.
        let latest_ns = 2 * POLL_INTERVAL.as_nanos() as u64;
        self.due_ns.store(now_ns + FRESH_NS, Ordering::Relaxed);
        let mut used_bytes = self.measure();
        if used_bytes > self.part(percent) {
            give_back();
            used_bytes = self.measure();
        }
        self.note(used_bytes, now_ns);
        let free_bytes = self.part(SHORT_PERCENT).saturating_sub(used_bytes);
        let wait_ns = if self.is_short() {
            latest_ns
        } else {
            (free_bytes / GROWTH_MAX).clamp(FRESH_NS, latest_ns)
        };
        self.due_ns.store(now_ns + wait_ns, Ordering::Relaxed);
    }

    fn note(&self, used_bytes: u64, now_ns: u64) {
        self.used_bytes.store(used_bytes, Ordering::Relaxed);
        let is_above = used_bytes > self.part(SHORT_PERCENT);
        if is_above {
            self.above_ns.store(now_ns, Ordering::Relaxed);
        }
        let is_settled = now_ns >= self.above_ns.load(Ordering::Relaxed) + SETTLED_NS;
        let is_enough = is_settled || used_bytes <= self.part(ENOUGH_PERCENT);
        let short = is_above || self.is_short() && !is_enough;
        if short == self.short.swap(short, Ordering::Relaxed) {
            return;
        }
        match self.failure() {
            Some(why) => tracing::error!("requests are refused: {why}"),
            None => tracing::info!(used_bytes, "there is memory for requests again"),
        }
    }
}

impl MemoryPool for MemoryMonitor {
    fn take(&self, bytes: usize) -> bool {
        fair_share::reserve(bytes, || {
            // Added first: of two threads that ask at once, at least one sees the other's bytes.
            self.reserved_bytes
                .fetch_add(bytes as u64, Ordering::Relaxed);
            let fits = self.stays_below(RESERVATIONS_PERCENT, 0);
            if !fits {
                self.reserved_bytes
                    .fetch_sub(bytes as u64, Ordering::Relaxed);
            }
            fits
        })
    }

    fn give_back(&self, bytes: usize) {
        fair_share::release(bytes);
        self.reserved_bytes
            .fetch_sub(bytes as u64, Ordering::Relaxed);
    }
}

/// Returns freed memory to the system. The allocator does that only while threads allocate, so a store that refuses
/// all work would stay short of memory. Blocks that one thread has allocated and another has freed come back only
/// when the first one calls this.
#[allow(unsafe_code)]
pub(super) fn give_back() {
    unsafe extern "C" {
        fn mi_collect(force: bool);
    }
    // SAFETY: mimalloc is linked in as the process's allocator, and any thread may call this at any time.
    unsafe { mi_collect(true) }
}

/// Turns transparent huge pages off for this process and its children (prctl(2), `PR_SET_THP_DISABLE`).
///
/// The allocator asks for them. The kernel then fills up every 2 MiB of the heap in which one page is in use, and so
/// undoes [`give_back`]: even an idle process grows, by up to 100 MiB a minute with the kernel's defaults.
#[allow(unsafe_code)]
pub fn disable_huge_pages() {
    let (yes, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
    // SAFETY: this operation takes no pointers.
    if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, yes, unused, unused, unused) } != 0 {
        let error = std::io::Error::last_os_error();
        tracing::warn!(%error, "can't disable transparent huge pages, so freed memory may stay resident");
    }
}

/// Estimates the result of an evaluation during which the process has grown by `growth` bytes.
///
/// A scan may only count or search, and what was made may be freed, so both count as far as the process has grown.
/// Records that are fetched by key may be shared with the cache until the reply is made, so they count in full, up to the
/// longest reply.
fn result_bytes(usage: EvaluationMemory, growth: u64) -> u64 {
    let kept = growth.min(usage.scanned_bytes + usage.fetched_bytes + usage.made_bytes);
    let shared = usage.fetched_bytes.min(reply::BYTES_MAX as u64);
    kept.max(shared).max(usage.next_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_blocks_between_used_ones_go_back_to_the_system() {
        rangekv_testing::in_own_process(|| {
            let resident_bytes = || procfs::memory().unwrap().resident_bytes;
            let mut blocks = vec![vec![1u8; 100_000]; 2_000];
            let full = resident_bytes();
            // One block stays in every 2 MB.
            let mut numbers = 0..;
            blocks.retain(|_| numbers.next().unwrap() % 20 == 0);
            give_back();
            let left = resident_bytes();
            assert!(left < full / 2, "{left} of {full} bytes are resident");
            std::hint::black_box(blocks);
        });
    }

    #[test]
    fn a_result_is_estimated_by_what_the_evaluation_keeps() {
        // Scanned, fetched, made, about to be made, growth of the process, estimate; MiB.
        for (scanned, fetched, made, next, growth, expected) in [
            (900, 0, 0, 0, 2, 2),
            (50, 0, 0, 0, 48, 48),
            (5, 0, 0, 0, 300, 5),
            (0, 50, 0, 0, 0, 50),
            (0, 9_000, 0, 0, 0, 200),
            (0, 0, 900, 1, 2, 2),
            (0, 0, 90, 1, 80, 80),
            (0, 0, 400, 400, 0, 400),
        ] {
            let memory = EvaluationMemory {
                scanned_bytes: scanned * MIB,
                fetched_bytes: fetched * MIB,
                made_bytes: made * MIB,
                next_bytes: next * MIB,
            };
            assert_eq!(result_bytes(memory, growth * MIB), expected * MIB);
        }
    }

    #[test]
    fn requests_are_refused_until_there_is_clearly_enough_memory_again() {
        let watch = MemoryMonitor {
            usable_bytes: 400 * MIB,
            ..MemoryMonitor::default()
        };
        for (used, short) in [(339, false), (341, true), (310, true), (299, false)] {
            watch.note(used * MIB, 0);
            assert_eq!(watch.is_short(), short, "{used} MiB");
            assert_eq!(watch.failure().is_some(), short);
        }
        watch.note(341 * MIB, 0);
        watch.note(330 * MIB, SETTLED_NS);
        assert!(
            !watch.is_short(),
            "memory that stays refuses nothing for ever"
        );
        watch.note(350 * MIB, 9 * SETTLED_NS);
        let failure = watch.failure().unwrap();
        assert!(failure.contains("350 of 400 MiB"), "{failure}");
        let unlimited = MemoryMonitor::new();
        unlimited.note(1 << 20, 0);
        assert!(!unlimited.is_short());
    }

    #[test]
    fn threads_never_reserve_the_same_bytes() {
        // Far more than the tests use. Two reservations of a third fit, and three don't.
        const THIRD: u64 = 1 << 40;
        let watch = Arc::new(MemoryMonitor {
            usable_bytes: 3 * THIRD,
            ..MemoryMonitor::default()
        });
        let (held, granted) = (AtomicU64::new(0), AtomicU64::new(0));
        let ask = || {
            for reservation in
                (0..200).filter_map(|_| Reservation::of(watch.clone(), THIRD as usize))
            {
                assert!(held.fetch_add(1, Ordering::SeqCst) < 2);
                granted.fetch_add(1, Ordering::Relaxed);
                std::thread::yield_now();
                held.fetch_sub(1, Ordering::SeqCst);
                drop(reservation);
            }
        };
        std::thread::scope(|threads| (0..6).for_each(|_| drop(threads.spawn(ask))));
        assert!(granted.into_inner() > 0);
        let (reservation, third) = (Reservation::new(watch.clone()), THIRD as usize);
        assert!(
            reservation.raise_to(third)
                && reservation.raise_to(2 * third)
                && !reservation.add(third)
        );
        assert!(!watch.has_memory_for(THIRD));
        drop(reservation);
        assert!(watch.has_memory_for(2 * THIRD));
    }

    #[test]
    fn a_large_machine_has_the_largest_bounds_and_a_small_one_keeps_memory_free() {
        let large = MemoryBudgets::of(Some(64 << 30), None);
        assert_eq!(large.cache, 1 << 30);
        assert_eq!((large.memtable, large.log), (64 * MIB, 256 * MIB));
        for mib in [400, 512, 1000, 2000, 4000] {
            let budget = MemoryBudgets::of(Some(mib * MIB), None);
            let all = budget.cache + budget.beside_cache();
            assert!(all <= mib * MIB * 5 / 8, "{mib} MiB: {all}");
        }
        assert_eq!(MemoryBudgets::of(None, None).cache, CACHE_BYTES_MIN);
    }

    #[test]
    fn caches_of_any_size_leave_memory_for_requests() {
        let cache = |mib: u64, asked: u64| {
            MemoryBudgets::of(Some(mib * MIB), Some(asked * MIB)).cache / MIB
        };
        assert_eq!(cache(64 << 10, 40 << 10), 40 << 10);
        assert_eq!(cache(4096, 1024), 1024);
        for mib in [512, 1024, 4096, 64 << 10] {
            let budget = MemoryBudgets::of(Some(mib * MIB), Some(1 << 40));
            let full = MemoryMonitor {
                usable_bytes: mib * MIB,
                ..MemoryMonitor::default()
            };
            full.short.store(true, Ordering::Relaxed);
            full.note(budget.cache + budget.beside_cache(), 0);
            assert!(!full.is_short(), "{mib} MiB: {budget:?}");
        }
        // Where nothing is known of the machine, the flag is believed.
        assert_eq!(MemoryBudgets::of(None, Some(8 << 30)).cache, 8 << 30);
    }
}
