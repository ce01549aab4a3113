//! The routes of a process, which all its connections share.
//!
//! A connection keeps a [`RouteSnapshot`] and checks one atomic to see whether it is current, so that the hot path takes no
//! lock. A writer copies the vector of routes, since changes are rare.
//!
//! Invariant: routes and generation change together, and are copied together, under one lock. So a snapshot that has the
//! newest generation also has the newest routes.

use super::{RequestTarget, Routes};
use crate::sync::{AtomicU64, RwLock};
use rangekv_proto::{RequestError, Route};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The cache of routes that all connections of a process share.
#[derive(Debug, Default)]
pub struct SharedRouteCache {
    // A lock around a pointer: held for the copy of an `Arc`, or while a change is made.
    current: RwLock<Arc<Routes>>,
    /// Changes with `current`, under its lock.
    generation: AtomicU64,
}

/// The routes that a connection uses until it refreshes them.
#[derive(Clone, Debug, Default)]
pub struct RouteSnapshot {
    /// Bounds and leaders of all ranges that were known at that moment.
    pub cache: Arc<Routes>,
    /// Grows with every change.
    pub generation: u64,
}

impl SharedRouteCache {
    /// An empty cache.
    pub fn new() -> Self {
        Self::default()
    }

    /// The current routes.
    pub fn snapshot(&self) -> RouteSnapshot {
        let current = self.current.read();
        RouteSnapshot {
            cache: current.clone(),
            generation: self.generation.load(Ordering::Relaxed),
        }
    }

    /// Replaces `snapshot` if it is out of date. Cheap if it is not.
    #[inline]
    pub fn refresh(&self, snapshot: &mut RouteSnapshot) {
        if self.generation.load(Ordering::Relaxed) != snapshot.generation {
            *snapshot = self.snapshot();
        }
    }

    /// Takes in routes, from the placement driver or the local store.
    pub fn apply_routes(&self, routes: impl IntoIterator<Item = Route>) -> bool {
        self.update(|cache| {
            let mut routes_changed = false;
            for Route { range, leader } in routes {
                routes_changed |= cache.apply(range, leader);
            }
            routes_changed
        })
    }

    /// As [`Routes::on_error`].
    pub fn on_error(&self, asked: &RequestTarget, error: &RequestError) -> bool {
        self.update(|cache| cache.on_error(asked, error))
    }

    /// As [`Routes::suspect`].
    pub fn suspect(&self, asked: &RequestTarget) -> bool {
        self.update(|cache| cache.suspect(asked))
    }

    fn update(&self, change: impl FnOnce(&mut Routes) -> bool) -> bool {
        let mut current = self.current.write();
        let mut next = Routes::clone(&current);
        let routes_changed = change(&mut next);
        if routes_changed {
            if cfg!(debug_assertions) {
                next.check_invariants();
            }
            *current = Arc::new(next);
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
        routes_changed
    }
}
