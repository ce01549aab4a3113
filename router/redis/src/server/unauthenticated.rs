//! Pre-authentication limits: admission control for a client that has not logged in.
//!
//! It has [`Config::login_ms`](crate::session::Config::login_ms), and [`BYTES_MAX`] of requests and replies together.
//! Only the first [`OWN_BYTES`] are its own; the rest comes out of [`SHARED_BYTES`] for all such clients. If the frontend is
//! full, the oldest of them makes room for a new connection. So they can't keep out a client that knows a password.

use crate::session::RedisFrontend;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Enough for the greeting of any client library. One read takes no more.
pub(super) const OWN_BYTES: usize = 1 << 10;
const BYTES_MAX: usize = 64 << 10;
const SHARED_BYTES: usize = 8 << 20;

/// The account of a client that must log in.
pub(super) struct PreAuthAccount {
    frontend: Arc<RedisFrontend>,
    client: u64,
    /// When the connection is closed.
    pub until_ms: u64,
    used_bytes: usize,
}

impl PreAuthAccount {
    pub fn new(frontend: &Arc<RedisFrontend>, client: u64, now_ms: u64) -> Self {
        frontend.clients.set_unauthenticated(client, true);
        PreAuthAccount {
            frontend: frontend.clone(),
            client,
            until_ms: now_ms + frontend.config.login_ms,
            used_bytes: 0,
        }
    }

    /// Counts bytes of requests and replies. Returns whether the connection may stay.
    pub fn spend(&mut self, bytes: usize, now_ms: u64) -> bool {
        let before = self.borrowed();
        self.used_bytes += bytes;
        let more = self.borrowed() - before;
        let shared = &self.frontend.unauthenticated_bytes;
        let all = shared.fetch_add(more, Ordering::Relaxed) + more;
        now_ms < self.until_ms && self.used_bytes <= BYTES_MAX && (more == 0 || all <= SHARED_BYTES)
    }

    fn borrowed(&self) -> usize {
        self.used_bytes.saturating_sub(OWN_BYTES)
    }
}

impl Drop for PreAuthAccount {
    fn drop(&mut self) {
        let (shared, clients) = (&self.frontend.unauthenticated_bytes, &self.frontend.clients);
        shared.fetch_sub(self.borrowed(), Ordering::Relaxed);
        clients.set_unauthenticated(self.client, false);
    }
}
