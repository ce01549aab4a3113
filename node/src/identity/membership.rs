//! A store's membership in its cluster. The process opens its port before it is a member, and takes a membership that it is
//! offered.
//!
//! Invariants:
//! - A store takes one membership in its life, and makes it durable before it says so.
//! - A membership that was meant for another data directory (another incarnation) is refused. That directory may
//!   have voted, and this one does not have its votes.

use super::address_book::{AddressBook, AddressBookEntry};
use super::replacement::ReplacementRecord;
use super::witness::DataDirCloneGuard;
use crate::identity::{DataDir, DataDirError, DataDirVersions, FORMAT, Identity, wiped};
use crate::world::DataDirFiles;
use parking_lot::Mutex;
use rangekv_net::greeting::StoreHandshake;
use rangekv_pd::state::StoreRole;
use rangekv_pd::version::unjoinable;
use rangekv_proto::{ClusterVersion, RangeDescriptor, StoreId, internal as pb};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

/// Where this store is, and where others and clients reach it.
#[derive(Clone, Debug, Default)]
pub struct StoreAddresses {
    /// Stores and administrators.
    pub grpc: String,
    /// Redis clients.
    pub redis: String,
    /// DynamoDB clients; empty = not served.
    pub dynamo: String,
    /// Status HTTP; empty = not served.
    pub http: String,
    /// The failure domain in which it lies; empty = none was named.
    pub zone: String,
}

/// An empty store's progress towards founding a cluster; the values of `Identity.founding` on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BootstrapPhase {
    /// Waits for its place.
    No = 0,
    /// Asks around whether somebody else has made, or makes, a cluster.
    Asking = 1,
    /// Makes one.
    Decided = 2,
}

/// A store's membership in its cluster, which it may still be waiting for.
pub struct Membership {
    /// Held while files are written: memberships are taken one at a time.
    data: Mutex<DataDir>,
    pub(crate) files: Arc<dyn DataDirFiles>,
    /// The newest cluster version that this program supports.
    pub supports: ClusterVersion,
    /// Of the data directory.
    pub incarnation: u64,
    /// The incarnation of the damaged store that this one replaces.
    replaces: Option<u64>,
    /// The name that the administrator has given this store, if any.
    pub(super) asked_name: Option<String>,
    default_name: String,
    pub role: StoreRole,
    pub addresses: StoreAddresses,
    pub book: Arc<AddressBook>,
    /// Knows which process may speak for each store.
    pub witness: Arc<DataDirCloneGuard>,
    /// Placement nodes that this one has met, itself among them, by incarnation.
    pub(super) met: Mutex<BTreeSet<u64>>,
    /// What this empty store is about to do.
    pub(super) founding: Mutex<BootstrapPhase>,
    taken: watch::Sender<Option<Identity>>,
    /// Why this store waits in vain, if somebody has said so.
    notice: Mutex<Option<String>>,
    /// The latest call of another cluster that has had a store at this address.
    foreign_call: watch::Sender<Option<StoreHandshake>>,
}

impl Membership {
    /// The membership that `data` holds, or none yet. `asked_name` is what the administrator calls it,
    /// `default_name` what it is called if the administrator does not care.
    pub fn new(
        data: DataDir,
        asked_name: Option<String>,
        default_name: String,
        role: StoreRole,
        addresses: StoreAddresses,
        book: Arc<AddressBook>,
    ) -> Arc<Self> {
        // A record that can't be read has ended the start already.
        let replacement = ReplacementRecord::read(&*data.files).ok().flatten();
        Arc::new(Membership {
            files: data.files.clone(),
            supports: data.supports,
            incarnation: data.incarnation(),
            replaces: replacement.and_then(|it| it.is_removed.then_some(it.old.incarnation)),
            taken: watch::Sender::new(data.identity().cloned()),
            data: Mutex::new(data),
            asked_name,
            default_name,
            role,
            addresses,
            book,
            witness: Arc::default(),
            met: Mutex::default(),
            founding: Mutex::new(BootstrapPhase::No),
            notice: Mutex::default(),
            foreign_call: watch::Sender::default(),
        })
    }

    /// The data directory.
    pub fn path(&self) -> &std::path::Path {
        self.files.path()
    }

    /// Who this store is, once it is a member.
    pub fn identity(&self) -> Option<Identity> {
        self.taken.borrow().clone()
    }

    /// Waits for the membership.
    pub async fn taken(&self) -> Identity {
        let mut taken = self.taken.subscribe();
        let identity = taken.wait_for(Option::is_some).await;
        let identity = identity.expect("the sender lives in self").clone();
        identity.expect("waited for")
    }

    /// The administrator's name for this store.
    pub fn name(&self) -> String {
        match (self.identity(), &self.asked_name) {
            (Some(identity), _) => identity.name,
            (None, Some(name)) => name.clone(),
            (None, None) => self.default_name.clone(),
        }
    }

    /// Why this store waits in vain, as far as somebody has said so.
    pub fn notice(&self) -> Option<String> {
        self.notice.lock().clone()
    }

    /// The answer to "who are you?".
    pub fn describe(&self) -> pb::Identity {
        let identity = self.identity();
        self.witness.describe(pb::Identity {
            cluster: identity.as_ref().map_or(0, |i| i.cluster),
            store: identity.as_ref().map_or(0, |i| i.store),
            name: self.name(),
            incarnation: self.incarnation,
            grpc_address: self.addresses.grpc.clone(),
            redis_address: self.addresses.redis.clone(),
            dynamo_address: self.addresses.dynamo.clone(),
            http_address: self.addresses.http.clone(),
            format: FORMAT,
            founding: *self.founding.lock() as u32,
            role: self.role as u32,
            supports: self.supports.0,
            starts: self.book.starts(),
            ..pb::Identity::default()
        })
    }

    /// What the registry should know of this store, as store `id` (0 = give me one).
    pub fn record(&self, id: u64) -> pb::StoreRecord {
        pb::StoreRecord {
            store: id,
            zone: self.addresses.zone.clone(),
            ..record_of(self.describe())
        }
    }

    /// A store has called this one. If it knows another data directory in this place, this one may have been wiped.
    pub fn was_called(&self, greeting: &StoreHandshake) {
        if greeting.to_incarnation == 0 || greeting.to_incarnation == self.incarnation {
            return;
        }
        match self.identity() {
            // The caller has not yet heard of the removal.
            None if self.replaces == Some(greeting.to_incarnation) => {}
            None => self.warn(wiped(&self.name(), greeting.to)),
            Some(me) if me.cluster == greeting.cluster => {}
            Some(_) => _ = self.foreign_call.send_replace(Some(*greeting)),
        }
    }

    /// Waits until another cluster expects one of its stores at this member's address.
    pub async fn foreign_call(&self) -> StoreHandshake {
        let mut calls = self.foreign_call.subscribe();
        let call = calls.wait_for(Option::is_some).await;
        let call = *call.expect("the sender lives in self");
        call.expect("waited for")
    }

    /// Takes the membership that is offered, or says why not. Blocks on the disk.
    pub fn take(&self, offer: &pb::Initialise) -> Result<(), String> {
        let mut data = self.data.lock();
        if let Some(mine) = data.identity() {
            let same = (mine.cluster, mine.store) == (offer.cluster, offer.store);
            // The answer to the first offer was lost.
            if same && mine.incarnation == offer.incarnation {
                return Ok(());
            }
            return Err(format!(
                "{} is store {} of cluster {:016x} already",
                mine.name, mine.store, mine.cluster
            ));
        }
        if offer.incarnation != self.incarnation {
            let why = wiped(&self.name(), StoreId(offer.store));
            self.warn(why.clone());
            return Err(why);
        }
        if let Some(asked) = self.asked_name.as_ref().filter(|n| **n != offer.name) {
            return Err(format!(
                "the process at {} was started as {asked:?}, not as {:?}: check the list of members",
                self.addresses.grpc, offer.name
            ));
        }
        if offer.cluster == 0 || offer.store == 0 {
            return Err("the offer names no cluster or no store".into());
        }
        let version = ClusterVersion(offer.cluster_version);
        if let Some(why) = unjoinable(&offer.name, self.supports, version) {
            return Err(why);
        }
        self.persist(&mut data, offer).map_err(|e| e.to_string())
    }

    /// The reply to an offer of a membership. Blocks on the disk.
    pub fn answer(&self, offer: &pb::Initialise) -> pb::InitialiseReply {
        let taken = self.take(offer);
        pb::InitialiseReply {
            accepted: taken.is_ok(),
            reason: taken.err().unwrap_or_default(),
            identity: Some(self.describe()),
        }
    }

    fn persist(&self, data: &mut DataDir, offer: &pb::Initialise) -> Result<(), DataDirError> {
        let identity = Identity {
            cluster: offer.cluster,
            store: offer.store,
            name: offer.name.clone(),
            incarnation: self.incarnation,
            placement: self.role == StoreRole::Placement,
        };
        // First: a store with an identity can always find somebody.
        self.book.update(offer.stores.iter().map(|s| {
            let is_me = s.store == offer.store;
            let entry = AddressBookEntry {
                name: s.name.clone(),
                grpc: s.grpc_address.clone(),
                // The others are told this number, and the next start must have a higher one.
                starts: if is_me { self.book.starts() } else { 0 },
                ..AddressBookEntry::default()
            };
            (StoreId(s.store), entry)
        }))?;
        let ranges: Vec<RangeDescriptor> = offer.ranges.iter().map(Into::into).collect();
        let version = ClusterVersion(offer.cluster_version);
        data.initialise(identity.clone(), version, &ranges)?;
        tracing::info!(
            node = identity.name,
            store = identity.store,
            cluster = format!("{:016x}", identity.cluster),
            ranges = ranges.len(),
            "this store has its place in a cluster"
        );
        *self.notice.lock() = None;
        self.taken.send_replace(Some(identity));
        Ok(())
    }

    /// What the data directory says of the cluster's version.
    pub fn versions(&self) -> DataDirVersions {
        self.data.lock().versions()
    }

    /// Keeps what was heard of the cluster's version; whether it was new. Blocks on the disk if so.
    pub fn learn_versions(&self, heard: DataDirVersions) -> Result<bool, DataDirError> {
        self.data.lock().learn_versions(heard)
    }

    /// Works with the data directory. Blocks on the disk.
    pub fn with_data<T>(&self, work: impl FnOnce(&DataDir) -> T) -> T {
        work(&self.data.lock())
    }

    /// Logs a notice when it is new.
    pub(super) fn warn(&self, why: String) {
        let mut notice = self.notice.lock();
        if notice.as_ref() != Some(&why) {
            tracing::error!("{why}");
            *notice = Some(why);
        }
    }
}

/// The record for the registry of the store that describes itself so. It lacks the zone.
pub(super) fn record_of(identity: pb::Identity) -> pb::StoreRecord {
    pb::StoreRecord {
        store: identity.store,
        name: identity.name,
        incarnation: identity.incarnation,
        grpc_address: identity.grpc_address,
        redis_address: identity.redis_address,
        dynamo_address: identity.dynamo_address,
        http_address: identity.http_address,
        role: identity.role,
        starts: identity.starts,
        ..pb::StoreRecord::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(dir: &std::path::Path, name: &str) -> Arc<Membership> {
        let data = DataDir::open(dir).unwrap();
        let book = Arc::new(AddressBook::open(data.files.clone()).unwrap());
        let addresses = StoreAddresses {
            grpc: "b:50051".into(),
            ..StoreAddresses::default()
        };
        let (name, role) = (Some(name.into()), StoreRole::Store);
        Membership::new(data, name, "unnamed".into(), role, addresses, book)
    }

    fn offer(incarnation: u64) -> pb::Initialise {
        pb::Initialise {
            cluster: 7,
            store: 2,
            name: "n2".into(),
            incarnation,
            ranges: vec![],
            stores: vec![pb::StoreAddress {
                store: 1,
                name: "n1".into(),
                grpc_address: "a:50051".into(),
            }],
            cluster_version: ClusterVersion::CURRENT.0,
        }
    }

    #[test]
    fn takes_one_membership_and_keeps_it_over_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let incarnation = {
            let membership = membership(dir.path(), "n2");
            assert!(membership.identity().is_none());
            membership.take(&offer(membership.incarnation)).unwrap();
            membership
                .take(&offer(membership.incarnation))
                .expect("an offer may come twice");
            let other = pb::Initialise {
                cluster: 8,
                ..offer(membership.incarnation)
            };
            assert!(membership.take(&other).unwrap_err().contains("already"));
            membership.incarnation
        };
        let membership = membership(dir.path(), "n2");
        let identity = membership.identity().unwrap();
        assert_eq!((identity.cluster, identity.store), (7, 2));
        assert_eq!(membership.incarnation, incarnation);
        assert_eq!(membership.book.grpc(StoreId(1)).as_deref(), Some("a:50051"));
    }

    #[test]
    fn the_start_after_the_one_that_took_the_membership_has_a_higher_number() {
        let dir = tempfile::tempdir().unwrap();
        let membership = membership(dir.path(), "n2");
        let mut offer = offer(membership.incarnation);
        offer.stores.push(pb::StoreAddress {
            store: 2,
            name: "n2".into(),
            grpc_address: "b:50051".into(),
        });
        membership.take(&offer).unwrap();
        assert_eq!(membership.describe().starts, 1);
        let book = AddressBook::open(membership.files.clone()).unwrap();
        assert_eq!(book.count_start(Some(StoreId(2))).unwrap().starts(), 2);
    }

    #[test]
    fn refuses_a_cluster_of_an_unsupported_version_and_says_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let membership = membership(dir.path(), "n2");
        let refusal = |cluster_version| {
            let offer = pb::Initialise {
                cluster_version,
                ..offer(membership.incarnation)
            };
            membership.take(&offer).unwrap_err()
        };
        for (version, has) in [
            (0, "names no version"),
            (8, "has version 8"),
            (12, "has version 12"),
        ] {
            let why = refusal(version);
            assert!(why.starts_with(&format!("the cluster {has},")), "{why}");
            assert!(why.contains("`rangekv ctl store remove n2`"), "{why}");
            assert!(why.contains("needs version 13 or later"), "{why}");
            assert!(why.contains("under release 0.2.0 first"), "{why}");
        }
        let why = refusal(ClusterVersion::CURRENT.0 + 1);
        assert!(why.ends_with("a newer version of rangekv"), "{why}");
        assert!(membership.identity().is_none());
    }

    #[test]
    fn a_call_for_the_store_that_it_replaces_is_no_sign_of_a_wipe() {
        let old = r#"{"cluster": 7, "store": 2, "name": "n2", "incarnation": 5}"#;
        for (is_removed, incarnation, is_wiped) in
            [(true, 5, false), (true, 6, true), (false, 5, true)]
        {
            let dir = tempfile::tempdir().unwrap();
            let record = ReplacementRecord {
                old: serde_json::from_str(old).unwrap(),
                contacts: vec![],
                is_removed,
            };
            let files = membership(dir.path(), "n2").files.clone();
            crate::identity::atomic_file::write(&*files, "replacement", FORMAT, &record).unwrap();
            drop(files);
            let successor = membership(dir.path(), "n2");
            successor.was_called(&record.old.greeting(StoreId(2), incarnation));
            assert_eq!(successor.notice().is_some(), is_wiped);
        }
    }

    #[test]
    fn refuses_a_membership_of_another_directory_and_says_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let membership = membership(dir.path(), "n2");
        let why = membership
            .take(&offer(membership.incarnation ^ 1))
            .unwrap_err();
        assert!(why.contains("ctl store remove 2"), "{why}");
        assert_eq!(membership.notice(), Some(why));
        let why = membership
            .take(&pb::Initialise {
                name: "n3".into(),
                ..offer(membership.incarnation)
            })
            .unwrap_err();
        assert!(why.contains("started as \"n2\", not as \"n3\""), "{why}");
        assert!(membership.identity().is_none());
    }
}
