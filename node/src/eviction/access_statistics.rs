//! When and how often keys were used: a table by the hash of the key, of which each store has a copy.
//!
//! An entry has the time of the last access in its upper 24 bits, and a logarithmic count of accesses in the lower 8, as in Redis. Keys with the same
//! place share an entry, so a key may seem newer than it is. Copies merge by the later time and the higher count.
//!
//! The times are those of a clock that all stores share. It runs as the store's monotonic clock does, and jumps forward to the clock of any
//! other store. So a wrong wall clock changes nothing.

use parking_lot::Mutex;
use rangekv_model_redis::eviction::EvictionOrder::{
    self, Expiry, LeastFrequentlyUsed, LeastRecentlyModified, LeastRecentlyUsed, Random,
};
use rangekv_model_redis::layout::keys;
use rangekv_proto::internal::Accesses;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// The unit of an entry's time, which wraps after 19 days.
const TICK_MS: u64 = 100;
const TICKS_MAX: u32 = (1 << 24) - 1;

/// The count of a key that was used once. Each further step takes ten more accesses than the one before, and an idle minute takes one off.
const COUNT_FIRST: u32 = 5;
const COUNT_FACTOR: u32 = 10;
const DECAY_TICKS: u32 = (60_000 / TICK_MS) as u32;

/// The entries of one message. The other stores don't hear of further accesses between two reports.
const ENTRIES_MAX: usize = 1 << 16;
/// A page covers at most so many entries, used or not.
const PAGE_ENTRIES: usize = 1 << 22;

/// A hash table of when and how often keys were used, for LRU and LFU eviction.
#[derive(Default)]
pub(super) struct AccessStatistics {
    /// A hash has so many bits more than an index into the table.
    shift: u32,
    table: OnceLock<Box<[AtomicU32]>>,
    clock_ms: AtomicU64,
    /// How far the clock is ahead of the store's uptime.
    ahead_ms: AtomicU64,
    unreported: Mutex<Vec<u64>>,
}

/// An entry at one moment.
#[derive(Clone, Copy)]
pub(super) struct KeyAccessStats {
    /// Of the last access. It does not wrap, and is above 0.
    tick: u64,
    pub count: u32,
}

impl KeyAccessStats {
    fn encode(self) -> u32 {
        (self.tick as u32) << 8 | self.count
    }
}

/// The count that a key has after about so many accesses.
pub(super) fn count_after(accesses: u64) -> u64 {
    match accesses {
        0 => 0,
        _ => (u64::from(COUNT_FIRST) + (2 * accesses / u64::from(COUNT_FACTOR)).isqrt()).min(0xFF),
    }
}

fn hash(key: &[u8]) -> u32 {
    keys::member_hash(key) as u32
}

impl AccessStatistics {
    /// The table takes the power of two up to `table_bytes`, and between 256 KiB and 256 MiB.
    pub fn new(table_bytes: u64) -> Self {
        let entries = table_bytes.clamp(256 << 10, 256 << 20) / size_of::<AtomicU32>() as u64;
        Self {
            shift: u32::BITS - entries.ilog2(),
            ..Self::default()
        }
    }

    /// To be called at least once in a tick.
    pub fn set_time(&self, uptime_ms: u64) {
        let (ahead_ms, heard_ms) = (&self.ahead_ms, self.clock_ms.load(Relaxed));
        ahead_ms.fetch_max(heard_ms.saturating_sub(uptime_ms), Relaxed);
        self.clock_ms
            .fetch_max(uptime_ms + ahead_ms.load(Relaxed), Relaxed);
    }

    /// It begins after one wrap, so that all entries lie in its past.
    fn tick(&self) -> u64 {
        self.clock_ms.load(Relaxed) / TICK_MS + u64::from(TICKS_MAX) + 1
    }

    /// The first call makes it, which may take a tenth of a second.
    pub fn table(&self) -> &[AtomicU32] {
        let entries = (0..=u32::MAX >> self.shift).map(|_| AtomicU32::new(0));
        self.table.get_or_init(|| entries.collect())
    }

    fn entry(&self, hash: u32) -> &AtomicU32 {
        &self.table()[(hash >> self.shift) as usize]
    }

    fn decode(&self, entry: u32) -> Option<KeyAccessStats> {
        let now = self.tick();
        let idle = (now as u32).wrapping_sub(entry >> 8) & TICKS_MAX;
        let count = (entry & 0xFF).saturating_sub(idle / DECAY_TICKS);
        (entry != 0).then_some(KeyAccessStats {
            tick: now - u64::from(idle),
            count,
        })
    }

    pub fn of(&self, key: &[u8]) -> Option<KeyAccessStats> {
        self.decode(self.entry(hash(key)).load(Relaxed))
    }

    pub fn idle_ms(&self, key: &[u8]) -> u64 {
        self.of(key)
            .map_or(0, |it| (self.tick() - it.tick) * TICK_MS)
    }

    /// Low ranks are evicted first. All stores give a key the same rank, but for its last 16 bits, which break ties by `seed`.
    pub fn rank(
        &self,
        order: EvictionOrder,
        key: &[u8],
        expires_at_ms: Option<u64>,
        seed: u64,
    ) -> u64 {
        let rank = match order {
            LeastRecentlyUsed | LeastRecentlyModified => self.of(key).map(|it| it.tick),
            LeastFrequentlyUsed => self.of(key).map(|it| u64::from(it.count) << 40 | it.tick),
            Random => None,
            Expiry => return expires_at_ms.unwrap_or(u64::MAX),
        };
        rank.unwrap_or(0) << 16 | keys::mix(u64::from(hash(key)) ^ seed) >> 48
    }

    /// Notes an access at a leader. `seed` has random bits.
    #[inline(never)]
    pub fn note(&self, key: &[u8], seed: u64) {
        let hash = hash(key);
        let before = self.entry(hash).load(Relaxed);
        let count = self
            .decode(before)
            .map_or(COUNT_FIRST, |KeyAccessStats { count, .. }| {
                let odds = count.saturating_sub(COUNT_FIRST) * COUNT_FACTOR + 1;
                (count + u32::from(keys::mix(seed).is_multiple_of(odds.into()))).min(0xFF)
            });
        let tick = self.tick();
        let after = KeyAccessStats { tick, count }.encode();
        // Threads that read a hot key then share its cache line. A lost race loses one access.
        if after != before {
            self.entry(hash).store(after, Relaxed);
            let mut unreported = self.unreported.lock();
            if unreported.len() < ENTRIES_MAX {
                unreported.push(u64::from(hash) << 32 | u64::from(after));
            }
        }
    }

    /// Notes a write that a replica applies. Its leader may crash before it has reported the write.
    pub fn note_applied(&self, key: &[u8]) {
        let access = KeyAccessStats {
            tick: self.tick(),
            count: COUNT_FIRST,
        };
        self.merge_entry(self.entry(hash(key)), access.encode());
    }

    fn merge_entry(&self, own: &AtomicU32, theirs: u32) {
        let mut both = [own.load(Relaxed), theirs].map(|it| (self.decode(it), it));
        both.sort_by_key(|(access, _)| access.map(|it| it.tick));
        let [(earlier, _), (_, later)] = both;
        let count = earlier.map_or(0, |it| it.count);
        own.store(later.max(later & !0xFF | count), Relaxed);
    }

    /// Takes in the accesses of another store, whose table may have another size.
    pub fn merge(&self, accesses: &Accesses) {
        self.clock_ms.fetch_max(accesses.clock_ms, Relaxed);
        let unknown = !u32::MAX.unbounded_shl(accesses.unknown_bits);
        for entry in &accesses.entries {
            let [first, last] =
                [0, unknown].map(|low| (((entry >> 32) as u32 | low) >> self.shift) as usize);
            self.table()[first..=last]
                .iter()
                .for_each(|own| self.merge_entry(own, *entry as u32));
        }
    }

    /// Whether accesses will soon be left out of the next report.
    pub fn has_many_unreported(&self) -> bool {
        self.unreported.lock().len() > ENTRIES_MAX / 4
    }

    /// The accesses at this store since the last call.
    pub fn take_unreported(&self) -> Accesses {
        let entries = std::mem::take(&mut *self.unreported.lock());
        Accesses {
            entries,
            unknown_bits: 0,
            clock_ms: self.clock_ms.load(Relaxed),
        }
    }

    /// The used entries of the page that begins at this index, and its last entry in any case. `None` behind the table's end.
    pub fn page(&self, first: u32) -> Option<Accesses> {
        let rest = self.table.get()?.get(first as usize..)?;
        let page = rest.chunks(PAGE_ENTRIES).next()?;
        let entries = (u64::from(first)..)
            .zip(page)
            .map(|(at, entry)| (at, entry.load(Relaxed)));
        let last = u64::from(first) + page.len() as u64 - 1;
        let used = entries
            .filter(|(at, entry)| *entry != 0 || *at == last)
            .take(ENTRIES_MAX);
        Some(Accesses {
            entries: used
                .map(|(at, entry)| at << self.shift << 32 | u64::from(entry))
                .collect(),
            unknown_bits: self.shift,
            clock_ms: self.clock_ms.load(Relaxed),
        })
    }
}

/// The index at which the next page of another store's table begins.
pub(super) fn behind(page: &Accesses) -> Option<u32> {
    ((page.entries.last()? >> 32) as u32)
        .checked_shr(page.unknown_bits)?
        .checked_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_any_size_and_uptime_agree() {
        let leader = AccessStatistics::new(1 << 20);
        // The times of entries wrap between the two accesses.
        let wrap_ms = (u64::from(TICKS_MAX) + 1) * TICK_MS;
        for (key, at_ms) in [(b"old", wrap_ms - 2_000), (b"new", wrap_ms + 1_000)] {
            leader.set_time(at_ms);
            leader.note(key, 1);
        }
        let pages = Vec::from_iter(std::iter::successors(leader.page(0), |it| {
            leader.page(behind(it)?)
        }));
        for (bytes, messages) in [
            (0, &pages),
            (4 << 20, &pages),
            (0, &vec![leader.take_unreported()]),
        ] {
            let copy = AccessStatistics::new(bytes);
            messages.iter().for_each(|it| copy.merge(it));
            copy.set_time(0);
            copy.set_time(500);
            assert_eq!([b"old", b"new"].map(|key| copy.idle_ms(key)), [3_500, 500]);
            copy.note_applied(b"old");
            messages.iter().for_each(|it| copy.merge(it));
            assert_eq!(copy.idle_ms(b"old"), 0);
        }
    }
}
