//! Which keys the clients of this node may have in their caches, and how they hear that those have changed.
//!
//! A client that [tracks](crate::session) keys is told of each key that it has read, once, when the key is written: it may
//! read it again then. A client that listens to prefixes is told of every written key with one of them. As in Redis, the
//! databases are not told apart, except that a confined user hears only of its own.
//!
//! Invariant: a key is [remembered](TrackedKeys::read) before it is read. So a write after the read finds it here.
//! What a script reads is known only afterwards. Then [`LastWriteStamp`]s say whether a key may have been written meanwhile.

use super::database_filter::ConfinedConnections;
use crate::session::ClientHandle;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseSet};
use rangekv_model_redis::script::memory_max;
use rangekv_proto::varint;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Memory of a remembered key besides its own bytes.
const KEY_BYTES: usize = 200;

/// Keys share so many [`LastWriteStamp`]s, by their hashes.
const STAMPS: usize = 1 << 14;

/// A client that tracks keys.
pub struct TrackingClient {
    /// The connection that has read the keys.
    pub client: Arc<ClientHandle>,
    /// Its id if it does not want to hear of its own writes; otherwise 0.
    pub author: u64,
    /// It hears of all keys with one of these prefixes; `None`: of the keys that it has read.
    pub prefixes: Option<BTreeSet<Bytes>>,
}

/// The keys that this node's clients may have cached, for the invalidations of `CLIENT TRACKING`.
#[derive(Default)]
pub struct TrackedKeys {
    clients: AtomicUsize,
    table: Mutex<TrackingTable>,
}

#[derive(Default)]
struct TrackingTable {
    clients: BTreeMap<u64, TrackingClient>,
    /// Clients that have read a key.
    keys: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The databases in which `keys` may have been read.
    databases: DatabaseSet,
    /// At least the memory of `keys`. Removals count only when it is added up again.
    bytes: usize,
    /// `tracking-table-max-keys`; 0 = only memory bounds the keys.
    keys_max: usize,
    /// Counts the writes that this node has heard of.
    clock: u64,
    /// When any key may have been written, by `clock`.
    all_written_at: u64,
    /// Empty until a client runs a script.
    stamps: Vec<LastWriteStamp>,
}

/// When the keys with one hash were last written, by [`TrackingTable::clock`]. It errs only towards later, like CockroachDB's
/// timestamp cache.
#[derive(Clone, Copy, Default)]
struct LastWriteStamp {
    at: u64,
    /// The client with `NOLOOP` that wrote then; otherwise 0.
    author: u64,
    /// The last write that was not by `author`.
    by_other_at: u64,
}

/// Sizes of the table, for `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrackingMetrics {
    /// Keys that clients have read.
    pub keys: usize,
    /// The same, once for each client.
    pub items: usize,
    /// Prefixes that clients listen to.
    pub prefixes: usize,
}

impl TrackedKeys {
    /// Number of clients that track keys.
    pub fn clients(&self) -> usize {
        self.clients.load(Ordering::Relaxed)
    }

    /// The client tracks keys from now on, or in another way.
    pub fn add(&self, tracker: TrackingClient) {
        let mut table = self.table.lock();
        table.clients.insert(tracker.client.id, tracker);
        self.clients.store(table.clients.len(), Ordering::Relaxed);
    }

    /// The client no longer tracks keys.
    pub fn remove(&self, id: u64) {
        let mut table = self.table.lock();
        table.clients.remove(&id);
        if table.clients.is_empty() {
            table.keys.clear();
            table.databases = DatabaseSet::NONE;
        }
        self.clients.store(table.clients.len(), Ordering::Relaxed);
    }

    /// The client is about to read these user keys, in some of `databases`.
    pub fn read<'k>(&self, id: u64, databases: DatabaseSet, keys: impl Iterator<Item = &'k Bytes>) {
        let mut table = self.table.lock();
        table.databases = table.databases.union(databases);
        for key in keys {
            match table.keys.get_mut(key) {
                Some(readers) => {
                    readers.insert(id);
                }
                None => {
                    // A copy: a slice would keep the whole buffer in which it was received.
                    let key = Bytes::copy_from_slice(key);
                    table.bytes += KEY_BYTES + key.len();
                    table.keys.insert(key, BTreeSet::from([id]));
                }
            }
        }
        let mut bytes_max = memory_max();
        if table.bytes > bytes_max {
            table.bytes = table.keys.keys().map(|key| KEY_BYTES + key.len()).sum();
            // So that they are not added up for each further key.
            bytes_max -= bytes_max / 8;
        }
        table.evict(bytes_max);
    }

    /// Remembers at most so many keys from now on; 0 = no limit. Keys beyond that count as changed.
    pub fn set_keys_max(&self, keys_max: usize) {
        let mut table = self.table.lock();
        table.keys_max = keys_max;
        table.evict(usize::MAX);
    }

    /// The moment before a script is sent, for [`has_read`](Self::has_read).
    pub fn now(&self) -> u64 {
        let mut table = self.table.lock();
        table.stamps.resize(STAMPS, LastWriteStamp::default());
        table.clock
    }

    /// The client has read these user keys at some moment after `since`. It is told at once of those that may have been
    /// written since then.
    pub fn has_read(&self, id: u64, keys: &[Bytes], since: u64) {
        // First, so that no write falls between the two steps. A script may select any database.
        self.read(id, DatabaseSet::ALL, keys.iter());
        let mut table = self.table.lock();
        let author = table.clients.get(&id).map_or(0, |tracker| tracker.author);
        for key in keys {
            if table.written_at(key, author) <= since {
                continue;
            }
            let Some(readers) = table.keys.get_mut(key) else {
                continue;
            };
            let is_untold = readers.remove(&id);
            if readers.is_empty() {
                table.keys.remove(key);
            }
            if is_untold {
                table.tell(&Bytes::copy_from_slice(key), BTreeSet::from([id]));
            }
        }
    }

    /// Lock keys were written. A client that does not hear of its own write is still told of the next one by another.
    pub(super) fn written(&self, mut lock_keys: Bytes, confined: &ConfinedConnections) {
        let sees = |id: u64, db: u8, key: &[u8]| confined.allows(id, |it| it.cover_key_in(db, key));
        let mut table = self.table.lock();
        let mut all = BTreeSet::new();
        while let Some((lock_key, author)) =
            take_name(&mut lock_keys).zip(varint::take(&mut lock_keys).ok())
        {
            if let Some((_, db, key)) = keys::decode(&lock_key) {
                all.insert((Bytes::copy_from_slice(&key), author, db.number));
            }
        }
        for (key, author, db) in &all {
            table.stamp(key, *author);
            let Some(readers) = table.keys.remove(key) else {
                continue;
            };
            let is_author = |id: &u64| {
                let tracker = table.clients.get(id);
                *author != 0 && tracker.is_some_and(|tracker| tracker.author == *author)
            };
            let is_untold = |id: &u64| is_author(id) || !sees(*id, *db, key);
            let (untold, readers): (BTreeSet<u64>, _) = readers.into_iter().partition(is_untold);
            if !untold.is_empty() {
                table.keys.insert(key.clone(), untold);
            }
            table.tell(key, readers);
        }
        for tracker in table.clients.values() {
            let Some(prefixes) = &tracker.prefixes else {
                continue;
            };
            let wanted = all.iter().filter(|(key, author, db)| {
                let is_own = *author != 0 && tracker.author == *author;
                !is_own && has_prefix(prefixes, key) && sees(tracker.client.id, *db, key)
            });
            let mut wanted: Vec<Bytes> = wanted.map(|(key, ..)| key.clone()).collect();
            wanted.dedup();
            if !wanted.is_empty() {
                tracker.client.leave_change(Some(wanted));
            }
        }
    }

    /// Anything may have been written between the bounds of a range.
    pub(super) fn taken_over(&self, mut bounds: Bytes, confined: &ConfinedConnections) {
        let (start, end) = (take_name(&mut bounds), take_name(&mut bounds));
        let (start, end) = (start.unwrap_or_default(), end.unwrap_or_default());
        let mut table = self.table.lock();
        let slots = slots_between(table.databases, &start, &end);
        table.stamp_all();
        let told = table.clients_of(DatabaseSet::touched_by(&start, &end), confined);
        let is_here = |key: &[u8]| {
            let slot = keys::slot(key);
            slots.iter().any(|it| it.contains(&slot))
        };
        for (key, readers) in table.take_readers(&told, is_here) {
            table.tell(&key, readers);
        }
        let listeners = told.iter().map(|id| &table.clients[id]);
        let listeners = listeners.filter(|tracker| tracker.prefixes.is_some());
        listeners.for_each(|tracker| tracker.client.leave_change(None));
    }

    /// The keys of a database, or of all, are being removed. Every client hears of it, unless its user is confined to other databases.
    pub(super) fn flushed(&self, db: Option<u8>, confined: &ConfinedConnections) {
        let mut table = self.table.lock();
        table.stamp_all();
        let databases = db.map_or(DatabaseSet::ALL, |db| DatabaseSet::from_iter([db]));
        let told = table.clients_of(databases, confined);
        table.take_readers(&told, |_| true);
        for id in told {
            table.clients[&id].client.leave_change(None);
        }
    }

    /// Changes may have been missed. Clients that have nothing in their caches need not know.
    pub(super) fn forget_all(&self) {
        let mut table = self.table.lock();
        table.stamp_all();
        let keys = std::mem::take(&mut table.keys);
        let readers: BTreeSet<u64> = keys.into_values().flatten().collect();
        for (id, tracker) in &table.clients {
            if tracker.prefixes.is_some() || readers.contains(id) {
                tracker.client.leave_change(None);
            }
        }
    }

    /// The current sizes.
    pub fn metrics(&self) -> TrackingMetrics {
        let table = self.table.lock();
        let clients = table.clients.values();
        let prefixes = clients.filter_map(|tracker| tracker.prefixes.as_ref());
        TrackingMetrics {
            keys: table.keys.len(),
            items: table.keys.values().map(BTreeSet::len).sum(),
            prefixes: prefixes.flatten().collect::<BTreeSet<_>>().len(),
        }
    }
}

/// No prefix of a client begins with another one.
fn has_prefix(prefixes: &BTreeSet<Bytes>, key: &Bytes) -> bool {
    let nearest = prefixes.range::<Bytes, _>(..=key).next_back();
    nearest.is_some_and(|prefix| key.starts_with(prefix))
}

fn take_name(from: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(varint::take(from).ok()?).ok()?;
    (length <= from.len()).then(|| from.split_to(length))
}

fn stamp_index(key: &[u8]) -> usize {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish() as usize % STAMPS
}

impl TrackingTable {
    /// The clients that may use any of `databases`.
    fn clients_of(&self, databases: DatabaseSet, confined: &ConfinedConnections) -> BTreeSet<u64> {
        let may_use = |rights: &AclRights| databases.iter().any(|db| rights.allow_database(db));
        let clients = self.clients.keys().copied();
        clients.filter(|id| confined.allows(*id, may_use)).collect()
    }

    /// Forgets that these clients have read some keys. Returns each key with those of them that had.
    fn take_readers(
        &mut self,
        clients: &BTreeSet<u64>,
        is_meant: impl Fn(&[u8]) -> bool,
    ) -> Vec<(Bytes, BTreeSet<u64>)> {
        let (mut taken, known) = (Vec::new(), &self.clients);
        if clients.is_empty() {
            return taken;
        }
        self.keys.retain(|key, readers| {
            if is_meant(key) {
                taken.push((key.clone(), &*readers & clients));
                readers.retain(|id| !clients.contains(id) && known.contains_key(id));
            }
            !readers.is_empty()
        });
        taken
    }

    /// Invalidates keys until the table is within its bounds.
    fn evict(&mut self, bytes_max: usize) {
        while (1..self.keys.len()).contains(&self.keys_max) || self.bytes > bytes_max {
            let Some((key, readers)) = self.keys.pop_first() else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(KEY_BYTES + key.len());
            self.tell(&key, readers);
        }
    }

    /// Notes that a key was written.
    fn stamp(&mut self, key: &[u8], author: u64) {
        if self.stamps.is_empty() {
            return;
        }
        self.clock += 1;
        let stamp = &mut self.stamps[stamp_index(key)];
        if stamp.author != author {
            stamp.by_other_at = stamp.at;
        }
        (stamp.at, stamp.author) = (self.clock, author);
    }

    /// Notes that any key may have been written.
    fn stamp_all(&mut self) {
        self.clock += 1;
        self.all_written_at = self.clock;
    }

    /// When a key may last have been written. Writes of `author` don't count, unless that is 0.
    fn written_at(&self, key: &[u8], author: u64) -> u64 {
        let at = match self.stamps.get(stamp_index(key)) {
            Some(stamp) if author != 0 && stamp.author == author => stamp.by_other_at,
            Some(stamp) => stamp.at,
            None => u64::MAX,
        };
        at.max(self.all_written_at)
    }

    /// A key has changed.
    fn tell(&self, key: &Bytes, readers: BTreeSet<u64>) {
        for id in readers {
            // Others have stopped to track keys.
            if let Some(tracker) = self.clients.get(&id).filter(|c| c.prefixes.is_none()) {
                tracker.client.leave_change(Some(vec![key.clone()]));
            }
        }
    }
}

/// The slots that a range has of each of `databases`.
fn slots_between(databases: DatabaseSet, start: &[u8], end: &[u8]) -> Vec<RangeInclusive<u16>> {
    let slots = databases.iter().map(Database::new).filter_map(|db| {
        let span = db.span();
        let end = if end.is_empty() { &span.end[..] } else { end };
        (*start < span.end[..] && span.start[..] < *end)
            .then(|| db.slot_at(start)..=db.slot_at(end))
    });
    slots.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_slots_of_each_database_that_it_touches() {
        let at = |db, slot| Database::new(db).slot_start(slot);
        let (all, first) = (DatabaseSet::ALL, DatabaseSet::from_iter([0]));
        let rest = 9..=keys::SLOTS;
        assert_eq!(slots_between(first, &at(0, 9), b""), [rest]);
        assert_eq!(
            slots_between(all, &at(0, 9), &at(1, 5)),
            [9..=keys::SLOTS, 0..=5]
        );
        assert_eq!(
            slots_between(all, &at(254, 9), b""),
            [9..=keys::SLOTS, 0..=keys::SLOTS]
        );
        assert!(slots_between(all, b"\x30", b"").is_empty());
    }
}
