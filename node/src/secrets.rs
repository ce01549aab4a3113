//! The secrets in a node's own files: the password of Redis's user `default`, and access keys for DynamoDB.
//!
//! Each node writes hashes of them to the cluster [metadata](crate::metadata), which no `reader` sees, and compares them with the others'.
//! The password belongs to the cluster. It is stored in the record of the user `default`, which release 0.2.0 heeds as well.
//!
//! Invariants:
//! - While any node has a password, `default` needs one on all nodes.
//! - Files replace the cluster's password only when all stores were started with the same new one, and no command has changed the old one.
//! - A start counts once: after its password was accepted, or its file has changed, only another start can replace the password.

use crate::Node;
use crate::admin::failure::AdminError;
use crate::admin::{ClusterAdmin, read_state};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_pd::state::{StoreRole, StoreState};
use rangekv_proto::internal::StoreRecord;
use rangekv_router_redis::users::{
    MetadataByName, NODE_PASSWORD, default_passwords, set_default_password,
};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The names of a store's records are these, or [`NODE_PASSWORD`], and its id.
const START_PASSWORD: &str = "node-start-password/";
const NODE_KEYS: &str = "node-keys/";
/// The last password that the files have given to the cluster, or have had in common with it.
const AGREED_PASSWORD: &str = "agreed-password";
const PERIOD: Duration = Duration::from_secs(1);
/// A start waits so long for the cluster to tell its password, and again to take a new one.
const OFFER_MAX: Duration = Duration::from_secs(2);

/// Reads the hash of the node's password; `None` = it has none. It may wait for the disk.
pub type PasswordReader = Arc<dyn Fn() -> Result<Option<Bytes>, String> + Send + Sync>;

/// The hashes of one node's secrets.
#[derive(Clone, Default)]
pub struct SecretHashes {
    /// Of the password in its file or variable.
    pub password: Option<Bytes>,
    /// Of the password that it was started with, as long as that may replace the cluster's.
    pub start_password: Option<Bytes>,
    /// Of the access keys in its file. Empty = it has no file, `None` = it has no DynamoDB port.
    pub keys: Option<Bytes>,
}

/// Sentences for the health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretMismatches {
    pub password: Option<String>,
    pub keys: Option<String>,
}

/// The state of [`run`].
#[derive(Default)]
pub struct LocalSecrets {
    reader: OnceLock<PasswordReader>,
    pub mismatches: Mutex<SecretMismatches>,
}

/// Publishes a password that the cluster does not accept, before clients are let in: this start may be the last that it waits for.
pub async fn offer_password(node: &Node, own: &SecretHashes) {
    let known = default_passwords(&node.metadata.latest().records).unwrap_or_default();
    // The copy on disk may be lost, or older than the cluster's password. After a failure, `run` tries again.
    if own.password.as_ref().is_some_and(|it| !known.contains(it))
        && let Ok(set) = node.metadata.read(node, OFFER_MAX).await
        && own.compare(&set.records, &[]).password.is_some()
    {
        node.world.timeout(OFFER_MAX, store(node, own)).await;
    }
}

/// Keeps the node's records and [`SecretMismatches`] up to date, until the process ends.
pub async fn run(node: Arc<Node>, mut own: SecretHashes, reader: PasswordReader) {
    node.secrets.reader.get_or_init(|| reader);
    let me = node.identity.store;
    loop {
        let read = read_password(&node).await;
        let unreadable = read.map(|password| own.password = password).err();
        if let Some(set) = node.metadata.confirmed(&*node.world, PERIOD).await {
            let stores = node.heartbeats.state.lock().stores().to_vec();
            let mut records = set.records.clone();
            own.forget_used_start(&records);
            own.publish(&mut records, me, &stores);
            if records != set.records
                && let Err(error) = store(&node, &own).await
            {
                tracing::debug!(%error, "the hashes of this node's secrets are not stored yet");
            }
            let mut found = own.compare(&node.metadata.latest().records, &stores);
            found.password = unreadable.or(found.password);
            *node.secrets.mismatches.lock() = found;
        }
        node.world.sleep(PERIOD).await;
    }
}

/// The hash of the password that the node's file has now. The error is a sentence about the node.
pub(crate) async fn read_password(node: &Node) -> Result<Option<Bytes>, String> {
    let Some(reader) = node.secrets.reader.get().cloned() else {
        return Ok(None);
    };
    let read = node.world.blocking(move || reader()).await;
    let read = read.unwrap_or_else(|cancelled| Err(cancelled.to_string()));
    read.map_err(|why| format!("its password file can't be used: {why}"))
}

async fn store(node: &Node, own: &SecretHashes) -> Result<(), AdminError> {
    let stores = read_state(node).await?.stores;
    let publish =
        |records: &mut MetadataByName| Ok(own.publish(records, node.identity.store, &stores));
    if ClusterAdmin::of(node).change_metadata(publish).await? {
        tracing::warn!(
            "all stores were started with a new Redis password, which replaces the cluster's"
        );
    }
    Ok(())
}

/// If the user `default` needs no password, gives it the `preferred` one, or else that of any node.
pub(crate) fn close_default_user(records: &mut MetadataByName, preferred: Option<Bytes>) {
    let password = preferred.or_else(|| with_prefix(records, NODE_PASSWORD).next().cloned());
    if let Some(password) = password.filter(|_| default_passwords(records).is_none()) {
        set_default_password(records, &password);
        records.insert(AGREED_PASSWORD.into(), password);
    }
}

impl SecretHashes {
    fn forget_used_start(&mut self, records: &MetadataByName) {
        let accepted = default_passwords(records).unwrap_or_default();
        (self.start_password)
            .take_if(|it| accepted.contains(it) || self.password.as_ref() != Some(it));
    }

    /// Writes the records of the store `me`, and what follows from them for the user `default`. Returns whether it replaces its password.
    fn publish(&self, records: &mut MetadataByName, me: u64, stores: &[StoreRecord]) -> bool {
        let (removed, present): (Vec<_>, Vec<_>) =
            (stores.iter()).partition(|it| StoreState::of(it) == StoreState::Removed);
        // A cluster without any file of keys needs no records.
        let has_keys = with_prefix(records, NODE_KEYS).any(|it| !it.is_empty());
        let keys = self.keys.clone().filter(|it| has_keys || !it.is_empty());
        for (prefix, hash) in [
            (NODE_PASSWORD, self.password.clone()),
            (START_PASSWORD, self.start_password.clone()),
            (NODE_KEYS, keys),
        ] {
            records.remove(&format!("{prefix}{me}"));
            records.extend(hash.map(|hash| (format!("{prefix}{me}"), hash)));
            for StoreRecord { store, .. } in &removed {
                records.remove(&format!("{prefix}{store}"));
            }
        }
        close_default_user(records, None);

        let Some(password) = &self.password else {
            return false;
        };
        let [is_in_all_files, is_started_with] = [NODE_PASSWORD, START_PASSWORD].map(|prefix| {
            let mut stores = present
                .iter()
                .filter(|it| it.role == StoreRole::Store as u32);
            stores.all(|it| records.get(&format!("{prefix}{}", it.store)) == Some(password))
        });
        let accepted = default_passwords(records).unwrap_or_default();
        let is_agreed = is_in_all_files && (is_started_with || accepted.contains(password));
        if is_agreed && present.iter().any(|it| it.store == me) {
            let before = records.insert(AGREED_PASSWORD.into(), password.clone());
            if before.is_some_and(|before| before != password && accepted == [before]) {
                set_default_password(records, password);
                return true;
            }
        }
        false
    }

    /// Of stores with different access keys, only those in the largest group have no mismatch.
    fn compare(&self, records: &MetadataByName, stores: &[StoreRecord]) -> SecretMismatches {
        let accepted = default_passwords(records).unwrap_or_default();
        let is_refused = |it: &&Bytes| !accepted.is_empty() && !accepted.contains(it);
        let password = self.password.as_ref().filter(is_refused).map(|_| {
            "its password file or variable holds a password that the cluster does not accept".into()
        });
        let sharing = |keys: &Bytes| {
            let record = |it: &StoreRecord| records.get(&format!("{NODE_KEYS}{}", it.store));
            let stores = stores.iter().filter(|it| record(it) == Some(keys));
            Vec::from_iter(stores.map(|it| &it.name[..]))
        };
        let keys = self.keys.as_ref().and_then(|own| {
            let others = with_prefix(records, NODE_KEYS).filter(|it| *it != own);
            let most = others.map(sharing).max_by_key(Vec::len)?;
            let is_outnumbered = most.len() >= sharing(own).len().max(1);
            is_outnumbered.then(|| match (own.is_empty(), most.join(", ")) {
                (true, names) => format!("it has no file of access keys, unlike {names}"),
                (false, names) => format!("its file of access keys differs from that of {names}"),
            })
        });
        SecretMismatches { password, keys }
    }
}

fn with_prefix<'a>(
    records: &'a MetadataByName,
    prefix: &'a str,
) -> impl Iterator<Item = &'a Bytes> {
    let found = records.iter().filter(move |it| it.0.starts_with(prefix));
    found.map(|it| it.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_router_redis::users::{DEFAULT, PasswordHash, record_name};

    fn hash(password: &str) -> Bytes {
        PasswordHash::of(password.as_bytes()).into()
    }

    /// The metadata of three stores.
    struct Cluster {
        records: MetadataByName,
        stores: Vec<StoreRecord>,
        nodes: [SecretHashes; 3],
    }

    impl Cluster {
        fn new() -> Self {
            let store = |store| StoreRecord {
                store,
                name: format!("n{store}"),
                ..StoreRecord::default()
            };
            Cluster {
                records: MetadataByName::new(),
                stores: Vec::from_iter((0..3).map(store)),
                nodes: Default::default(),
            }
        }

        /// Lets all nodes publish twice. A third time must change nothing.
        fn settle(&mut self) {
            for round in 0..3 {
                for (id, node) in (0..).zip(&mut self.nodes) {
                    let before = self.records.clone();
                    node.forget_used_start(&before);
                    node.publish(&mut self.records, id, &self.stores);
                    assert!(round < 2 || before == self.records);
                }
            }
        }

        fn start(&mut self, node: usize, password: Option<&str>) {
            self.nodes[node].start_password = password.map(hash);
            self.write_file(node, password);
        }

        fn write_file(&mut self, node: usize, password: Option<&str>) {
            self.nodes[node].password = password.map(hash);
            self.settle();
        }

        #[track_caller]
        fn expect(&self, password: &str, mismatches: [bool; 3]) {
            assert_eq!(default_passwords(&self.records), Some(vec![hash(password)]));
            let found = self.found().map(|it| it.password.is_some());
            assert_eq!(found, mismatches);
        }

        fn found(&self) -> [SecretMismatches; 3] {
            (self.nodes.each_ref()).map(|it| it.compare(&self.records, &self.stores))
        }
    }

    #[test]
    fn the_first_password_holds_until_all_stores_are_started_with_another() {
        let mut cluster = Cluster::new();
        cluster.settle();
        assert!(cluster.records.is_empty());
        cluster.start(1, Some("a"));
        cluster.expect("a", [false; 3]);
        cluster.start(0, Some("b"));
        cluster.start(1, Some("b"));
        cluster.expect("a", [true, true, false]);
        cluster.write_file(2, Some("b"));
        cluster.expect("a", [true; 3]);
        cluster.start(2, Some("b"));
        cluster.expect("b", [false; 3]);
        (0..3).for_each(|node| cluster.start(node, None));
        cluster.expect("b", [false; 3]);
    }

    #[test]
    fn files_never_replace_a_password_that_a_command_has_set() {
        let mut cluster = Cluster::new();
        (0..3).for_each(|node| cluster.start(node, Some("a")));
        set_default_password(&mut cluster.records, &hash("set"));
        (0..3).for_each(|node| cluster.start(node, Some("b")));
        cluster.expect("set", [true; 3]);
        (0..3).for_each(|node| cluster.write_file(node, Some("set")));
        cluster.expect("set", [false; 3]);
        (0..3).for_each(|node| cluster.start(node, Some("c")));
        cluster.expect("c", [false; 3]);
    }

    #[test]
    fn a_start_does_not_bring_back_a_password_that_was_withdrawn() {
        let mut cluster = Cluster::new();
        (0..3).for_each(|node| cluster.start(node, Some("stolen")));
        set_default_password(&mut cluster.records, &hash("b"));
        for (file, mismatches) in [("b", false), ("stolen", true)] {
            (0..3).for_each(|node| cluster.write_file(node, Some(file)));
            cluster.expect("b", [mismatches; 3]);
        }
    }

    #[test]
    fn a_node_that_knows_no_stores_yet_replaces_no_password() {
        let mut cluster = Cluster::new();
        (0..3).for_each(|node| cluster.start(node, Some("a")));
        cluster.stores.clear();
        cluster.start(0, Some("b"));
        cluster.expect("a", [true, false, false]);
    }

    #[test]
    fn a_reset_at_a_node_without_a_password_takes_that_of_a_store_that_is_not_removed() {
        let mut cluster = Cluster::new();
        cluster.start(0, Some("removed"));
        cluster.start(1, Some("a"));
        cluster.stores[0].state = StoreState::Removed as u32;
        cluster.settle();
        cluster.records.remove(&record_name(DEFAULT));
        close_default_user(&mut cluster.records, None);
        assert_eq!(default_passwords(&cluster.records), Some(vec![hash("a")]));
    }

    #[test]
    fn the_stores_whose_access_keys_differ_from_most_are_named() {
        let (differs, lacks) = (
            "its file of access keys differs from that of",
            "it has no file of access keys, unlike",
        );
        for (files, expected) in [
            ([Some(""); 3], [None; 3]),
            ([Some("a"), Some("a"), None], [None; 3]),
            (
                [Some("a"), Some("b"), Some("a")],
                [None, Some((differs, "n0, n2")), None],
            ),
            (
                [Some(""), Some("a"), None],
                [Some((lacks, "n1")), Some((differs, "n0")), None],
            ),
        ] {
            let mut cluster = Cluster::new();
            for (node, file) in cluster.nodes.iter_mut().zip(files) {
                node.keys = file.map(Bytes::from);
            }
            cluster.settle();
            let expected = expected.map(|it| it.map(|(text, names)| format!("{text} {names}")));
            assert_eq!(cluster.found().map(|it| it.keys), expected);
        }
    }
}
