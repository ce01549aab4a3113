//! Shares processors and memory fairly between the users who have slow work on this node, and ends work that nobody waits for.
//!
//! Scheduling is cooperative: slow work calls [`checkpoint`] as it counts its steps. `docs/design/threads.md` has the whole picture.
//!
//! Invariant: work is paused or preempted only for another user's sake. So a lone user has the whole node.

use crate::clock;
use parking_lot::Mutex;
use rangekv_proto::UserNameHash;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Work runs for so long between two checks of its share, ns.
const SLICE_NS: u64 = 2_000_000;
/// The most that a slice counts, since its thread may have waited for a lock or the disk. Also the longest sleep, ns.
const SLICE_MAX_NS: u64 = 10_000_000;
/// So long work waits for the memory of work that it has preempted, ns.
const PREEMPTION_NS: u64 = 2_000_000_000;

/// The user who owns some slow work.
#[derive(Clone)]
pub struct WorkOwner {
    pub user: UserNameHash,
    /// Whether anybody still waits for the result. Once false, it stays so.
    pub is_waiting: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl WorkOwner {
    /// The owner of work that is never cancelled.
    pub fn uncancellable(user: UserNameHash) -> WorkOwner {
        let is_waiting = Arc::new(|| true);
        WorkOwner { user, is_waiting }
    }
}

/// Shares processors and memory fairly between the users who have slow work on this node.
pub struct FairShareScheduler {
    processors: usize,
    /// Only users with running work. Each thread locks it once in a slice.
    users: Mutex<BTreeMap<UserNameHash, UserAccount>>,
}

#[derive(Default)]
struct UserAccount {
    running: Vec<Arc<ScheduledWork>>,
    /// When the user's share will have paid for its slices so far, monotonic ns: a leaky bucket.
    paid_ns: u64,
}

struct ScheduledWork {
    shares: Arc<FairShareScheduler>,
    owner: WorkOwner,
    reserved_bytes: AtomicUsize,
    is_preempted: AtomicBool,
}

/// Counts as running work of its user until it is dropped.
pub struct WorkRegistration(Arc<ScheduledWork>);

thread_local! {
    static CURRENT: RefCell<Option<Arc<ScheduledWork>>> = const { RefCell::new(None) };
    static SLICE_BEGAN_NS: Cell<u64> = const { Cell::new(0) };
}

impl FairShareScheduler {
    /// For a process that may use so many processors.
    pub fn new(processors: usize) -> Arc<FairShareScheduler> {
        let users = Mutex::default();
        Arc::new(FairShareScheduler { processors, users })
    }

    /// Counts work that is about to run.
    pub fn register(self: &Arc<Self>, owner: WorkOwner) -> WorkRegistration {
        let work = Arc::new(ScheduledWork {
            shares: self.clone(),
            owner,
            reserved_bytes: AtomicUsize::new(0),
            is_preempted: AtomicBool::new(false),
        });
        let mut users = self.users.lock();
        let account = users.entry(work.owner.user).or_default();
        account.running.push(work.clone());
        WorkRegistration(work)
    }

    /// The number of threads of each user who has any.
    pub fn threads(&self) -> BTreeMap<UserNameHash, usize> {
        let users = self.users.lock();
        BTreeMap::from_iter(users.iter().map(|(user, it)| (*user, it.running.len())))
    }

    /// Charges a user for a slice. Returns when its thread may go on; `None` if the user has no more threads than processors.
    ///
    /// Slices are measured by the wall clock. That bounds the user's runnable threads, however busy the machine is otherwise.
    fn charge(&self, user: UserNameHash, slice_ns: u64, now_ns: u64) -> Option<u64> {
        let mut users = self.users.lock();
        let all: usize = users.values().map(|it| it.running.len()).sum();
        let equal = self.processors.checked_div(users.len())?.max(1);
        let account = users.get_mut(&user)?;
        let own = account.running.len();
        let share = equal.max(self.processors.saturating_sub(all - own));
        if own == all || own <= share {
            account.paid_ns = 0;
            return None;
        }
        let began_ns = account.paid_ns.max(now_ns.saturating_sub(slice_ns));
        account.paid_ns = began_ns + slice_ns / share as u64;
        Some(account.paid_ns)
    }

    /// Preempts the largest work of the user with the most memory, if that is more than `user` would have with `bytes` more.
    fn preempt_for(&self, user: UserNameHash, bytes: usize) -> Option<()> {
        let of_work = |work: &Arc<ScheduledWork>| work.reserved_bytes.load(Relaxed);
        let of_user = |account: &UserAccount| account.running.iter().map(of_work).sum::<usize>();
        let users = self.users.lock();
        let wanted = of_user(users.get(&user)?).saturating_add(bytes);
        let others = users.iter().filter(|it| *it.0 != user).map(|it| it.1);
        let larger = others.filter(|it| of_user(it) > wanted);
        let running = &larger.max_by_key(|it| of_user(it))?.running;
        let largest = running.iter().max_by_key(|it| of_work(it))?;
        largest.is_preempted.store(true, Relaxed);
        Some(())
    }
}

impl WorkRegistration {
    /// Does the work on this thread.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        struct CurrentWorkGuard(Option<Arc<ScheduledWork>>);
        impl Drop for CurrentWorkGuard {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }
        let _outer = CurrentWorkGuard(CURRENT.replace(Some(self.0.clone())));
        SLICE_BEGAN_NS.set(clock::mono_ns());
        work()
    }
}

impl Drop for WorkRegistration {
    fn drop(&mut self) {
        let (mut users, user) = (self.0.shares.users.lock(), self.0.owner.user);
        let running = &mut users.entry(user).or_default().running;
        running.retain(|work| !Arc::ptr_eq(work, &self.0));
        if running.is_empty() {
            users.remove(&user);
        }
    }
}

impl ScheduledWork {
    fn goes_on(&self) -> bool {
        !self.is_preempted.load(Relaxed) && (self.owner.is_waiting)()
    }

    fn end_slice(&self, slice_ns: u64) {
        let charge = |ns| self.shares.charge(self.owner.user, ns, clock::mono_ns());
        let until_ns = charge(slice_ns.min(SLICE_MAX_NS)).unwrap_or(0);
        while let Some(left_ns) = until_ns.checked_sub(clock::mono_ns()) {
            std::thread::sleep(Duration::from_nanos(left_ns.min(SLICE_MAX_NS)));
            if !self.goes_on() || charge(0).is_none() {
                break;
            }
        }
        SLICE_BEGAN_NS.set(clock::mono_ns());
    }
}

/// Sleeps while this thread's user is beyond its share of the processors. Returns whether the thread's work may go on.
pub fn checkpoint() -> bool {
    // A destructor must not unwind a second time.
    if std::thread::panicking() {
        return true;
    }
    CURRENT.with_borrow(|work| {
        work.as_ref().is_none_or(|work| {
            let slice_ns = clock::mono_ns() - SLICE_BEGAN_NS.get();
            if slice_ns >= SLICE_NS {
                work.end_slice(slice_ns);
            }
            work.goes_on()
        })
    })
}

/// Reserves `bytes` by `take`, for this thread's work if it has any. Users with more memory yield until the bytes fit.
pub fn reserve(bytes: usize, take: impl Fn() -> bool) -> bool {
    let Some(work) = CURRENT.with_borrow(Option::clone) else {
        return take();
    };
    let until_ns = clock::mono_ns() + PREEMPTION_NS;
    while !take() {
        let may_wait = work.goes_on() && clock::mono_ns() < until_ns;
        if !may_wait || work.shares.preempt_for(work.owner.user, bytes).is_none() {
            return false;
        }
        std::thread::sleep(Duration::from_nanos(SLICE_MAX_NS));
    }
    work.reserved_bytes.fetch_add(bytes, Relaxed);
    true
}

/// Takes `bytes` off this thread's work, if it has any. They may have been reserved before the work began.
pub fn release(bytes: usize) {
    if let Ok(Some(work)) = CURRENT.try_with(|it| it.borrow().clone()) {
        let left = work.reserved_bytes.load(Relaxed).saturating_sub(bytes);
        work.reserved_bytes.store(left, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(shares: &Arc<FairShareScheduler>, name: &str) -> WorkRegistration {
        shares.register(WorkOwner::uncancellable(UserNameHash::of(name.as_bytes())))
    }

    #[test]
    fn a_user_gets_an_equal_share_of_the_processors_and_what_others_leave() {
        // Threads of the user and of another one, and when 8 processors have paid for a slice from 0 to 280.
        for (own, others, paid) in [
            (60, 0, None),
            (60, 1, Some(40)),
            (60, 60, Some(70)),
            (4, 60, None),
        ] {
            let shares = FairShareScheduler::new(8);
            let names = [vec!["a"; own], vec!["b"; others]].concat();
            let running = Vec::from_iter(names.iter().map(|name| register(&shares, name)));
            assert_eq!(shares.charge(UserNameHash::of(b"a"), 280, 280), paid);
            drop(running);
            assert!(shares.threads().is_empty());
        }
    }

    #[test]
    fn released_memory_is_no_reason_to_yield() {
        let shares = FairShareScheduler::new(1);
        register(&shares, "a").run(|| {
            assert!(reserve(100, || true));
            release(90);
            assert!(!register(&shares, "b").run(|| reserve(50, || false)));
            assert!(checkpoint());
        });
    }

    #[test]
    fn only_another_user_with_more_memory_yields() {
        let shares = FairShareScheduler::new(1);
        let (large, small) = (register(&shares, "a"), register(&shares, "a"));
        large.0.reserved_bytes.store(70, Relaxed);
        small.0.reserved_bytes.store(30, Relaxed);
        let gets =
            |name, bytes| register(&shares, name).run(|| reserve(bytes, || !large.0.goes_on()));
        assert!(!gets("a", 1) && !gets("b", 100));
        assert!(gets("b", 50));
        assert!(small.run(checkpoint) && !large.run(checkpoint));
    }
}
