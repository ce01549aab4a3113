//! A user's limit of requests and bytes a second, and the rate limiter that the user's connections to one node share.
//!
//! The limiter is a token bucket in the form of GCRA: it keeps the time until which past work is paid for. Work is charged afterwards,
//! since the size of a reply is not known before. So a request of any size passes, and later ones wait for its debt.
//! One command is paid in advance. Otherwise a connection of each thread could pass before the first is charged.
//!
//! Invariant: connections wait in the order of their arrival. Only the first has a timer, and it wakes the second when it leaves.

use super::{DEFAULT, MetadataByName, User, record_name};
use crate::session::ClientHandle;
use parking_lot::Mutex;
use rangekv_proto::settings::MEMORY_MAX;
use std::collections::VecDeque;
use std::sync::Arc;

const MS_NS: u64 = 1_000_000;
/// An idle user saves up the work of this time. Longer bursts would delay other users.
const BURST_NS: u64 = 10 * MS_NS;
/// A connection gets the commands of this time at once, and at most so many.
const QUANTUM_NS: u64 = 2 * MS_NS;
const QUANTUM_MAX: u64 = 64;

/// A user's requests and bytes per second on each node; 0 = no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimit {
    /// Each command of a pipeline or a transaction counts.
    pub requests: u64,
    /// Of commands and replies together.
    pub bytes: u64,
}

impl RateLimit {
    /// Changes the `setting` of a user, which is `requests` or `bytes`. The error quotes the input.
    pub fn set(
        records: &mut MetadataByName,
        name: &str,
        setting: &str,
        typed: &str,
    ) -> Result<(), String> {
        let key = record_name(name.as_bytes());
        let user = match records.get(&key) {
            None if name.as_bytes() == DEFAULT => Some(super::stored(records, DEFAULT, 0)),
            record => record.and_then(User::decode),
        };
        let mut user = user.ok_or_else(|| format!("there is no user {name:?}"))?;
        let value = if typed == "default" { "0" } else { typed };
        let as_size = || MEMORY_MAX.check(value.as_bytes()).ok();
        let (field, digits, example) = match setting {
            "requests" => (&mut user.limit.requests, Some(value.to_owned()), "1000"),
            "bytes" => (&mut user.limit.bytes, as_size(), "10mb"),
            _ => return Err(format!("{setting:?}: expected requests or bytes")),
        };
        let invalid = || format!("{setting} can't be {typed:?}: expected a value like {example}");
        *field = digits.and_then(|it| it.parse().ok()).ok_or_else(invalid)?;
        records.insert(key, user.encode());
        Ok(())
    }

    /// The word in a user's record; `None` = there is no limit.
    pub(super) fn encode(self) -> Option<String> {
        (self != Self::default()).then(|| format!("limit:{}:{}", self.requests, self.bytes))
    }

    pub(super) fn decode(word: &[u8]) -> Option<Self> {
        let numbers = std::str::from_utf8(word.strip_prefix(b"limit:")?).ok()?;
        let (requests, bytes) = numbers.split_once(':')?;
        let (requests, bytes) = (requests.parse().ok()?, bytes.parse().ok()?);
        Some(RateLimit { requests, bytes })
    }
}

/// The connections of one user lock it a few times in each turn, for a few instructions.
pub(crate) type SharedLimiter = Arc<Mutex<RateLimiter>>;

/// The token bucket that all connections of one user to one node share.
#[derive(Default)]
pub(crate) struct RateLimiter {
    pub limit: RateLimit,
    /// The sum of the waits of all connections.
    pub waited_ms: u64,
    /// For requests and for bytes, by the frontend's clock.
    paid_until_ns: [u64; 2],
    /// Decaying sums of commands and of their bytes.
    recent: (u64, u64),
    queue: VecDeque<Arc<ClientHandle>>,
}

impl RateLimiter {
    pub fn shared(limit: RateLimit) -> SharedLimiter {
        Arc::new(Mutex::new(RateLimiter {
            limit,
            ..RateLimiter::default()
        }))
    }

    /// How many commands a connection may take in now, and what it has paid in advance, in ns.
    /// Otherwise it is queued, and the error says when it must ask again, in ms; `None` = when it is woken.
    pub fn admit(
        &mut self,
        client: &Arc<ClientHandle>,
        is_queued: bool,
        now_ms: u64,
    ) -> Result<(u64, u64), Option<u64>> {
        let is_first = self.queue.front().is_none_or(|it| it.id == client.id);
        let due_ms = self.paid_until_ns[0].max(self.paid_until_ns[1]) / MS_NS;
        if is_first && due_ms <= now_ms {
            self.leave(client.id);
            let command_ns = self.command_ns();
            self.paid_until_ns[0] += command_ns;
            let credit = (QUANTUM_NS / command_ns.max(1)).clamp(1, QUANTUM_MAX);
            return Ok((credit, command_ns));
        }
        if !is_queued {
            self.queue.push_back(client.clone());
        }
        Err(is_first.then_some(due_ms))
    }

    /// Takes the connection with this id out of the queue.
    pub fn leave(&mut self, id: u64) {
        if let Some(at) = self.queue.iter().position(|it| it.id == id) {
            self.queue.remove(at);
            if let (0, Some(next)) = (at, self.queue.front()) {
                next.control.wake();
            }
        }
    }

    /// Charges work, less what was paid in advance.
    pub fn charge(&mut self, commands: u64, bytes: u64, prepaid_ns: u64, now_ms: u64) {
        self.paid_until_ns[0] = self.paid_until_ns[0].saturating_sub(prepaid_ns);
        let is_unused = commands == 0 && prepaid_ns > 0;
        if let Some(first) = self.queue.front().filter(|_| is_unused) {
            // Its timer may be too late now.
            first.control.wake();
        }
        if self.recent.0 >= QUANTUM_MAX {
            self.recent = (self.recent.0 / 2, self.recent.1 / 2);
        }
        self.recent = (self.recent.0 + commands, self.recent.1 + bytes);
        let bytes_ns = time_ns(bytes, self.limit.bytes);
        let costs_ns = [commands * self.command_ns(), bytes_ns];
        let earliest_ns = (now_ms * MS_NS).saturating_sub(BURST_NS);
        for (paid_ns, cost_ns) in self.paid_until_ns.iter_mut().zip(costs_ns) {
            *paid_ns = earliest_ns.max(*paid_ns).saturating_add(cost_ns);
        }
    }

    /// The time between two commands. Their usual size counts, or else a whole pipeline would start before its first reply is charged.
    fn command_ns(&self) -> u64 {
        let by_size_ns = time_ns(self.recent.1 / self.recent.0.max(1), self.limit.bytes);
        time_ns(1, self.limit.requests).max(by_size_ns.min(BURST_NS))
    }
}

/// The time that `amount` takes at this rate; 0 if there is no limit.
fn time_ns(amount: u64, per_second: u64) -> u64 {
    let scaled = amount.saturating_mul(1_000 * MS_NS);
    scaled.checked_div(per_second).unwrap_or(0)
}
