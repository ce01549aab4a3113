//! Reservations of memory: admission control for work whose size is known before it takes the memory.
//!
//! All crates use this one type, and the factors in [`copies`]. `docs/design/memory.md` says who reserves what.
//!
//! Invariant: the bytes that a [`MemoryPool`] has granted are the sum of its live reservations.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How many times its own size some data takes while a node works on it. A reservation is the size times its factor.
pub mod copies {
    /// The result of an evaluation, on its way to a client, or to the log and the state engine.
    pub const RESULT: usize = 3;
    /// A value that a frontend's thread makes: the value, and the connection's buffer.
    pub const MADE_AT_FRONTEND: usize = 2;
    /// A reply or a gRPC message from another node: as it arrives, and decoded.
    pub const MESSAGE: usize = 2;
    /// The replies of a transaction across ranges. They go into the client's reply, or into commands for other ranges.
    pub const CROSS_RANGE_REPLIES: usize = 3;
    /// A Redis command or the body of an HTTP request, on its way to the log and the state engine.
    pub const REQUEST: usize = 4;
    /// The text of DynamoDB items, between a body and a range, in either direction.
    pub const ITEMS: usize = 4;
    /// A value that the key-value frontend answers. JSON takes six bytes for a control character.
    pub const VALUE_AS_JSON: usize = 8;
}

/// Bytes that a small thing takes besides its text.
pub mod overhead {
    /// An argument of a Redis command that is carried out.
    pub const ARGUMENT: usize = 100;
    /// A key of a transaction across ranges, at the gateway and in the lock table of its range.
    pub const LOCKED_KEY: usize = 1_200;
    /// A parsed JSON object with few members.
    pub const JSON_OBJECT: usize = 700;
    /// Any other parsed JSON value.
    pub const JSON_VALUE: usize = 100;
}

/// Memory that reservations are taken from.
pub trait MemoryPool: Send + Sync {
    /// Grants so many bytes. Returns `false`, and grants nothing, if they don't fit.
    fn take(&self, bytes: usize) -> bool;

    /// Takes granted bytes back.
    fn give_back(&self, bytes: usize);
}

/// Memory that some work may yet take. It counts as used until the reservation is dropped. One thread at a time raises it.
///
/// The default reservation belongs to no pool, and always fits.
#[derive(Default)]
pub struct Reservation {
    pool: Option<Arc<dyn MemoryPool>>,
    bytes: AtomicUsize,
}

impl Reservation {
    /// A reservation of no bytes yet.
    pub fn new(pool: Arc<dyn MemoryPool>) -> Self {
        Reservation {
            pool: Some(pool),
            bytes: AtomicUsize::new(0),
        }
    }

    /// A reservation of so many bytes; `None` if they don't fit.
    pub fn of(pool: Arc<dyn MemoryPool>, bytes: usize) -> Option<Self> {
        Some(Reservation::new(pool)).filter(|reservation| reservation.add(bytes))
    }

    /// Reserves `more` bytes. Returns whether they fit; if not, the reservation stays as it was.
    pub fn add(&self, more: usize) -> bool {
        let fits = self.pool.as_ref().is_none_or(|pool| pool.take(more));
        if fits {
            self.bytes.fetch_add(more, Ordering::Relaxed);
        }
        fits
    }

    /// As [`add`](Self::add), for the bytes that the reservation lacks to have `bytes`.
    pub fn raise_to(&self, bytes: usize) -> bool {
        self.add(bytes.saturating_sub(self.bytes.load(Ordering::Relaxed)))
    }

    /// The bytes that it has reserved.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Gives all bytes back.
    pub fn release(&self) {
        let bytes = self.bytes.swap(0, Ordering::Relaxed);
        if let Some(pool) = self.pool.as_ref().filter(|_| bytes > 0) {
            pool.give_back(bytes);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// A pool of a fixed size. It grants any one reservation while it is empty, so that large work is slow, and not impossible.
pub struct FixedMemoryPool {
    bytes_max: usize,
    granted_bytes: AtomicUsize,
}

impl FixedMemoryPool {
    /// An empty pool.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let granted_bytes = AtomicUsize::new(0);
        Arc::new(FixedMemoryPool {
            bytes_max,
            granted_bytes,
        })
    }

    /// The sum of the live reservations.
    pub fn granted_bytes(&self) -> usize {
        self.granted_bytes.load(Ordering::Relaxed)
    }
}

impl MemoryPool for FixedMemoryPool {
    fn take(&self, bytes: usize) -> bool {
        let with = |granted: usize| {
            let sum = granted.saturating_add(bytes);
            (granted == 0 || sum <= self.bytes_max).then_some(sum)
        };
        let order = Ordering::Relaxed;
        self.granted_bytes.try_update(order, order, with).is_ok()
    }

    fn give_back(&self, bytes: usize) {
        self.granted_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_has_granted_the_sum_of_its_live_reservations() {
        let pool = FixedMemoryPool::new(100);
        let first = Reservation::of(pool.clone(), 60).unwrap();
        assert!(Reservation::of(pool.clone(), 41).is_none());
        assert!(first.raise_to(70) && first.raise_to(10) && !first.add(31));
        assert_eq!(pool.granted_bytes(), 70);
        drop(first);
        assert!(Reservation::of(pool.clone(), 1_000).is_some());
        assert_eq!(pool.granted_bytes(), 0);
    }
}
