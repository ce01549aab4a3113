//! The budget of file descriptors for accepted connections.
//!
//! Invariant connections-have-a-budget: every accepted connection holds a [`ConnectionPermit`] until its socket is closed, and all permits together
//! leave the descriptors that storage and outgoing connections need. There are two kinds of [`ConnectionQuota`]:
//!
//! - The ports of clients share a pool. A connection beyond it is refused. Each port has a few connections whatever the others hold.
//!   Links of other stores count in this pool too, and may exceed it.
//! - The ports of stores and administrators each have a quota of their own, and refuse nobody. If one is full, its idlest connection
//!   is closed. So no number of idle connections keeps a store or an administrator out.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::task::Context;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// No connection is evicted before it is this old, so that it can say what it wants.
const STAY_MIN: Duration = Duration::from_millis(250);
/// A connection that still sends after [`STAY_MIN`] counts as busy for so long. Stores and `rangekv ctl` send a probe each second.
const BUSY_TIME: Duration = Duration::from_secs(2);
/// So many evicted connections of a port may still be open.
const CLOSING_MAX: usize = 4;

/// A count of descriptors, and its limit.
#[derive(Default)]
struct FdPool {
    limit: usize,
    used: AtomicUsize,
    /// A connection was turned away, and the pool has been nearly full since.
    is_exhausted: AtomicBool,
}

/// The connections that one port may have.
pub struct ConnectionQuota {
    pool: Arc<FdPool>,
    /// Of this port alone.
    open: AtomicUsize,
    overflow: OverflowPolicy,
}

enum OverflowPolicy {
    /// Holds the margin of [`ConnectionQuota::shared`].
    Refuse(usize),
    Evict(Mutex<EvictionQueue>),
}

#[derive(Default)]
struct EvictionQueue {
    by_arrival: BTreeMap<u64, EvictableConnection>,
    arrivals: u64,
}

struct EvictableConnection {
    since: Instant,
    /// From `since` until the connection last received something.
    active_ms: Arc<AtomicU64>,
    /// Dropping it ends the connection.
    _stay: oneshot::Sender<()>,
}

/// One descriptor of a quota, until this is dropped.
pub struct ConnectionPermit {
    quota: Arc<ConnectionQuota>,
    /// The connection is to be refused.
    pub(crate) is_over_budget: bool,
    eviction: Option<EvictionHandle>,
}

struct EvictionHandle {
    number: u64,
    since: Instant,
    active_ms: Arc<AtomicU64>,
    /// `None` = it is evicted.
    stay: Option<oneshot::Receiver<()>>,
}

impl ConnectionQuota {
    /// The pool of [`shared`](Self::shared) quotas may be exceeded by so many margins.
    pub const MARGINS: usize = 5;

    /// The quotas of links, and of three ports of clients, which share `limit` descriptors. Each port may have `margin` connections in
    /// any case. About as many more may be open while they are refused. Links may use all [`MARGINS`](Self::MARGINS).
    pub fn shared(limit: usize, margin: usize) -> [Arc<Self>; 4] {
        let pool = FdPool::new(limit);
        [(); 4].map(|()| Self::new(pool.clone(), OverflowPolicy::Refuse(margin)))
    }

    /// The quota of a port that closes its idlest connection if it has more than `limit`.
    pub fn evicting(limit: usize) -> Arc<Self> {
        let overflow = OverflowPolicy::Evict(Mutex::default());
        Self::new(FdPool::new(limit), overflow)
    }

    fn new(pool: Arc<FdPool>, overflow: OverflowPolicy) -> Arc<Self> {
        let open = AtomicUsize::new(0);
        Arc::new(ConnectionQuota {
            pool,
            open,
            overflow,
        })
    }

    /// The limit, if connections are turned away because it is reached.
    pub fn exhausted(&self) -> Option<usize> {
        let is_exhausted = self.pool.is_exhausted.load(Relaxed);
        is_exhausted.then_some(self.pool.limit)
    }

    /// A permit for one descriptor of a link; `None` = there is none left.
    pub fn admit_link(self: &Arc<Self>) -> Option<ConnectionPermit> {
        self.take(Self::MARGINS)
    }

    /// A permit for a connection that has just been accepted; `None` = it must be closed at once.
    pub(crate) fn admit(self: &Arc<Self>) -> Option<ConnectionPermit> {
        // The two other ports may hold their margins.
        self.take(3)
    }

    fn take(self: &Arc<Self>, margins: usize) -> Option<ConnectionPermit> {
        let open = self.open.fetch_add(1, Relaxed) + 1;
        let used = self.pool.used.fetch_add(1, Relaxed) + 1;
        let mut permit = ConnectionPermit {
            quota: self.clone(),
            is_over_budget: false,
            eviction: None,
        };
        match &self.overflow {
            OverflowPolicy::Evict(set) => permit.eviction = Some(set.lock().insert()),
            OverflowPolicy::Refuse(margin) if open > *margin && used > self.pool.limit => {
                self.pool.is_exhausted.store(true, Relaxed);
                permit.is_over_budget = true;
                if used > self.pool.limit + margins * margin {
                    return None;
                }
            }
            OverflowPolicy::Refuse(_) => {}
        }
        Some(permit)
    }

    /// Ends a connection if the port has too many. Returns whether the port may accept another one now.
    pub(crate) fn evict_if_full(&self, now: Instant) -> bool {
        let OverflowPolicy::Evict(set) = &self.overflow else {
            return true;
        };
        let (all, limit) = (&mut set.lock().by_arrival, self.pool.limit);
        if all.len() > limit {
            self.pool.is_exhausted.store(true, Relaxed);
            let old = || all.iter().take_while(|(_, it)| it.since + STAY_MIN <= now);
            // In a flood, the first connections that are old enough are those that were there before it.
            let has_choice = old().count() > limit / 4;
            match old().min_by_key(|(_, it)| it.idle_since()) {
                Some((&number, _)) if has_choice => all.remove(&number),
                _ => return false,
            };
        }
        self.open.load(Relaxed) <= limit.saturating_add(CLOSING_MAX)
    }
}

impl FdPool {
    fn new(limit: usize) -> Arc<Self> {
        Arc::new(FdPool {
            limit,
            ..FdPool::default()
        })
    }
}

impl EvictionQueue {
    fn insert(&mut self) -> EvictionHandle {
        let (since, active_ms) = (Instant::now(), Arc::<AtomicU64>::default());
        let (sender, stay) = oneshot::channel();
        let connection = EvictableConnection {
            since,
            active_ms: active_ms.clone(),
            _stay: sender,
        };
        self.arrivals += 1;
        self.by_arrival.insert(self.arrivals, connection);
        EvictionHandle {
            number: self.arrivals,
            since,
            active_ms,
            stay: Some(stay),
        }
    }
}

impl EvictableConnection {
    fn idle_since(&self) -> Instant {
        match Duration::from_millis(self.active_ms.load(Relaxed)) {
            active if active > STAY_MIN => self.since + active + BUSY_TIME,
            active => self.since + active,
        }
    }
}

impl ConnectionPermit {
    /// Whether the connection can be evicted.
    pub(crate) fn is_evictable(&self) -> bool {
        self.eviction.is_some()
    }

    /// Whether the connection must end. If not, the task is woken when it must.
    pub(crate) fn is_evicted(&mut self, context: &mut Context<'_>) -> bool {
        self.eviction.as_mut().is_some_and(|handle| {
            handle
                .stay
                .take_if(|stay| Pin::new(stay).poll(context).is_ready());
            handle.stay.is_none()
        })
    }

    /// The connection has received something.
    pub(crate) fn note_activity(&self) {
        if let Some(handle) = &self.eviction {
            let active_ms = handle.since.elapsed().as_millis() as u64;
            handle.active_ms.store(active_ms, Relaxed);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let (quota, pool) = (&self.quota, &self.quota.pool);
        if let (OverflowPolicy::Evict(set), Some(handle)) = (&quota.overflow, &self.eviction) {
            set.lock().by_arrival.remove(&handle.number);
        }
        quota.open.fetch_sub(1, Relaxed);
        if pool.used.fetch_sub(1, Relaxed) <= pool.limit - pool.limit / 16 {
            pool.is_exhausted.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    /// Admits connections as a frontend does, until one is over the budget.
    fn fill(quota: &Arc<ConnectionQuota>) -> Vec<ConnectionPermit> {
        Vec::from_iter(std::iter::from_fn(|| {
            quota.admit().filter(|it| !it.is_over_budget)
        }))
    }

    #[test]
    fn one_port_of_clients_keeps_neither_the_others_nor_links_out() {
        let [links, first, second, third] = ConnectionQuota::shared(100, 4);
        let held = [&first, &second, &third].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [100, 4, 4]);
        let refused = Vec::from_iter(std::iter::from_fn(|| first.admit()));
        let linked = Vec::from_iter(std::iter::from_fn(|| links.admit_link()));
        assert_eq!((refused.len(), linked.len()), (4, 8));
        assert_eq!(second.exhausted(), Some(100));
        drop((held, refused, linked));
        assert_eq!((second.exhausted(), fill(&third).len()), (None, 100));
    }

    #[test]
    fn a_full_port_evicts_its_idlest_connection_but_no_new_one() {
        let (quota, began) = (ConnectionQuota::evicting(4), Instant::now());
        let mut held = Vec::from_iter((0..5).map(|_| quota.admit().unwrap()));
        held[0]
            .eviction
            .as_ref()
            .unwrap()
            .active_ms
            .store(3_600_000, Relaxed);
        assert!(!quota.evict_if_full(began));
        for _ in 0..2 {
            assert!(quota.evict_if_full(Instant::now() + STAY_MIN));
        }
        let context = &mut Context::from_waker(Waker::noop());
        let evicted = Vec::from_iter(held.iter_mut().map(|it| it.is_evicted(context)));
        assert_eq!(evicted, [false, true, false, false, false]);
    }
}
