//! Chooses the operations of clients: on a few contended keys, each of one kind, with unique values.

use super::cross_range::CrossRange;
use super::groups::Groups;
use super::items::{self, ItemOp};
use super::keyspace_scans::KEPT;
use super::queues::Queues;
use crate::history::{Op, pair};
use crate::world::random::{log_uniform, stream};
use crate::world::schedule::{MS, Time};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_model_redis::layout::keys::{Database, record_key};
use std::collections::BTreeMap;
use std::ops::Range;

/// The kind of a key: which operations clients use on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// Writes and reads.
    Register,
    /// Conditional writes, deletions and exchanges.
    Cas,
    /// Increments.
    Counter,
    /// Appends.
    Append,
    /// Appends, exchanges and deletions.
    Chain,
    /// Writes with an expiry time.
    Expiring,
    /// Two keys of one slot, always written and read together.
    Pair,
    /// A counter in an item of a DynamoDB table; only in runs with items.
    Item,
}

const KINDS: [KeyKind; 7] = [
    KeyKind::Register,
    KeyKind::Cas,
    KeyKind::Counter,
    KeyKind::Append,
    KeyKind::Chain,
    KeyKind::Expiring,
    KeyKind::Pair,
];

/// A key of the workload.
#[derive(Clone, Debug)]
pub struct Key {
    /// The key's name, as clients use it.
    pub name: Bytes,
    /// The key of its record, which determines the range.
    pub record: Bytes,
    /// The operations that clients use on it.
    pub kind: KeyKind,
}

impl Key {
    fn new(kind: KeyKind, number: &str) -> Key {
        let name = Bytes::from(match kind {
            KeyKind::Pair => format!("{{pair-{number}}}"),
            KeyKind::Item => format!("item-{number}"),
            _ => format!("key-{number}"),
        });
        let mut key = Key {
            record: Bytes::new(),
            name,
            kind,
        };
        key.record = match kind {
            KeyKind::Item => items::record(&key.name),
            _ => record_key(Database::new(0), &key.names()[0]),
        };
        key
    }

    /// The Redis keys that it stands for.
    pub fn names(&self) -> Vec<Bytes> {
        match self.kind {
            KeyKind::Pair => pair(&self.name).to_vec(),
            _ => vec![self.name.clone()],
        }
    }

    /// The operation that reads the key.
    pub fn read(&self) -> Op {
        match self.kind {
            KeyKind::Pair => Op::PairGet,
            KeyKind::Item => Op::Item(ItemOp::Get),
            _ => Op::Get,
        }
    }
}

/// The last count that a client saw; `None` = no item.
type Seen = Option<i64>;

/// The generator of the clients' operations.
pub struct Workload {
    /// All keys.
    pub keys: Vec<Key>,
    /// Indexes of the keys in use. The other keys have histories that are expensive to check.
    current: Vec<usize>,
    /// Permanent keys, which connections write once, with their records.
    pub keeps: Vec<(Bytes, Bytes)>,
    /// How many times clients may still remove all keys.
    pub flushes: usize,
    /// Related keys in several ranges; only in runs with such transactions.
    pub cross_range: Option<CrossRange>,
    /// Queues; only in runs with them.
    pub queues: Option<Queues>,
    /// Streams with consumer groups; in the same runs.
    pub groups: Option<Groups>,
    /// Number of clients that talk to stores directly.
    pub clients: usize,
    /// Number of clients with a Redis connection.
    pub connections: usize,
    /// Mean pause between two operations of a client.
    pub think_mean: Time,
    read_share: f64,
    /// Share of operations on the first key.
    hot_share: f64,
    written: u64,
    /// The last count that each client saw of each item.
    seen: BTreeMap<(u32, Bytes), Seen>,
}

impl Workload {
    /// The workload of `seed`.
    pub fn draw(seed: u64) -> Workload {
        let flushes = match stream(seed, "flushes").random_range(0..12) {
            n @ 1..=3 => 6 * n,
            _ => 0,
        };
        let mut rng = stream(seed, "workload");
        let count = rng.random_range(2..10);
        let only = rng
            .random_bool(0.3)
            .then(|| rng.random_range(0..KINDS.len()));
        let keys: Vec<Key> = (0..count)
            .map(|n| {
                let kind = KINDS[only.unwrap_or_else(|| rng.random_range(0..KINDS.len()))];
                // Only the histories of these are cheap to check if others delete the key.
                let kind = match kind {
                    kind if flushes == 0 => kind,
                    KeyKind::Expiring => kind,
                    _ => KeyKind::Cas,
                };
                Key::new(kind, &format!("{n}-{}", rng.random_range(0..1000)))
            })
            .collect();
        let keeps = match rng.random_range(0..3) {
            _ if flushes > 0 => 0,
            0 => 0,
            _ => log_uniform(&mut rng, 3, 120),
        };
        let keeps = (0..keeps).map(|n| {
            let name = Bytes::from(format!("{KEPT}{n}"));
            let record = record_key(Database::new(0), &name);
            (name, record)
        });
        let connections = match rng.random_range(0..6) {
            0 => 0,
            _ => rng.random_range(1..6),
        };
        Workload {
            current: (0..keys.len()).collect(),
            keys,
            keeps: keeps.collect(),
            flushes,
            cross_range: None,
            queues: None,
            groups: None,
            clients: rng.random_range(1..9 - connections.min(6)),
            connections,
            think_mean: log_uniform(&mut rng, MS, 40 * MS),
            read_share: match rng.random_range(0..4) {
                // If writes are rare, the values that are read depend on single writes.
                0 => rng.random_range(0.9..0.99),
                _ => rng.random_range(0.1..0.7),
            },
            hot_share: if rng.random_bool(0.5) {
                rng.random_range(0.0..0.9)
            } else {
                0.0
            },
            written: 0,
            seen: BTreeMap::new(),
        }
    }

    /// Equal shares of reads and writes on `keys` registers, through `connections` connections.
    pub fn even(keys: usize, connections: usize, think_mean: Time) -> Workload {
        let keys = (0..keys).map(|n| Key::new(KeyKind::Register, &format!("{n}-even")));
        let keys: Vec<Key> = keys.collect();
        Workload {
            current: (0..keys.len()).collect(),
            keys,
            keeps: Vec::new(),
            flushes: 0,
            cross_range: None,
            queues: None,
            groups: None,
            clients: 0,
            connections,
            think_mean,
            read_share: 0.5,
            hot_share: 0.0,
            written: 0,
            seen: BTreeMap::new(),
        }
    }

    /// The workload of `seed` with only counters in items of one table.
    pub fn items(seed: u64) -> Workload {
        let mut rng = stream(seed, "items");
        let keys: Vec<Key> = (0..rng.random_range(1..6))
            .map(|n| Key::new(KeyKind::Item, &format!("{n}-{}", rng.random_range(0..1000))))
            .collect();
        Workload {
            current: (0..keys.len()).collect(),
            keys,
            keeps: Vec::new(),
            flushes: 0,
            cross_range: None,
            queues: None,
            groups: None,
            clients: rng.random_range(2..8),
            connections: 0,
            think_mean: log_uniform(&mut rng, MS / 4, 20 * MS),
            read_share: rng.random_range(0.1..0.5),
            hot_share: rng.random_range(0.3..0.95),
            written: 0,
            seen: BTreeMap::new(),
        }
    }

    /// Little besides the clients of a table, which are no part of a workload.
    pub fn beside_tables(seed: u64) -> Workload {
        Workload {
            clients: 1,
            think_mean: 200 * MS,
            ..Workload::items(seed)
        }
    }

    /// Records the count of an item that a client saw.
    pub fn saw(&mut self, client: u32, name: Bytes, count: Seen) {
        self.seen.insert((client, name), count);
    }

    /// The workload of `seed` with connections that use keys in several ranges at once.
    pub fn cross_range(seed: u64) -> Workload {
        Workload {
            cross_range: Some(CrossRange::draw(seed)),
            ..Workload::of_connections(seed, "apart workload", 2..8)
        }
    }

    /// The workload of `seed` with connections that wait for elements of queues and entries of streams.
    pub fn queues(seed: u64) -> Workload {
        Workload {
            queues: Some(Queues::draw(seed)),
            groups: Some(Groups::draw(seed)),
            ..Workload::of_connections(seed, "queues workload", 3..9)
        }
    }

    /// The workload of `seed`, nearly all of which comes through connections that never remove all keys.
    fn of_connections(seed: u64, purpose: &str, connections: Range<usize>) -> Workload {
        let mut rng = stream(seed, purpose);
        Workload {
            flushes: 0,
            keeps: Vec::new(),
            clients: 1,
            connections: rng.random_range(connections),
            think_mean: log_uniform(&mut rng, MS, 20 * MS),
            ..Workload::draw(seed)
        }
    }

    /// The records of all keys, near which ranges are split.
    pub fn records(&self) -> Vec<Bytes> {
        let cross_range = self.cross_range.iter().flat_map(CrossRange::records);
        let queues = self.queues.iter().flat_map(Queues::records);
        let groups = self.groups.iter().flat_map(Groups::records);
        let keys = self.keys.iter().map(|key| key.record.clone());
        keys.chain(cross_range)
            .chain(queues)
            .chain(groups)
            .collect()
    }

    /// The keys in use.
    pub fn current(&self) -> impl Iterator<Item = &Key> {
        self.current.iter().map(|i| &self.keys[*i])
    }

    /// Replaces `key` with a new key of the same kind, and returns that.
    pub fn replace(&mut self, key: usize) -> &Key {
        let Key { kind, name, .. } = &self.keys[key];
        let fresh = Key::new(*kind, &format!("{}-{}", self.keys.len(), name.len()));
        if let Some(place) = self.current.iter_mut().find(|i| **i == key) {
            *place = self.keys.len();
        }
        self.keys.push(fresh);
        &self.keys[self.keys.len() - 1]
    }

    /// Chooses the next operation of a client, and its key.
    pub fn next(&mut self, rng: &mut SmallRng, client: u32) -> (usize, Op) {
        let i = self.current[if rng.random_bool(self.hot_share) {
            0
        } else {
            rng.random_range(0..self.current.len())
        }];
        self.written += 1;
        let n = self.written;
        let kind = self.keys[i].kind;
        // The checker needs to recognise where an appended value ends: at `;`.
        let value = match kind {
            KeyKind::Append | KeyKind::Chain => Bytes::from(format!("{client}.{n};")),
            _ => Bytes::from(format!("{client}.{n}v")),
        };
        let read = rng.random_bool(self.read_share);
        let op = match kind {
            KeyKind::Register if read => Op::Get,
            KeyKind::Register => match rng.random_range(0..4) {
                0 => Op::GetSet(value),
                _ => Op::Set(value),
            },
            KeyKind::Cas if read => match rng.random_range(0..5) {
                0 => Op::Exists,
                _ => Op::Get,
            },
            KeyKind::Cas => match rng.random_range(0..10) {
                0 => Op::Set(value),
                1 | 2 => Op::SetNx(value),
                3..=6 => Op::SetNxGet(value),
                7 | 8 => Op::Del,
                _ => Op::GetDel,
            },
            KeyKind::Counter if read => Op::Get,
            KeyKind::Counter => Op::IncrBy(1),
            KeyKind::Append if read => match rng.random_range(0..3) {
                0 => Op::Strlen,
                _ => Op::Get,
            },
            KeyKind::Append => Op::Append(value),
            KeyKind::Chain if read => Op::Get,
            KeyKind::Chain => match rng.random_range(0..8) {
                0 => Op::GetDel,
                1 => Op::GetSet(value),
                2 => Op::OldGetSet(value),
                _ => Op::Append(value),
            },
            KeyKind::Expiring => {
                // About as long as other events take. Elections take seconds.
                let mut ms = log_uniform(rng, 20, 5_000);
                if ms.is_multiple_of(4) {
                    // Longer than the run, so that only a clock that is wrong by hours would expire the key.
                    ms *= 1_000;
                }
                match rng.random_range(0..10) {
                    _ if read => match rng.random_range(0..5) {
                        0 => Op::PTtl,
                        _ => Op::Get,
                    },
                    0..=3 => Op::SetPx(value, ms),
                    4 | 5 => Op::SetNxPxGet(value, ms),
                    6 => Op::GetEx(ms),
                    7 => Op::PExpire(ms),
                    8 => Op::Set(value),
                    _ => Op::GetDel,
                }
            }
            KeyKind::Pair if read => Op::PairGet,
            KeyKind::Pair => Op::PairSet(value),
            KeyKind::Item if read => Op::Item(ItemOp::Get),
            KeyKind::Item => Op::Item(match rng.random_range(0..10) {
                0 | 1 => ItemOp::Add(1),
                2..=4 => ItemOp::Once(1, format!("{client}.{n}")),
                _ => match self.seen.get(&(client, self.keys[i].name.clone())) {
                    None => ItemOp::Get,
                    Some(seen) => ItemOp::Swap {
                        from: *seen,
                        to: seen.unwrap_or(0) + 1,
                    },
                },
            }),
        };
        (i, op)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_unique_and_all_operations_occur() {
        let mut values = std::collections::BTreeSet::new();
        let mut kinds = std::collections::BTreeSet::new();
        for seed in 0..40 {
            let mut workload = Workload::draw(seed);
            let mut rng = stream(seed, "client");
            values.clear();
            for _ in 0..500 {
                let (_, op) = workload.next(&mut rng, 3);
                let text = format!("{op:?}");
                kinds.insert(text.split('(').next().unwrap_or_default().to_string());
                if let Some(v) = op.value() {
                    assert!(values.insert(v.clone()), "{v:?} twice");
                }
            }
        }
        assert_eq!(kinds.len(), 19, "{kinds:?}");
    }
}
