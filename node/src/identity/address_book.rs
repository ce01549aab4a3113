//! The address book: addresses of the cluster's stores, as last heard. It is kept on disk, so that a
//! restarted store finds another store to ask.
//!
//! Invariant: an entry never goes back to an earlier start of its store. A store that has moved names its new
//! address itself, and the placement driver may go on naming the old one until the store has registered.

use super::FORMAT;
use super::atomic_file::{self, DurableFileError};
use crate::rpc::Peer;
use crate::world::DataDirFiles;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use rangekv_pd::state::StoreState;
use rangekv_proto::internal::{StoreAddress, StoreRecord};
use rangekv_proto::{StoreId, store_names};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The addresses of a store. Empty addresses are unknown yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressBookEntry {
    /// The administrator's name for it.
    pub name: String,
    /// Of the data directory that is registered under this id; 0 = none is yet.
    #[serde(default)]
    pub incarnation: u64,
    /// Where other stores reach it.
    pub grpc: String,
    /// Where Redis clients reach it.
    pub redis: String,
    /// Where DynamoDB clients reach it.
    pub dynamo: String,
    /// Its status HTTP.
    pub http: String,
    /// How often its process had started when it had these addresses; 0 = unknown.
    #[serde(default)]
    pub starts: u32,
    /// It is a founder that has not come in time.
    #[serde(default)]
    pub is_given_up: bool,
}

impl AddressBookEntry {
    /// Whether majorities of stores count it: it has a Redis frontend, or its frontends are not known yet. A new store knows only the
    /// gRPC addresses of the others, and would else be a majority by itself.
    pub(crate) fn is_counted(&self) -> bool {
        !self.is_given_up && (self.incarnation == 0 || !self.redis.is_empty())
    }
}

impl From<&StoreRecord> for AddressBookEntry {
    fn from(r: &StoreRecord) -> Self {
        AddressBookEntry {
            name: r.name.clone(),
            incarnation: r.incarnation,
            grpc: r.grpc_address.clone(),
            redis: r.redis_address.clone(),
            dynamo: r.dynamo_address.clone(),
            http: r.http_address.clone(),
            starts: r.starts,
            is_given_up: false,
        }
    }
}

/// The `known` stores, and then the `registered` ones that are not removed. Collected into a map, the registry's entry wins.
pub(crate) fn with_registered(
    known: BTreeMap<StoreId, AddressBookEntry>,
    registered: &[StoreRecord],
) -> impl Iterator<Item = (StoreId, AddressBookEntry)> {
    let is_present = |s: &&StoreRecord| StoreState::of(s) != StoreState::Removed;
    let present = registered.iter().filter(is_present);
    known
        .into_iter()
        .chain(present.map(|s| (StoreId(s.store), s.into())))
}

/// A store of [`AddressBook::all`], as other processes are told of it.
pub(crate) fn store_address((store, entry): (StoreId, AddressBookEntry)) -> StoreAddress {
    StoreAddress {
        store: store.0,
        name: entry.name,
        grpc_address: entry.grpc,
    }
}

/// All known stores by id, this one included.
pub struct AddressBook {
    files: Arc<dyn DataDirFiles>,
    entries: RwLock<BTreeMap<u64, AddressBookEntry>>,
    /// Locked before `entries` are changed, until the file is written. So readers never wait for the disk.
    writing: Mutex<()>,
    /// How often this store's process has started, now included.
    starts: u32,
    /// The last write of the file has failed.
    is_behind: AtomicBool,
    /// See [`name_ids`](Self::name_ids).
    names_ids: bool,
}

impl AddressBook {
    /// Reads what was kept in `files`.
    pub fn open(files: Arc<dyn DataDirFiles>) -> Result<Self, DurableFileError> {
        let entries = atomic_file::read_or_copy(&*files, "stores", FORMAT)?.unwrap_or_default();
        Ok(AddressBook {
            files,
            entries: RwLock::new(entries),
            writing: Mutex::default(),
            starts: 1,
            is_behind: AtomicBool::new(false),
            names_ids: false,
        })
    }

    /// Has the whole process print the ids of stores as the [names](store_names) in this book, also those that it learns later.
    pub fn name_ids(mut self) -> Self {
        self.names_ids = true;
        for (id, entry) in self.entries.get_mut() {
            store_names::set(StoreId(*id), &entry.name);
        }
        self
    }

    /// Counts a start of this store's process. `me`: its id, once it has one.
    pub fn count_start(mut self, me: Option<StoreId>) -> Result<Self, DurableFileError> {
        let entries = self.entries.get_mut();
        if let Some(me) = me.and_then(|me| entries.get_mut(&me.0)) {
            me.starts = me.starts.saturating_add(1);
            self.starts = me.starts;
            atomic_file::write(&*self.files, "stores", FORMAT, entries)?;
        }
        Ok(self)
    }

    /// How often this store's process has started, now included.
    pub fn starts(&self) -> u32 {
        self.starts
    }

    /// Where other stores reach `store`.
    pub fn grpc(&self, store: StoreId) -> Option<String> {
        let entries = self.entries.read();
        Some(entries.get(&store.0)?.grpc.clone()).filter(|a| !a.is_empty())
    }

    /// The address and the name of `store`.
    pub fn peer(&self, store: StoreId) -> Option<Peer> {
        let entry = self.get(store).filter(|entry| !entry.grpc.is_empty())?;
        Some(Peer::named(&entry.name, &entry.grpc))
    }

    /// Whether the store called `name` can be `store`. A store that has just joined is not in the book yet, under
    /// neither its id nor its name.
    pub fn may_be(&self, store: StoreId, name: &str) -> bool {
        let entries = self.entries.read();
        match entries.get(&store.0) {
            Some(entry) => entry.name == name,
            None => entries.values().all(|entry| entry.name != name),
        }
    }

    /// What is known of `store`.
    pub fn get(&self, store: StoreId) -> Option<AddressBookEntry> {
        self.entries.read().get(&store.0).cloned()
    }

    /// Everyone.
    pub fn all(&self) -> BTreeMap<StoreId, AddressBookEntry> {
        let entries = self.entries.read();
        BTreeMap::from_iter(entries.iter().map(|(id, e)| (StoreId(*id), e.clone())))
    }

    /// The ids of all stores but `me`.
    pub fn others(&self, me: StoreId) -> Vec<StoreId> {
        let entries = self.entries.read();
        let ids = entries.keys().map(|id| StoreId(*id));
        ids.filter(|id| *id != me).collect()
    }

    /// Takes over what is newer, keeps it on disk; returns whether anything changed.
    /// Updates from an earlier start are ignored. Empty addresses never replace known ones.
    pub fn update(
        &self,
        updates: impl IntoIterator<Item = (StoreId, AddressBookEntry)>,
    ) -> Result<bool, DurableFileError> {
        let (_writing, mut entries) = (self.writing.lock(), self.entries.write());
        let mut changed = false;
        for (id, new) in updates {
            let entry = entries.entry(id.0).or_default();
            if new.starts != 0 && new.starts < entry.starts {
                continue;
            }
            let mut merged = entry.clone();
            merged.starts = merged.starts.max(new.starts);
            merged.is_given_up = new.is_given_up;
            if new.incarnation != 0 {
                merged.incarnation = new.incarnation;
            }
            for (old, new) in [
                (&mut merged.name, new.name),
                (&mut merged.grpc, new.grpc),
                (&mut merged.redis, new.redis),
                (&mut merged.dynamo, new.dynamo),
                (&mut merged.http, new.http),
            ] {
                if !new.is_empty() {
                    *old = new;
                }
            }
            if self.names_ids && entry.name != merged.name {
                store_names::set(id, &merged.name);
            }
            changed |= *entry != merged;
            *entry = merged;
        }
        if changed || self.is_behind.load(Relaxed) {
            self.write(entries)?;
        }
        Ok(changed)
    }

    /// Has majorities of stores leave out those that are absent and were never met, until the next [`update`](Self::update) of each.
    /// Does nothing if they are half of all nodes or more, since the rest would then be a majority by itself.
    pub fn give_up(&self, is_absent: impl Fn(StoreId) -> bool) -> Result<(), DurableFileError> {
        let (_writing, mut entries) = (self.writing.lock(), self.entries.write());
        let nodes = entries.len();
        let never_met = entries.iter_mut().filter(|it| it.1.incarnation == 0);
        let absent = Vec::from_iter(never_met.filter(|it| is_absent(StoreId(*it.0))));
        if 2 * absent.len() >= nodes || absent.iter().all(|it| it.1.is_given_up) {
            return Ok(());
        }
        for (_, entry) in absent {
            tracing::warn!(
                name = entry.name,
                "a node that has not registered is given up"
            );
            entry.is_given_up = true;
        }
        self.write(entries)
    }

    /// Forgets a store that was removed from the cluster.
    pub fn remove(&self, store: StoreId) -> Result<(), DurableFileError> {
        let (_writing, mut entries) = (self.writing.lock(), self.entries.write());
        match entries.remove(&store.0) {
            Some(_) => self.write(entries),
            None => Ok(()),
        }
    }

    fn write(
        &self,
        entries: RwLockWriteGuard<'_, BTreeMap<u64, AddressBookEntry>>,
    ) -> Result<(), DurableFileError> {
        let entries = RwLockWriteGuard::downgrade(entries);
        let written = atomic_file::write(&*self.files, "stores", FORMAT, &*entries);
        self.is_behind.store(written.is_err(), Relaxed);
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_addresses_and_lets_no_empty_one_replace_them() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::identity::DataDir::open(dir.path()).unwrap().files;
        let book = AddressBook::open(files.clone()).unwrap();
        let entry = |grpc: &str, redis: &str| AddressBookEntry {
            name: "n2".into(),
            grpc: grpc.into(),
            redis: redis.into(),
            ..AddressBookEntry::default()
        };
        assert!(book.update([(StoreId(2), entry("b:50051", ""))]).unwrap());
        assert!(book.update([(StoreId(2), entry("", "b:6379"))]).unwrap());
        assert!(
            !book
                .update([(StoreId(2), entry("b:50051", "b:6379"))])
                .unwrap()
        );
        let book = AddressBook::open(files.clone()).unwrap();
        assert_eq!(book.grpc(StoreId(2)).as_deref(), Some("b:50051"));
        assert_eq!(book.get(StoreId(2)).unwrap().redis, "b:6379");
        assert_eq!(book.grpc(StoreId(3)), None);
        book.remove(StoreId(2)).unwrap();
        assert!(AddressBook::open(files.clone()).unwrap().all().is_empty());
    }

    #[test]
    fn only_a_minority_is_given_up_and_only_until_it_is_heard_of() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::identity::DataDir::open(dir.path()).unwrap().files;
        let counted = || {
            let kept = AddressBook::open(files.clone()).unwrap().all();
            kept.values().filter(|it| it.is_counted()).count()
        };
        let book = AddressBook::open(files.clone()).unwrap();
        let unknown = AddressBookEntry {
            grpc: "a:50051".into(),
            ..AddressBookEntry::default()
        };
        let update_of = |id| (StoreId(id), unknown.clone());
        book.update((1..=4).map(update_of)).unwrap();
        book.give_up(|id| id.0 > 2).unwrap();
        assert_eq!(counted(), 4);
        book.give_up(|id| id.0 > 3).unwrap();
        assert_eq!(counted(), 3);
        book.update([update_of(4)]).unwrap();
        assert_eq!(counted(), 4);
    }

    #[test]
    fn a_failed_write_is_made_again() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::identity::DataDir::open(dir.path()).unwrap().files;
        let book = AddressBook::open(files.clone()).unwrap();
        let updates = [(
            StoreId(2),
            AddressBookEntry {
                starts: 1,
                ..AddressBookEntry::default()
            },
        )];
        std::fs::create_dir(dir.path().join("STORES.tmp")).unwrap();
        book.update(updates.clone()).unwrap_err();
        std::fs::remove_dir(dir.path().join("STORES.tmp")).unwrap();
        book.update(updates).unwrap();
        assert_eq!(AddressBook::open(files).unwrap().all(), book.all());
    }

    #[test]
    fn an_address_of_an_earlier_start_replaces_none() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::identity::DataDir::open(dir.path()).unwrap().files;
        let open = || {
            let book = AddressBook::open(files.clone()).unwrap();
            book.count_start(Some(StoreId(1))).unwrap()
        };
        let entry = |grpc: &str, starts| AddressBookEntry {
            grpc: grpc.into(),
            starts,
            ..AddressBookEntry::default()
        };
        let book = open();
        assert_eq!(book.starts(), 1, "a store without a place");
        let (me, other) = (StoreId(1), StoreId(2));
        let registered = [(me, entry("a", 1)), (other, entry("old", 4))];
        assert!(book.update(registered.clone()).unwrap());
        assert!(book.update([(other, entry("new", 5))]).unwrap());
        let book = open();
        assert_eq!(book.starts(), 2);
        assert!(!book.update(registered).unwrap());
        assert_eq!(book.grpc(other).as_deref(), Some("new"));
        // A version that doesn't count says 0.
        assert!(book.update([(other, entry("newer", 0))]).unwrap());
        assert_eq!(open().starts(), 3);
    }
}
