//! Redis as a cache: which keys were used, and the removal of keys that the process has chosen to evict.
//!
//! A read must not become a replicated write. So access statistics are kept in the leader's memory, in a table by the hash of the key. It is a
//! [process-wide](set_host) thing like the gauge of memory, and decides no reply but those of `OBJECT` and the error `OOM`. Keys with the
//! same place share an entry, and a new leader begins without any.
//!
//! An entry has the time of the last access in its upper 24 bits, and a logarithmic count of accesses in the lower 8, as in Redis.

use crate::call::{Call, Outcome};
use crate::codec::{encode_command, Protocol};
use crate::events::{self, Classes};
use crate::internal::{upload, Internal};
use crate::layout::keys;
use crate::layout::value::Value;
use crate::table::plan::Plan;
use crate::table::spec::{self, Flags};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::sync::atomic::{AtomicU32, AtomicU8, Ordering::Relaxed};
use std::sync::OnceLock;

/// The clock's unit. It wraps after 19 days.
pub const TICK_MS: u64 = 100;
const CLOCK_MAX: u32 = (1 << 24) - 1;

/// The count of a key that was used once. Each further step takes ten more accesses than the one before, and an idle minute takes one off.
const COUNT_FIRST: u32 = 5;
const COUNT_FACTOR: u32 = 10;
const DECAY_TICKS: u32 = (60_000 / TICK_MS) as u32;

/// Which keys go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Those that were not used for longest.
    LeastRecentlyUsed,
    /// Those that were not written for longest.
    LeastRecentlyModified,
    /// Those that are used least often.
    LeastFrequentlyUsed,
    /// Any.
    Random,
    /// Those that expire next.
    Expiry,
}

/// A `maxmemory-policy` that evicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Only keys with an expiry time are evicted.
    pub is_volatile: bool,
    /// Which of them go first.
    pub order: Order,
}

impl Policy {
    /// The policy with one of the names in [`POLICIES`](rangekv_proto::settings::POLICIES); `None` = `noeviction`.
    pub fn named(name: &str) -> Option<Policy> {
        let (keys, order) = name.split_once('-')?;
        let order = match order {
            "lru" => Order::LeastRecentlyUsed,
            "lrm" => Order::LeastRecentlyModified,
            "lfu" => Order::LeastFrequentlyUsed,
            "random" => Order::Random,
            _ => Order::Expiry,
        };
        Some(Policy {
            is_volatile: keys == "volatile",
            order,
        })
    }

    /// The worth of the key with this own record: the least goes first. `None` = it is never evicted. `seed` has random bits.
    pub fn worth(self, key: &[u8], value: &Value<&[u8]>, seed: u64) -> Option<u64> {
        if self.is_volatile && value.expires_at_ms.is_none() {
            return None;
        }
        let used = AccessStatistics::of(key);
        let recency = used.map_or(0, |it| u64::from(CLOCK_MAX - it.idle_ticks) + 1);
        let rank = match self.order {
            Order::LeastRecentlyUsed | Order::LeastRecentlyModified => recency,
            Order::LeastFrequentlyUsed => used.map_or(0, |it| u64::from(it.count)) << 25 | recency,
            Order::Random => 0,
            Order::Expiry => return value.expires_at_ms,
        };
        Some(rank << 16 | keys::mix(keys::member_hash(key) ^ seed) >> 48)
    }
}

/// What the model asks its process.
pub trait Host: Send + Sync {
    /// Whether `maxmemory` is still exceeded. It is asked only after [`set_may_be_full`].
    fn is_full(&self) -> bool;

    /// About how many requests have lately used the key with this record key, by samples.
    fn sampled_accesses(&self, key: &[u8]) -> u64;
}

/// The bits of [`STATE`].
const NOTES_READS: u8 = 1;
const NOTES_WRITES: u8 = 2;
const MAY_BE_FULL: u8 = 4;

static STATE: AtomicU8 = AtomicU8::new(0);
static CLOCK: AtomicU32 = AtomicU32::new(0);
static ACCESS_STATISTICS: OnceLock<Box<[AtomicU32]>> = OnceLock::new();
static HOST: OnceLock<Box<dyn Host>> = OnceLock::new();

/// Sets the host, once in a process.
pub fn set_host(host: Box<dyn Host>) {
    assert!(HOST.set(host).is_ok(), "a process has one store");
}

/// Notes the accesses that `policy` needs from now on. The first policy that needs any makes a table of `table_bytes`, which stays.
pub fn set_policy(policy: Option<Policy>, table_bytes: usize) {
    let notes = match policy.map(|it| it.order) {
        Some(Order::LeastRecentlyUsed | Order::LeastFrequentlyUsed) => NOTES_READS | NOTES_WRITES,
        Some(Order::LeastRecentlyModified) => NOTES_WRITES,
        Some(Order::Random | Order::Expiry) | None => 0,
    };
    if notes != 0 {
        ACCESS_STATISTICS.get_or_init(|| {
            (0..table_bytes / size_of::<AtomicU32>())
                .map(|_| AtomicU32::new(0))
                .collect()
        });
    }
    STATE.fetch_and(MAY_BE_FULL | notes, Relaxed);
    STATE.fetch_or(notes, Relaxed);
}

/// Says whether commands that may make the data larger should ask the host first.
pub fn set_may_be_full(may_be: bool) {
    if may_be {
        STATE.fetch_or(MAY_BE_FULL, Relaxed);
    } else {
        STATE.fetch_and(!MAY_BE_FULL, Relaxed);
    }
}

/// Sets the clock of access statistics to a monotonic time. To be called at least every [`TICK_MS`].
pub fn set_time(now_ms: u64) {
    CLOCK.store((now_ms / TICK_MS) as u32 & CLOCK_MAX, Relaxed);
}

/// Whether a command is refused for `maxmemory`. A large value is refused only at its beginning, since its chunks would stay.
#[inline]
pub(crate) fn refuses(args: &[Bytes]) -> bool {
    STATE.load(Relaxed) & MAY_BE_FULL != 0
        && crate::may_grow(args)
        && !upload::continues(args)
        && !only_moves(args)
        && is_full()
}

/// Whether it is a `RENAME` or `MOVE`. These need disk space, but leave as much data as there was.
fn only_moves(args: &[Bytes]) -> bool {
    spec::lookup(&args[0]).is_some_and(|it| {
        matches!(it.plan, Plan::Transfer(_)) && !it.flags.contains(Flags::DENYOOM)
    })
}

/// Whether writes are refused for `maxmemory`.
pub fn is_full() -> bool {
    STATE.load(Relaxed) & MAY_BE_FULL != 0 && HOST.get().is_some_and(|host| host.is_full())
}

/// What the table knows of a key.
#[derive(Clone, Copy)]
struct AccessStatistics {
    idle_ticks: u32,
    count: u32,
}

fn entry_of(key: &[u8]) -> Option<&'static AtomicU32> {
    ACCESS_STATISTICS
        .get()
        .map(|table| &table[keys::member_hash(key) as usize % table.len()])
}

impl AccessStatistics {
    fn of(key: &[u8]) -> Option<AccessStatistics> {
        AccessStatistics::in_entry(entry_of(key)?.load(Relaxed))
    }

    fn in_entry(entry: u32) -> Option<AccessStatistics> {
        let idle_ticks = CLOCK.load(Relaxed).wrapping_sub(entry >> 8) & CLOCK_MAX;
        (entry != 0).then(|| AccessStatistics {
            idle_ticks,
            count: (entry & 0xFF).saturating_sub(idle_ticks / DECAY_TICKS),
        })
    }
}

/// Notes an access to the key with this record key. `seed` has random bits.
#[inline]
pub(crate) fn touch(key: &[u8], writes: bool, seed: u64) {
    if STATE.load(Relaxed) & if writes { NOTES_WRITES } else { NOTES_READS } != 0 {
        note(key, seed);
    }
}

#[inline(never)]
fn note(key: &[u8], seed: u64) {
    let Some(entry) = entry_of(key) else { return };
    let before = entry.load(Relaxed);
    let count = AccessStatistics::in_entry(before).map_or(
        COUNT_FIRST,
        |AccessStatistics { count, .. }| {
            let odds = count.saturating_sub(COUNT_FIRST) * COUNT_FACTOR + 1;
            (count + u32::from(keys::mix(seed).is_multiple_of(odds.into()))).min(0xFF)
        },
    );
    // Threads that read a hot key then share its cache line. A lost race loses one access.
    let after = CLOCK.load(Relaxed) << 8 | count;
    if after != before {
        entry.store(after, Relaxed);
    }
}

/// `OBJECT IDLETIME`: 0 unless the policy notes accesses.
pub(crate) fn idle_seconds(key: &[u8]) -> u64 {
    let used = AccessStatistics::of(key).filter(|_| STATE.load(Relaxed) & NOTES_WRITES != 0);
    used.map_or(0, |it| u64::from(it.idle_ticks) * TICK_MS / 1_000)
}

/// `OBJECT FREQ`: the key's count. Unless the policy notes reads, it follows from samples. `None` = this process knows neither.
pub(crate) fn frequency(key: &[u8]) -> Option<u64> {
    if STATE.load(Relaxed) & NOTES_READS != 0 {
        return Some(AccessStatistics::of(key).map_or(0, |it| it.count.into()));
    }
    Some(match HOST.get()?.sampled_accesses(key) {
        0 => 0,
        accesses => {
            (u64::from(COUNT_FIRST) + (2 * accesses / u64::from(COUNT_FACTOR)).isqrt()).min(0xFF)
        }
    })
}

/// The command that evicts the keys with these record keys, as far as `policy` still allows it.
pub fn command(policy: Policy, keys: impl Iterator<Item = Bytes>) -> Bytes {
    let which = Bytes::from_static(if policy.is_volatile {
        b"volatile"
    } else {
        b"allkeys"
    });
    encode_command(
        Protocol::Resp2,
        0,
        &Vec::from_iter([Internal::Evict.arg(), which].into_iter().chain(keys)),
    )
}

/// The reply to [`command`]. A store sends that command only to itself, so the encoding needs no cluster version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Evicted {
    /// The number of keys that were removed.
    pub keys: u64,
}

impl Evicted {
    /// The first byte of the encoding. No other [answer](crate::answer) begins with it.
    const TAG: u8 = 3;

    fn encode(self) -> Bytes {
        [&[Self::TAG][..], &self.keys.to_be_bytes()].concat().into()
    }

    /// Reads a reply; `None` if it is an error.
    pub fn parse(reply: &[u8]) -> Option<Evicted> {
        let keys = reply.strip_prefix(&[Self::TAG])?.try_into().ok()?;
        Some(Evicted {
            keys: u64::from_be_bytes(keys),
        })
    }
}

/// `\0EVICT volatile|allkeys record-key …`: answers [`Evicted`]. The elements of the keys become garbage.
pub(crate) fn evict(call: &mut Call<'_, '_>) -> Outcome {
    let (is_volatile, mut evicted) = (call.args[1] == "volatile", 0);
    for key in &call.args[2..] {
        let value = call
            .contains(key)
            .then(|| call.txn.get(key))
            .flatten()
            .map(Value::parse);
        // The sweep removes keys that have expired, with another event.
        if value.is_some_and(|it| {
            !it.is_expired(call.context.now_ms) && (!is_volatile || it.expires_at_ms.is_some())
        }) {
            call.delete(key.clone());
            events::note(call.txn, Classes::EVICTED, "evicted", key);
            evicted += 1;
        }
    }
    Ok(Evicted { keys: evicted }.encode())
}
