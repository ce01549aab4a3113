//! This node's copy of the cluster metadata: Redis's users and settings, access keys, and what restores have closed.
//!
//! The metadata is one record of range 1. Frontends check requests against the copy, so no request waits for range 1.
//! The node that changes the record [spreads](MetadataCache::spread) it before it answers. Each node also reads the record
//! once a second. While range 1 has no leader, nodes compare their copies instead.
//!
//! Invariants:
//! - The revision of the copy only grows, also across restarts. If `ctl recover` has taken range 1 back, the newest copy
//!   is written to it again.
//! - **closed-until-confirmed**: a process that starts may have missed changes. Its copy counts only after range 1, or a
//!   node whose copy counts, or a majority of the stores has answered. A change is acknowledged when such a majority has
//!   it on disk. Stores that were all down or cut off while the cluster grew may take themselves for one, until they reach a newer store.
//!   So users and access keys also need a [`lease`].
//! - A new store keeps no copy on disk, and so is part of no majority, until it has registered and then read range 1. The others may have
//!   acknowledged changes without counting it, so it would else help a stale copy to a majority. A change counts all stores that
//!   had registered when it was written.

pub mod lease;

use super::identity::atomic_file::{self, DurableFileError};
use crate::Node;
use crate::admin::ClusterAdmin;
use crate::bugs::is_planted;
use crate::identity::address_book::{AddressBookEntry, with_registered};
use crate::world::{DataDirFiles, World};
use bytes::Bytes;
use futures::future::{join, join_all};
use lease::{LeaseWatcher, MetadataQuorum};
use parking_lot::Mutex;
use prost::Message;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::internal::placement_command::{Kind, ReadMetadata, WriteMetadata};
use rangekv_proto::internal::{MetadataCopy, MetadataSet, StoreRecord};
use rangekv_proto::{PeerCall, RequestError, Response, StoreId};
use rangekv_router::retry::RouterError;
use rangekv_router_redis::users::MetadataLease;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// The file has kept its first name, for older versions.
const KIND: &str = "credentials";
const FORMAT: u32 = 1;
/// How often range 1 is read, and how long another node may take to answer.
const PERIOD: Duration = Duration::from_secs(1);

/// A callback that gets each new copy, and whether the copy is confirmed.
type MetadataWatcher = Box<dyn Fn(&MetadataSet, bool) + Send>;

/// This node's copy of the cluster metadata: Redis's users and settings, access keys, and closed scopes.
pub struct MetadataCache {
    files: Arc<dyn DataDirFiles>,
    /// Whether copies are written to `files`.
    is_kept: AtomicBool,
    known: watch::Sender<CachedMetadata>,
    /// Locked while the copy is replaced, so that file and watchers get the revisions in order.
    watchers: Mutex<Vec<MetadataWatcher>>,
    lease: watch::Sender<MetadataLease>,
    /// The clock of the lease, once [`run`](Self::run) has begun.
    world: OnceLock<Arc<dyn World>>,
    /// Locked while the lease is renewed, so that they get the leases in order.
    lease_watchers: Mutex<Vec<LeaseWatcher>>,
}

#[derive(Clone, Default)]
struct CachedMetadata {
    set: Arc<MetadataSet>,
    is_confirmed: bool,
    /// The copy in the file.
    written: Option<Arc<MetadataSet>>,
}

impl CachedMetadata {
    fn is_on_disk(&self) -> bool {
        self.written
            .as_ref()
            .is_some_and(|it| it.revision == self.set.revision)
    }
}

impl MetadataCache {
    /// Reads the copy that was kept in `files`. It is not confirmed.
    pub fn open(files: Arc<dyn DataDirFiles>) -> Result<Arc<Self>, DurableFileError> {
        let path = atomic_file::path(&*files, KIND);
        let mut known = CachedMetadata::default();
        // Without its copy, this store is part of no majority until it has read range 1, like a new one.
        if let Some(text) = atomic_file::read_expendable::<String>(&*files, KIND, FORMAT)? {
            let set = unhex(&text).and_then(|bytes| MetadataSet::decode(&bytes[..]).ok());
            let Some(set) = set else {
                let why = "it holds no metadata".into();
                return Err(DurableFileError::Damaged { path, why });
            };
            known.set = Arc::new(set);
            known.written = Some(known.set.clone());
            known.is_confirmed = is_planted("revoked_user_returns");
        }
        Ok(Arc::new(MetadataCache {
            files,
            is_kept: AtomicBool::new(known.written.is_some()),
            known: watch::Sender::new(known),
            watchers: Mutex::default(),
            lease: watch::Sender::new(MetadataLease::default()),
            world: OnceLock::new(),
            lease_watchers: Mutex::default(),
        }))
    }

    /// The copy, which may be out of date if it is not confirmed.
    pub fn latest(&self) -> Arc<MetadataSet> {
        self.known().set
    }

    /// The copy that the next start of this store would have.
    pub fn durable(&self) -> Arc<MetadataSet> {
        self.known().written.unwrap_or_default()
    }

    /// The copy; `None` until it is confirmed.
    pub fn current(&self) -> Option<Arc<MetadataSet>> {
        let known = self.known.borrow();
        known.is_confirmed.then(|| known.set.clone())
    }

    /// The copy; `None` if it is not confirmed `within` this time.
    pub async fn confirmed(&self, world: &dyn World, within: Duration) -> Option<Arc<MetadataSet>> {
        if let Some(set) = self.current() {
            return Some(set);
        }
        let mut known = self.known.subscribe();
        let confirmed = world.timeout(within, known.wait_for(|known| known.is_confirmed));
        Some(confirmed.await?.ok()?.set.clone())
    }

    /// Tells `watcher` of the copy now, and of each later one before its change is acknowledged.
    pub fn watch(&self, watcher: MetadataWatcher) {
        let mut watchers = self.watchers.lock();
        let known = self.known();
        watcher(&known.set, known.is_confirmed);
        watchers.push(watcher);
    }

    /// Keeps the copy up to date until the process ends.
    pub async fn run(node: Arc<Node>) {
        let this = &node.metadata;
        this.world.get_or_init(|| node.world.clone());
        join(this.follow_range(&node), this.follow_stores(&node)).await;
    }

    /// Reads range 1 once a period. A starved node gets its answers late, so a read waits for as long as its answer would renew the lease.
    async fn follow_range(self: &Arc<Self>, node: &Node) {
        loop {
            let next = node.world.uptime() + PERIOD;
            if let Err(error) = self.read(node, lease::USABLE).await {
                tracing::debug!(%error, "range 1 does not tell the metadata");
            } else if let Err(error) = ClusterAdmin::of(node).end_own_fence().await {
                tracing::warn!(%error, "this store stays fenced for a restore");
            }
            node.world
                .sleep(next.saturating_sub(node.world.uptime()))
                .await;
        }
    }

    /// Compares copies with the other nodes, for as long as range 1 does not answer.
    async fn follow_stores(self: &Arc<Self>, node: &Node) {
        let mut was_usable = false;
        loop {
            node.world.sleep(PERIOD).await;
            if !self.is_current(&*node.world) && self.spread(node, &[]).await.is_some() {
                self.adopt_in_background(node, MetadataSet::default(), true)
                    .await;
            }
            let is_usable = self.is_usable(&*node.world);
            if std::mem::replace(&mut was_usable, is_usable) && !is_usable {
                tracing::warn!(
                    "too few nodes answer: users and access keys let nobody in until more do"
                );
            }
        }
    }

    /// Has a new store that has just registered keep its first copy. Asks range 1, each time for `within`, until it answers.
    pub(crate) async fn begin_to_keep(self: &Arc<Self>, node: &Node, within: Duration) {
        if self.is_kept.load(SeqCst) {
            return;
        }
        while let Err(error) = self.read(node, within).await {
            tracing::debug!(%error, "range 1 does not tell the first metadata");
            node.world.sleep(PERIOD).await;
        }
        self.is_kept.store(true, SeqCst);
        self.adopt_in_background(node, MetadataSet::default(), false)
            .await;
        if self.known().written.is_none() {
            tracing::error!("the first metadata can't be kept");
        }
    }

    /// Brings the copy up to date with range 1, and returns it.
    pub async fn read(
        self: &Arc<Self>,
        node: &Node,
        within: Duration,
    ) -> Result<Arc<MetadataSet>, RouterError> {
        let mine = self.known().set;
        let (known, asked) = (mine.revision, node.world.uptime());
        let read = Kind::ReadMetadata(ReadMetadata { known });
        // The main link may be full of writes for longer than the lease lasts.
        let reply = node.heartbeats.reports.read_placement(read, within).await?;
        let Some(stored) = reply.metadata else {
            return Err(RouterError::Invalid(reply.error));
        };
        if stored.revision < known {
            let set = MetadataSet::clone(&mine);
            self.write(node, stored.revision, set, within).await?;
        } else {
            let revision = stored.revision;
            self.adopt_in_background(node, stored, true).await;
            if self.latest().revision >= revision {
                self.renew(MetadataQuorum::PlacementRange, asked);
            }
        }
        Ok(self.known().set)
    }

    /// Replaces revision `expected` in range 1 by `set`. Returns false if another change came first.
    pub async fn write(
        self: &Arc<Self>,
        node: &Node,
        expected: u64,
        set: MetadataSet,
        within: Duration,
    ) -> Result<bool, RouterError> {
        let write = Kind::WriteMetadata(WriteMetadata {
            expected,
            set: Some(set.clone()),
        });
        let reply = node.client.placement_once(write, within).await?;
        let stored = reply.metadata.ok_or(RouterError::Invalid(reply.error))?;
        let is_written = stored == set;
        self.adopt_in_background(node, stored, true).await;
        Ok(is_written)
    }

    /// Compares copies with all nodes that answer; the newer one wins. If a majority of the stores has this copy, or a newer
    /// one, on disk, it returns the stores that lack it. The `registered` stores count even if no heartbeat has told of them yet.
    pub async fn spread(
        self: &Arc<Self>,
        node: &Node,
        registered: &[StoreRecord],
    ) -> Option<Vec<StoreId>> {
        let (message, began) = (Bytes::from(self.copy_above(0)), node.world.uptime());
        let ask = |store| {
            let asked = node.client.ask(store, PeerCall::Metadata(message.clone()));
            async move {
                let answer = node.world.timeout(PERIOD, asked).await?.ok()?;
                Some((store, MetadataCopy::decode(answer).ok()?))
            }
        };
        let answers = join_all(node.stores.others().into_iter().map(ask)).await;
        let (mut holders, mut newest, mut confirms) = (Vec::new(), MetadataSet::default(), false);
        let mut has_lease = false;
        for (store, copy) in answers.into_iter().flatten() {
            holders.extend(copy.on_disk.then_some(store));
            confirms |= copy.confirmed;
            has_lease |= copy.confirmed && !copy.lease_ended;
            let set = copy.set.unwrap_or_default();
            newest = std::cmp::max_by_key(newest, set, |set| set.revision);
        }
        let revision = newest.revision;
        self.adopt_in_background(node, newest, confirms).await;
        let me = node.identity.store_id();
        holders.extend(self.known().is_on_disk().then_some(me));
        let stores = BTreeMap::from_iter(with_registered(node.book.all(), registered));
        let lacking = Vec::from_iter(stores.keys().copied().filter(|it| !holders.contains(it)));
        if !is_sure_majority(&stores, &holders) || self.latest().revision < revision {
            return None;
        }
        if lacking.iter().any(|it| stores[it].is_counted()) {
            self.renew(MetadataQuorum::Majority { has_lease }, began);
        } else {
            self.renew(MetadataQuorum::AllStores, began);
        }
        Some(lacking)
    }

    /// Answers another node's [`spread`](Self::spread). May wait for the disk.
    pub fn answer(&self, message: &Bytes) -> Response {
        let theirs = MetadataCopy::decode(&message[..]);
        let theirs = theirs.map_err(|error| RequestError::Invalid(error.to_string()))?;
        let set = theirs.set.unwrap_or_default();
        let revision = set.revision;
        self.adopt(set, false);
        Ok(self.copy_above(revision).into())
    }

    fn known(&self) -> CachedMetadata {
        self.known.borrow().clone()
    }

    /// An encoded `MetadataCopy` for a node that has `revision`.
    fn copy_above(&self, revision: u64) -> Vec<u8> {
        let known = self.known();
        let copy = MetadataCopy {
            set: (known.set.revision > revision).then(|| MetadataSet::clone(&known.set)),
            confirmed: known.is_confirmed,
            on_disk: known.is_on_disk(),
            lease_ended: !self.world.get().is_some_and(|it| self.is_usable(&**it)),
        };
        copy.encode_to_vec()
    }

    /// As [`adopt`](Self::adopt), on a thread that may wait for the disk.
    async fn adopt_in_background(self: &Arc<Self>, node: &Node, set: MetadataSet, confirms: bool) {
        let this = self.clone();
        if let Err(error) = node.world.blocking(move || this.adopt(set, confirms)).await {
            tracing::debug!(%error, "new metadata was not taken over");
        }
    }

    /// Takes `set` over if it is newer than the copy.
    fn adopt(&self, set: MetadataSet, confirms: bool) {
        let watchers = self.watchers.lock();
        let mut known = self.known();
        let is_newer = set.revision > known.set.revision;
        let is_update = is_newer || confirms && !known.is_confirmed;
        if is_newer {
            known.set = Arc::new(set);
        }
        known.is_confirmed |= confirms;
        if is_update {
            for watcher in watchers.iter() {
                watcher(&known.set, known.is_confirmed);
            }
            self.known.send_replace(known.clone());
        }
        if self.is_kept.load(SeqCst) && !known.is_on_disk() {
            match atomic_file::write(&*self.files, KIND, FORMAT, &hex(&known.set.encode_to_vec())) {
                Ok(()) => self.known.send_modify(|it| it.written = Some(known.set)),
                Err(error) if is_update => tracing::error!(%error, "the metadata can't be kept"),
                Err(error) => tracing::debug!(%error, "the metadata still can't be kept"),
            }
        }
    }
}

/// Whether `holders` are sure to be a majority of the stores. Placement nodes, which have no Redis frontend, don't count: stores are to serve
/// without them. A node whose frontends are not known yet may be either, so it only raises the number that is needed.
fn is_sure_majority(book: &BTreeMap<StoreId, AddressBookEntry>, holders: &[StoreId]) -> bool {
    let holders = holders.iter().filter_map(|it| book.get(it));
    let stores = book.values().filter(|it| it.is_counted());
    2 * holders.filter(|it| !it.redis.is_empty()).count() > stores.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_is_one_whatever_the_unknown_nodes_are() {
        let entry = |incarnation, redis: &str| AddressBookEntry {
            incarnation,
            redis: redis.into(),
            ..AddressBookEntry::default()
        };
        let (store, placement, unknown) = (entry(7, "a:6379"), entry(7, ""), entry(0, ""));
        let has_majority = |nodes: [&AddressBookEntry; 3], holders: u64| {
            let book = (1..).map(StoreId).zip(nodes.map(AddressBookEntry::clone));
            is_sure_majority(&book.collect(), &Vec::from_iter((1..=holders).map(StoreId)))
        };
        assert!(!has_majority([&store, &unknown, &unknown], 1));
        assert!(!has_majority([&store, &unknown, &unknown], 2));
        assert!(has_majority([&store, &store, &unknown], 2));
        assert!(has_majority([&store, &placement, &placement], 1));
        assert!(!has_majority([&placement, &store, &store], 2));
    }

    #[test]
    fn a_store_that_has_registered_counts_before_a_heartbeat_tells_of_it() {
        let record = |store| StoreRecord {
            store,
            incarnation: 7,
            redis_address: "a:6379".into(),
            ..StoreRecord::default()
        };
        let known = [1, 2, 3].map(|it| (StoreId(it), AddressBookEntry::from(&record(it))));
        let mut book = BTreeMap::from(known);
        let given_up = AddressBookEntry {
            is_given_up: true,
            ..AddressBookEntry::default()
        };
        book.insert(StoreId(4), given_up);
        let two_suffice = |registered: &[StoreRecord]| {
            let stores = BTreeMap::from_iter(with_registered(book.clone(), registered));
            is_sure_majority(&stores, &[StoreId(1), StoreId(2)])
        };
        assert!(two_suffice(&[record(1)]));
        assert!(!two_suffice(&[record(4)]));
        assert!(!two_suffice(&[record(5)]));
    }

    fn set(revision: u64) -> MetadataSet {
        MetadataSet {
            revision,
            records: [("a".into(), revision.to_string().into())].into(),
        }
    }

    #[test]
    fn a_store_counts_towards_a_majority_only_once_it_keeps_its_copy() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::identity::DataDir::open(dir.path()).unwrap().files;
        let holds = |metadata: &MetadataCache, revision| {
            let offered = MetadataCopy {
                set: Some(set(revision)),
                ..MetadataCopy::default()
            };
            let answer = metadata.answer(&offered.encode_to_vec().into()).unwrap();
            MetadataCopy::decode(&answer[..]).unwrap().on_disk
        };
        let new = MetadataCache::open(files.clone()).unwrap();
        assert!(!holds(&new, 0) && !holds(&new, 1));
        // A node that is cut off confirms with a copy that may be stale.
        new.adopt(set(1), true);
        assert!(!holds(&new, 1));
        new.is_kept.store(true, SeqCst);
        assert!(holds(&new, 1));

        let restarted = MetadataCache::open(files).unwrap();
        assert!(holds(&restarted, 2));
        assert_eq!(*restarted.durable(), set(2));
    }

    #[test]
    fn a_copy_never_goes_back_and_counts_only_when_it_is_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::identity::DataDir::open(dir.path()).unwrap().files;
        let metadata = MetadataCache::open(files.clone()).unwrap();
        metadata.is_kept.store(true, SeqCst);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let told = seen.clone();
        metadata.watch(Box::new(move |set, _| told.lock().push(set.revision)));
        std::thread::scope(|scope| {
            for revision in 1..=8 {
                let metadata = &metadata;
                scope.spawn(move || metadata.adopt(set(revision), true));
            }
        });
        assert!(seen.lock().is_sorted() && seen.lock().last() == Some(&8));

        let restarted = MetadataCache::open(files.clone()).unwrap();
        assert_eq!(restarted.current(), None);
        restarted.adopt(set(3), true);
        assert_eq!(restarted.current().as_deref(), Some(&set(8)));
    }
}
