//! How a store comes to a running cluster. A new store asks for a membership; every store registers.

use super::DataDirVersions;
use super::address_book::{AddressBook, AddressBookEntry, store_address, with_registered};
use super::membership::{Membership, record_of};
use crate::Node;
use crate::client::Client;
use crate::rpc::Peer;
use crate::world::World;
use anyhow::Context;
use rangekv_net::dial::Backoff;
use rangekv_proto::internal::placement_command::{Kind, RegisterStore};
use rangekv_proto::internal::{Initialise, JoinReply, JoinRequest, StoreAddress, StoreRecord};
use rangekv_proto::{ClusterVersion, StoreId};
use rangekv_router::retry::RouterError;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Status;

/// One attempt at a registration takes no longer.
const REGISTER_TIME_MAX: Duration = Duration::from_secs(5);

/// Asks the stores at `addresses` for a membership until one is given; if no store has come before to a
/// cluster of placement nodes, with `data_ranges` data ranges. The error is final: the cluster does
/// not want this store.
pub async fn join(
    world: &dyn World,
    membership: &Arc<Membership>,
    addresses: &[String],
    data_ranges: Option<usize>,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    let mut last_problem = String::new();
    let mut turn: VecDeque<String> = addresses.iter().cloned().collect();
    loop {
        let address = turn.pop_front().context("--join names no address")?;
        let request = JoinRequest {
            identity: Some(membership.describe()),
            data_ranges: data_ranges.unwrap_or(0) as u64,
        };
        let problem = match Peer::at(&address).join(world, request).await {
            Ok(reply) if !reply.error.is_empty() => anyhow::bail!(reply.error),
            Ok(reply) => {
                if let Some(offer) = &reply.initialise {
                    return membership.take(offer).map_err(anyhow::Error::msg);
                }
                if !reply.leader_address.is_empty() && !turn.contains(&reply.leader_address) {
                    turn.push_front(reply.leader_address);
                }
                format!("{address} can't say yet")
            }
            Err(status) => format!("{address}: {}", status.message()),
        };
        if addresses.contains(&address) {
            turn.push_back(address);
        }
        if problem != last_problem {
            tracing::info!(problem, "not a member yet; asking again");
            last_problem = problem;
        }
        // Somebody may have this store on the list of a new cluster.
        let pause = backoff.step(world.random());
        if world.timeout(pause, membership.taken()).await.is_some() {
            return Ok(());
        }
    }
}

/// The answer to a store that asks for a membership. Asking twice gives the same membership.
pub async fn answer(
    client: &Client,
    book: &AddressBook,
    request: JoinRequest,
) -> Result<JoinReply, Status> {
    let identity = request
        .identity
        .ok_or_else(|| Status::invalid_argument("who asks?"))?;
    // It names its zone when it registers.
    let record = StoreRecord {
        store: 0,
        ..record_of(identity.clone())
    };
    let register = Kind::RegisterStore(RegisterStore {
        record: Some(record),
        cluster: 0,
        data_ranges: request.data_ranges,
        supports: identity.supports,
        cluster_version: 0,
        address_proven: false,
    });
    let reply = client.placement(register, REGISTER_TIME_MAX).await;
    let reply = reply.map_err(|e| Status::unavailable(e.to_string()))?;
    let Some(state) = reply.state.filter(|_| reply.error.is_empty()) else {
        return Ok(JoinReply {
            error: reply.error,
            ..JoinReply::default()
        });
    };
    if state.cluster == 0 {
        return Err(Status::unavailable(
            "the cluster is being made; its members are not registered yet",
        ));
    }
    Ok(JoinReply {
        initialise: Some(Initialise {
            cluster: state.cluster,
            store: reply.first_id,
            name: identity.name,
            incarnation: identity.incarnation,
            ranges: reply.ranges,
            stores: addresses(&state.stores, book.all()),
            cluster_version: state.cluster_version,
        }),
        ..JoinReply::default()
    })
}

/// Where a new store finds the others: as they have registered, and, of those that have not yet
/// in a cluster that has just begun, as this store knows them. One of these may lead range 1.
fn addresses(
    registered: &[StoreRecord],
    known: BTreeMap<StoreId, AddressBookEntry>,
) -> Vec<StoreAddress> {
    let all = with_registered(known, registered);
    // The address of a store that is moving is unknown for a moment.
    let all = BTreeMap::from_iter(all.filter(|(_, entry)| !entry.grpc.is_empty()));
    all.into_iter().map(store_address).collect()
}

/// Registers, and again whenever the placement driver says that it does not know this store. Ends if the cluster refuses it.
pub(crate) async fn keep_registered(node: Arc<Node>) -> anyhow::Error {
    let (metadata, membership_state) = (&node.metadata, &node.heartbeats.membership_state);
    loop {
        match register(&node).await {
            Ok(cluster) => node.learn_versions(DataDirVersions {
                cluster,
                ..DataDirVersions::default()
            }),
            Err(why) => return anyhow::anyhow!("the cluster refuses this store: {why}"),
        }
        // closed-while-loading: a new store sends no heartbeat, and so gets no replica, before it knows what is closed.
        metadata.begin_to_keep(&node, REGISTER_TIME_MAX).await;
        while metadata.current().is_none() {
            if metadata.read(&node, REGISTER_TIME_MAX).await.is_err() {
                metadata.confirmed(&*node.world, REGISTER_TIME_MAX).await;
            }
        }
        membership_state.registered.store(true, Ordering::Relaxed);
        let why = node.heartbeats.rejection().await;
        tracing::warn!(why, "the placement driver rejects this store's heartbeats");
        node.world.sleep(Duration::from_secs(1)).await;
    }
}

/// Tells the placement driver that this store runs, and where. Returns when it is accepted, with the
/// cluster's version; the error is final.
async fn register(node: &Node) -> Result<ClusterVersion, String> {
    let (world, client, membership, me) =
        (&*node.world, &node.client, &node.membership, &node.identity);
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
    let mut last_problem = None;
    let mut address_proven = false;
    loop {
        let register = Kind::RegisterStore(RegisterStore {
            record: Some(membership.record(me.store)),
            cluster: me.cluster,
            data_ranges: 0,
            supports: membership.supports.0,
            cluster_version: membership.versions().cluster.0,
            address_proven,
        });
        let problem = match client.placement(register, REGISTER_TIME_MAX).await {
            Ok(reply) if reply.error.is_empty() => {
                tracing::info!(store = me.store, node = me.name, "registered");
                let version = reply.state.map_or(0, |state| state.cluster_version);
                return Ok(ClusterVersion(version));
            }
            // Perhaps its address is another store's that has moved as well.
            Ok(_) if !address_proven && reaches_itself(world, membership).await => {
                address_proven = true;
                continue;
            }
            Ok(reply) => return Err(reply.error),
            Err(RouterError::Invalid(why)) => return Err(why),
            Err(problem) => problem,
        };
        if last_problem.as_ref() != Some(&problem) {
            tracing::info!(%problem, "not registered yet");
            last_problem = Some(problem);
        }
        world.sleep(backoff.step(world.random())).await;
    }
}

/// Whether this store reaches itself at the address that it tells others.
async fn reaches_itself(world: &dyn World, membership: &Membership) -> bool {
    let answer = Peer::at(&membership.addresses.grpc)
        .identify(world, None)
        .await;
    answer.is_ok_and(|who| who.incarnation == membership.incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_store_is_told_of_members_that_have_not_registered_yet() {
        let registered = StoreRecord {
            store: 1,
            name: "n1".into(),
            grpc_address: "new:1".into(),
            ..StoreRecord::default()
        };
        let known = |id, name: &str, grpc: &str| {
            let entry = AddressBookEntry {
                name: name.into(),
                grpc: grpc.into(),
                ..AddressBookEntry::default()
            };
            (StoreId(id), entry)
        };
        let book = [
            known(1, "n1", "old:1"),
            known(2, "n2", "b:1"),
            known(3, "n3", ""),
        ];
        let told = addresses(&[registered], book.into_iter().collect());
        let told: Vec<_> = told
            .iter()
            .map(|a| (a.store, &a.name[..], &a.grpc_address[..]))
            .collect();
        assert_eq!(told, [(1, "n1", "new:1"), (2, "n2", "b:1")]);
    }
}
