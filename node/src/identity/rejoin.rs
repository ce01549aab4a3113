//! Finds the other stores again when their addresses have changed.
//!
//! A store that moves tells the placement driver its new address, and the placement driver tells all stores.
//! If so many stores move at once that the placement driver has no majority, this can't work. Then each store
//! asks around: at the addresses in its book, at those on its command line, and at those that other stores
//! name. The asked store learns where the asking store is. So one correct address is enough for a cluster to
//! find together. In the same way a store that was down finds one that has joined meanwhile, and now leads range 1.
//!
//! Invariant: a store's address is taken only from that store, or from the placement driver. An address that
//! a third store names is only a place to ask at, because it may be out of date. A store that the book lacks must also be
//! named by one that it has, so the stores that `ctl recover` has given up stay out.

use super::address_book::{AddressBookEntry, store_address};
use super::membership::{Membership, record_of};
use crate::Node;
use crate::identity::{SeedAddresses, witness};
use crate::rpc::Peer;
use crate::world::World;
use rangekv_proto::{StoreId, internal as pb};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Without an answer of the placement driver for this long, a store asks around.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(500);

/// Looks for the others whenever the placement driver is silent; runs until the process ends.
pub async fn run(node: Arc<Node>, contacts: SeedAddresses) {
    loop {
        if node.heartbeats.silence() >= SILENCE_MAX {
            ask_around(&*node.world, &node.membership, &contacts).await;
            node.machine.connect_all();
        }
        node.world.sleep(PAUSE).await;
    }
}

/// Asks at all known places, and at those that the answers name.
pub(super) async fn ask_around(
    world: &dyn World,
    membership: &Membership,
    contacts: &SeedAddresses,
) {
    let book = &membership.book;
    let asking = contacts.http.iter().map(|a| Peer::at(a).introduce(world));
    let told = futures::future::join_all(asking).await;
    let mut places: BTreeSet<String> = told.into_iter().flatten().map(|i| i.grpc_address).collect();
    places.extend(contacts.grpc.iter().cloned());
    places.extend(book.all().into_values().map(|entry| entry.grpc));
    let mut asked = BTreeSet::from([String::new(), membership.addresses.grpc.clone()]);
    let mut introduced = BTreeSet::new();
    loop {
        let new: Vec<String> = places.difference(&asked).cloned().collect();
        if new.is_empty() {
            return;
        }
        let asking = new
            .iter()
            .map(|place| witness::introduce(world, membership, Peer::at(place)));
        let answers = futures::future::join_all(asking).await;
        asked.extend(new);
        let mut answers = Vec::from_iter(answers.into_iter().flatten());
        answers.sort_by_key(|it| book.get(StoreId(it.store)).is_none());
        for other in answers {
            if meet(membership, &other, introduced.contains(&other.store)) {
                introduced.extend(other.others.iter().map(|it| it.store));
            }
            places.extend(other.others.into_iter().map(|store| store.grpc_address));
        }
    }
}

/// Answers a store that asks who this one is.
pub fn answer(membership: &Membership, caller: Option<&pb::Identity>) -> pb::Identity {
    let mut me = membership.describe();
    if caller.is_some_and(|caller| meet(membership, caller, false)) {
        let all = membership.book.all().into_iter();
        let known = all.filter(|(_, e)| !e.grpc.is_empty());
        me.others = known.map(store_address).collect();
    }
    me
}

/// Notes where a store of this cluster says that it is. Returns whether it belongs to the cluster: another data
/// directory than the one that is known in its place does not. Neither does a store that the book lacks, unless it `is_introduced`.
fn meet(membership: &Membership, other: &pb::Identity, is_introduced: bool) -> bool {
    let Some(me) = membership.identity() else {
        return false;
    };
    let new = is_introduced.then(AddressBookEntry::default);
    let Some(known) = membership.book.get(StoreId(other.store)).or(new) else {
        return false;
    };
    let is_known = known.incarnation == 0 || known.incarnation == other.incarnation;
    if other.cluster != me.cluster || other.store == me.store || !is_known {
        return false;
    }
    if !membership.witness.is_accepted(other) {
        // It may be a copy, whose address must not replace that of the original.
        return true;
    }
    let entry = AddressBookEntry::from(&record_of(other.clone()));
    match membership.book.update([(StoreId(other.store), entry)]) {
        Ok(true) if known.grpc != other.grpc_address => tracing::info!(
            store = other.store,
            node = other.name,
            from = known.grpc,
            to = other.grpc_address,
            "a store has moved"
        ),
        Ok(_) => {}
        Err(error) => tracing::error!(%error, "the addresses of the stores can't be kept"),
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::DataDir;
    use crate::identity::address_book::AddressBook;
    use crate::identity::membership::StoreAddresses;
    use rangekv_pd::state::StoreRole;

    fn address(store: u64, address: &str) -> pb::StoreAddress {
        pb::StoreAddress {
            store,
            name: format!("n{store}"),
            grpc_address: address.into(),
        }
    }

    /// Store 1 of cluster 7, which knows stores 2 and 3.
    fn store(dir: &std::path::Path) -> (Arc<Membership>, Arc<AddressBook>) {
        let data = DataDir::open(dir).unwrap();
        let book = Arc::new(AddressBook::open(data.files.clone()).unwrap());
        let addresses = StoreAddresses {
            grpc: "a:1".into(),
            ..StoreAddresses::default()
        };
        let membership = Membership::new(
            data,
            None,
            "n1".into(),
            StoreRole::Store,
            addresses,
            book.clone(),
        );
        let offer = pb::Initialise {
            cluster: 7,
            store: 1,
            name: "n1".into(),
            incarnation: membership.incarnation,
            stores: vec![address(1, "a:1"), address(2, "b:1"), address(3, "c:1")],
            cluster_version: rangekv_proto::ClusterVersion::CURRENT.0,
            ..pb::Initialise::default()
        };
        membership.take(&offer).unwrap();
        (membership, book)
    }

    fn caller(cluster: u64, store: u64, incarnation: u64) -> pb::Identity {
        pb::Identity {
            cluster,
            store,
            incarnation,
            grpc_address: "new:1".into(),
            ..pb::Identity::default()
        }
    }

    #[test]
    fn a_store_that_has_moved_is_known_by_its_own_word() {
        let dir = tempfile::tempdir().unwrap();
        let (membership, book) = store(dir.path());
        let answer = answer(&membership, Some(&caller(7, 2, 5)));
        let others: Vec<_> = answer.others.iter().map(|o| &o.grpc_address[..]).collect();
        assert_eq!(others, ["a:1", "new:1", "c:1"]);
        assert_eq!(book.grpc(StoreId(2)).as_deref(), Some("new:1"));
    }

    #[test]
    fn unknown_stores_change_nothing_and_are_told_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (membership, book) = store(dir.path());
        answer(&membership, Some(&caller(7, 2, 5)));
        let known = book.all();
        let unknown_stores = [
            ("another cluster", caller(8, 2, 5)),
            ("a wiped directory", caller(7, 2, 6)),
            ("a store that was removed", caller(7, 9, 5)),
            ("a store without a place", caller(0, 0, 5)),
            ("its own name", caller(7, 1, 5)),
        ];
        for (who, mut unknown_store) in unknown_stores {
            unknown_store.grpc_address = "unknown:1".into();
            assert!(
                answer(&membership, Some(&unknown_store)).others.is_empty(),
                "{who}"
            );
            assert_eq!(book.all(), known, "{who}");
        }
        assert!(answer(&membership, None).others.is_empty());
    }
}
