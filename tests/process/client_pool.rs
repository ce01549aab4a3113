//! The Redis ports of all nodes. A client takes a random one for each command.

use crate::resp::RedisClient;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long a node is avoided after a failure, at least.
const AVOID: Duration = Duration::from_millis(300);

/// A failed node is also avoided for this many times as long as it kept its client waiting, so that
/// clients don't spend all their time on dead nodes.
const AVOID_FACTOR: u32 = 3;

/// A client for each node, and until when to avoid each of them.
pub struct ClientPool {
    clients: Vec<(RedisClient, Instant)>,
    /// The client uses this generator for its other choices, too.
    pub random: SmallRng,
}

impl ClientPool {
    /// `timeout` bounds the wait for each reply.
    pub fn new(addresses: &[SocketAddr], timeout: Duration, seed: u64) -> ClientPool {
        let client = |address: &SocketAddr| (RedisClient::new(*address, timeout), Instant::now());
        ClientPool {
            clients: addresses.iter().map(client).collect(),
            random: SmallRng::seed_from_u64(seed),
        }
    }

    /// A random node that is not to be avoided, or any if there is none; with its index.
    pub fn pick(&mut self) -> (usize, &mut RedisClient) {
        let now = Instant::now();
        let good = |at: &usize| self.clients[*at].1 <= now;
        let good: Vec<usize> = (0..self.clients.len()).filter(good).collect();
        let at = if good.is_empty() {
            self.random.random_range(0..self.clients.len())
        } else {
            good[self.random.random_range(0..good.len())]
        };
        (at, &mut self.clients[at].0)
    }

    /// Avoids a node for a while, after it failed and kept its client waiting for `waited`.
    pub fn avoid(&mut self, at: usize, waited: Duration) {
        self.clients[at].1 = Instant::now() + AVOID + waited * AVOID_FACTOR;
    }
}
