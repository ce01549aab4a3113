//! The service `Distribution`. The placement driver's leader answers it, and all other stores pass its calls
//! on.

use self::RpcMutability::{Order, Question};
use super::{Answer, status};
use futures::Stream;
use rangekv_node::admin::catalog::{CatalogRange, CatalogSnapshot, RangeCatalog};
use rangekv_node::admin::failure::AdminError;
use rangekv_node::admin::forward::NotPdLeader;
use rangekv_node::admin::stores::{role_name, store_name};
use rangekv_node::admin::{CALL_TIME_MAX, ClusterAdmin, versioned_changes};
use rangekv_proto::admin::distribution_client::DistributionClient;
use rangekv_proto::admin::distribution_server::Distribution;
use rangekv_proto::admin::watch_catalog_event::Payload;
use rangekv_proto::admin::{
    GetRouteRequest, GetRouteResponse, ListRoutesRequest, ListRoutesResponse, MergeRangeRequest,
    MergeRangeResponse, MoveReplicaRequest, MoveReplicaResponse, SplitRangeRequest,
    SplitRangeResponse, TransferLeaderRequest, TransferLeaderResponse, WatchCatalogRequest,
};
use rangekv_proto::{RangeId, admin as pb};
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode};
use rangekv_runtime::world::{PASSED_ON, passed_on};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// How often a watcher's table is compared with the present one.
const WATCH_EVERY: Duration = Duration::from_millis(200);
/// Events that a watcher may be behind before it is waited for.
const WATCH_BEHIND_MAX: usize = 16;

/// The gRPC service `Distribution`, which forwards its calls to the placement driver's leader.
pub struct DistributionService {
    here: LocalStoreHandle,
    catalog: Arc<RangeCatalog>,
}

/// A client of the placement driver's leader.
type PdLeaderClient = DistributionClient<Channel>;

/// What a watcher gets.
type CatalogEvents = Pin<Box<dyn Stream<Item = Result<pb::WatchCatalogEvent, Status>> + Send>>;

/// The kind of a call: a question, or an order that changes something. A question may be asked again if the leader did not answer.
#[derive(Clone, Copy, PartialEq)]
enum RpcMutability {
    Question,
    Order,
}

impl DistributionService {
    /// Answers for the store that is here, once it runs.
    pub fn new(here: LocalStoreHandle) -> Self {
        DistributionService {
            here,
            catalog: Arc::default(),
        }
    }

    /// Looks for the placement driver's leader until one answers, or the time is up.
    /// The leader runs `here`. Any other store passes the request on by `there`.
    async fn answer<C: Clone, T, H, R>(
        &self,
        call: RpcMutability,
        request: &Request<C>,
        here: impl Fn() -> H,
        there: impl Fn(PdLeaderClient, Request<C>) -> R,
    ) -> Answer<T>
    where
        H: Future<Output = Result<T, NotPdLeader>>,
        R: Future<Output = Answer<T>>,
    {
        let (node, there) = (self.here.running()?, &there);
        let here = || async { Ok::<_, NotPdLeader>(Ok(Response::new(here().await?))) };
        let there = |leader| async move {
            let dialer = node.process.dialer_of(&leader);
            let connected = dialer.connect(&leader.address).await;
            let channel =
                connected.map_err(|error| AdminError::Unavailable(error.message().into()))?;
            let leader = DistributionClient::new(channel);
            match there(leader, passed_on(request.get_ref().clone())).await {
                Err(error) if call == Question && error.code() == Code::Unavailable => {
                    Err(AdminError::Unavailable(error.message().into()))
                }
                // The leader's own words, and status.
                reply => Ok(reply),
            }
        };
        let cluster = ClusterAdmin::asked_by(node, request.metadata().contains_key(PASSED_ON));
        let answered = cluster.forward(CALL_TIME_MAX, here, there).await;
        answered.map_err(status)?
    }
}

#[tonic::async_trait]
impl Distribution for DistributionService {
    async fn list_routes(&self, call: Request<ListRoutesRequest>) -> Answer<ListRoutesResponse> {
        let (node, catalog) = (self.here.running()?, &self.catalog);
        let here = || async { Ok(listed(node, &catalog.table(node).await?)) };
        let there = |mut leader: PdLeaderClient, it| async move { leader.list_routes(it).await };
        self.answer(Question, &call, here, there).await
    }

    async fn get_route(&self, call: Request<GetRouteRequest>) -> Answer<GetRouteResponse> {
        let (node, catalog, asked) = (self.here.running()?, &self.catalog, call.get_ref());
        let here = || async {
            let table = catalog.table(node).await?;
            let route = route(node, table.holder(&asked.key));
            Ok(GetRouteResponse {
                start: route.start.clone(),
                end: route.end.clone(),
                raft_group_id: route.raft_group_id,
                catalog_version: table.version,
                route: Some(route),
            })
        };
        let there = |mut leader: PdLeaderClient, it| async move { leader.get_route(it).await };
        self.answer(Question, &call, here, there).await
    }

    async fn split_range(&self, call: Request<SplitRangeRequest>) -> Answer<SplitRangeResponse> {
        let (node, catalog, asked) = (self.here.running()?, &self.catalog, call.get_ref());
        let here = || async {
            let id = RangeId(asked.route_id);
            let version = asked.expected_catalog_version;
            let done =
                versioned_changes::split(node, catalog, version, id, &asked.split_key).await?;
            let (table, left, right) = done;
            Ok(SplitRangeResponse {
                catalog_version: table.version,
                left: Some(route(node, table.range(left)?)),
                right: Some(route(node, table.range(right)?)),
            })
        };
        let there = |mut leader: PdLeaderClient, it| async move { leader.split_range(it).await };
        self.answer(Order, &call, here, there).await
    }

    async fn merge_range(&self, call: Request<MergeRangeRequest>) -> Answer<MergeRangeResponse> {
        let (node, catalog, asked) = (self.here.running()?, &self.catalog, call.get_ref());
        let here = || async {
            let id = RangeId(asked.route_id);
            let table =
                versioned_changes::merge(node, catalog, asked.expected_catalog_version, id).await?;
            Ok(MergeRangeResponse {
                catalog_version: table.version,
                merged: Some(route(node, table.range(id)?)),
            })
        };
        let there = |mut leader: PdLeaderClient, it| async move { leader.merge_range(it).await };
        self.answer(Order, &call, here, there).await
    }

    async fn move_replica(&self, call: Request<MoveReplicaRequest>) -> Answer<MoveReplicaResponse> {
        let (node, catalog, asked) = (self.here.running()?, &self.catalog, call.get_ref());
        let here = || async {
            let id = RangeId(asked.route_id);
            let version = asked.expected_catalog_version;
            let stores = (&asked.from[..], &asked.to[..]);
            let table = versioned_changes::move_replica(node, catalog, version, id, stores).await?;
            Ok(MoveReplicaResponse {
                catalog_version: table.version,
                route: Some(route(node, table.range(id)?)),
            })
        };
        let there = |mut leader: PdLeaderClient, it| async move { leader.move_replica(it).await };
        self.answer(Order, &call, here, there).await
    }

    async fn transfer_leader(
        &self,
        call: Request<TransferLeaderRequest>,
    ) -> Answer<TransferLeaderResponse> {
        let (node, catalog, asked) = (self.here.running()?, &self.catalog, call.get_ref());
        let here = || async {
            let id = RangeId(asked.route_id);
            let entry = versioned_changes::transfer_leader(node, catalog, id, &asked.to).await?;
            Ok(TransferLeaderResponse {
                route: entry.map(|entry| route(node, &entry)),
            })
        };
        let there =
            |mut leader: PdLeaderClient, it| async move { leader.transfer_leader(it).await };
        self.answer(Order, &call, here, there).await
    }

    type WatchCatalogStream = CatalogEvents;

    async fn watch_catalog(&self, call: Request<WatchCatalogRequest>) -> Answer<CatalogEvents> {
        let (node, catalog) = (self.here.running()?, &self.catalog);
        let here = || async {
            let first = catalog.table(node).await?;
            Ok(watch(node.clone(), catalog.clone(), first))
        };
        let there = |mut leader: PdLeaderClient, it| async move {
            let events: CatalogEvents = Box::pin(leader.watch_catalog(it).await?.into_inner());
            Ok(Response::new(events))
        };
        self.answer(Question, &call, here, there).await
    }
}

fn watch(
    node: Arc<RunningNode>,
    catalog: Arc<RangeCatalog>,
    first: CatalogSnapshot,
) -> CatalogEvents {
    let (sender, receiver) = mpsc::channel(WATCH_BEHIND_MAX);
    tokio::spawn(async move {
        let event = |payload| pb::WatchCatalogEvent {
            payload: Some(payload),
        };
        let mut told = first;
        let mut next = Ok(event(Payload::Snapshot(listed(&node, &told))));
        loop {
            let ends = next.is_err();
            if sender.send(next).await.is_err() || ends {
                return;
            }
            next = loop {
                tokio::select! {
                    () = sender.closed() => return,
                    () = tokio::time::sleep(WATCH_EVERY) => {}
                }
                match catalog.table(&node).await {
                    Ok(table) => {
                        if let Some(delta) = delta(&node, &told, &table) {
                            told = table;
                            break Ok(event(Payload::Delta(delta)));
                        }
                    }
                    Err(NotPdLeader::Failed(failure)) => break Err(status(failure)),
                    Err(NotPdLeader::Leads(why)) => {
                        let moved = "the placement driver's leader has moved; watch again";
                        break Err(Status::unavailable(format!("{moved}: {why}")));
                    }
                }
            };
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// From one table to a later one; `None` = they tell the same.
fn delta(
    node: &RunningNode,
    before: &CatalogSnapshot,
    after: &CatalogSnapshot,
) -> Option<pb::CatalogDelta> {
    let (changed, removed) = difference(before, after);
    if changed.is_empty() && removed.is_empty() && before.version == after.version {
        return None;
    }
    Some(pb::CatalogDelta {
        previous_version: before.version,
        catalog_version: after.version,
        changed: changed.into_iter().map(|e| route(node, e)).collect(),
        removed,
    })
}

/// Ranges that are new or other than before, sizes aside; ids of those that are gone.
fn difference<'a>(
    before: &CatalogSnapshot,
    after: &'a CatalogSnapshot,
) -> (Vec<&'a CatalogRange>, Vec<u64>) {
    let known: BTreeMap<RangeId, &CatalogRange> =
        before.entries.iter().map(|e| (e.range.id, e)).collect();
    let same = |e: &&CatalogRange| {
        let known = known.get(&e.range.id);
        known.is_some_and(|k| (&k.range, k.leader) == (&e.range, e.leader))
    };
    let changed = after.entries.iter().filter(|e| !same(e)).collect();
    let gone = |id: &&RangeId| after.range(**id).is_err();
    let removed = known.keys().filter(gone).map(|id| id.0).collect();
    (changed, removed)
}

fn listed(node: &RunningNode, table: &CatalogSnapshot) -> ListRoutesResponse {
    ListRoutesResponse {
        catalog_version: table.version,
        routes: table.entries.iter().map(|e| route(node, e)).collect(),
    }
}

fn route(node: &RunningNode, entry: &CatalogRange) -> pb::RouteDescriptor {
    let range = &entry.range;
    let address = |store| node.book.grpc(store).unwrap_or_default();
    let state = match entry.leader {
        None => pb::RouteState::Leaderless,
        Some(_) if range.is_joint() => pb::RouteState::ChangingMembers,
        Some(_) => pb::RouteState::Active,
    };
    let replicas = range.replicas.iter().map(|replica| pb::RouteReplica {
        replica_id: replica.id.0,
        id: store_name(node, replica.store),
        address: address(replica.store),
        role: role_name(replica.role).into(),
    });
    pb::RouteDescriptor {
        route_id: range.id.0,
        start: range.start.clone(),
        end: range.end.clone(),
        raft_group_id: range.id.0,
        state: state.into(),
        conf_version: range.epoch.conf_version,
        version: range.epoch.version,
        leader: entry.leader.map(|hint| pb::RouteLeader {
            id: store_name(node, hint.store),
            address: address(hint.store),
            term: hint.term,
        }),
        replicas: replicas.collect(),
        size_bytes: entry.size_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangekv_proto::{Epoch, LeaderHint, RangeDescriptor, StoreId};

    fn entry(id: u64, start: &str, end: &str, version: u64, leader: u64) -> CatalogRange {
        CatalogRange {
            range: RangeDescriptor {
                id: RangeId(id),
                start: Bytes::copy_from_slice(start.as_bytes()),
                end: Bytes::copy_from_slice(end.as_bytes()),
                epoch: Epoch {
                    conf_version: 1,
                    version,
                },
                replicas: Vec::new(),
            },
            leader: Some(LeaderHint {
                store: StoreId(leader),
                term: 6,
            }),
            size_bytes: version,
        }
    }

    #[test]
    fn what_has_changed_between_two_tables() {
        let table = |entries| CatalogSnapshot {
            version: 1,
            entries,
        };
        let whole = table(vec![entry(1, "", "b", 1, 1), entry(2, "b", "", 1, 1)]);
        let cut = table(vec![
            entry(1, "", "b", 1, 1),
            entry(2, "b", "m", 2, 1),
            entry(9, "m", "", 2, 1),
        ]);
        let led = table(vec![entry(1, "", "b", 1, 1), entry(2, "b", "", 1, 3)]);
        let mut larger = whole.clone();
        larger.entries[1].size_bytes += 1;
        let ids = |(changed, removed): (Vec<&CatalogRange>, Vec<u64>)| {
            let changed: Vec<u64> = changed.iter().map(|e| e.range.id.0).collect();
            (changed, removed)
        };
        for (before, after, changed, removed) in [
            (&whole, &whole, vec![], vec![]),
            (&whole, &larger, vec![], vec![]),
            (&whole, &led, vec![2], vec![]),
            (&whole, &cut, vec![2, 9], vec![]),
            (&cut, &whole, vec![2], vec![9]),
        ] {
            assert_eq!(ids(difference(before, after)), (changed, removed));
        }
    }
}
