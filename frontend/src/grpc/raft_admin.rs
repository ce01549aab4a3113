//! The service `RaftAdmin`, which is about one Raft group at a time.

use super::group::group as group_of;
use super::operations::OperationRegistry;
use super::{Answer, status};
use rangekv_node::admin::failure::AdminError;
use rangekv_node::admin::members::{MemberChangePhase, check_version};
use rangekv_node::admin::raft_state::{
    ask_leader_here, best_successor, is_here, leader_address, leader_status, not_here, own_status,
    truncate_log,
};
use rangekv_node::admin::stores::{role_name, store_name};
use rangekv_node::admin::wire::ManualConfChange::{self, Add, Demote, Promote, Remove};
use rangekv_node::admin::{CALL_TIME_MAX, ClusterAdmin};
use rangekv_proto::admin::raft_admin_server::RaftAdmin;
use rangekv_proto::admin::{Future as Begun, *};
use rangekv_proto::internal::{ReplicaStatus, admin_command::Kind};
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, RangeId, ReplicaRole, StoreId};
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::{Request, Response, Status};

/// A call waits so long for what it has begun, and then returns the token alone.
const TIME_BUDGET: Duration = Duration::from_secs(8);
/// A membership change is looked after for so long, catching up included.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// The gRPC service `RaftAdmin`, whose calls each concern one Raft group.
pub struct RaftAdminService {
    here: LocalStoreHandle,
    operations: OperationRegistry,
}

/// The group that a request is about, as the store that was asked sees it.
struct RaftGroupView {
    node: Arc<RunningNode>,
    range: RangeId,
}

impl RaftAdminService {
    /// Answers for the store that is here, once it runs.
    pub fn new(here: LocalStoreHandle) -> Self {
        RaftAdminService {
            here,
            operations: OperationRegistry::default(),
        }
    }

    fn asked<T>(&self, request: &Request<T>, group_id: u64) -> Result<RaftGroupView, Status> {
        let range = group_of(request.metadata(), group_id)?;
        let node = self.here.running()?.clone();
        Ok(RaftGroupView { node, range })
    }

    async fn begin(
        &self,
        work: impl Future<Output = Result<u64, AdminError>> + Send + 'static,
    ) -> Answer<Begun> {
        let (operation_token, outcome) = self.operations.begin(TIME_BUDGET, work).await;
        let index = match outcome {
            Some(Ok(index)) => index,
            Some(Err(failure)) => {
                self.operations.forget(&operation_token);
                return Err(status(failure));
            }
            None => 0,
        };
        Ok(Response::new(Begun {
            operation_token,
            index,
        }))
    }

    /// A change of the members, checked before it begins.
    async fn change(
        &self,
        group: RaftGroupView,
        (id, address): (&str, &str),
        previous_index: u64,
        wanted_change: impl FnOnce(u64) -> ManualConfChange,
    ) -> Answer<Begun> {
        let (_, range) = group.leader().await?;
        check_version(&range, previous_index).map_err(status)?;
        let store = group.store(id, address).await?;
        let wanted_change = wanted_change(store.0);
        self.begin(async move {
            let cluster = ClusterAdmin::of(&group.node);
            let progress = cluster.pursue(group.range, wanted_change, CHANGE_TIME_MAX);
            match progress.await? {
                MemberChangePhase::Met(range) => Ok(range.epoch.conf_version),
                MemberChangePhase::UnderWay(what) => Err(AdminError::Unknown(format!(
                    "not done after {CHANGE_TIME_MAX:?}: {what}"
                ))),
            }
        })
        .await
    }

    /// A transfer of the leadership, to the best suited voter if `id` and `address` are empty.
    async fn transfer(&self, group: RaftGroupView, id: &str, address: &str) -> Answer<Begun> {
        let (leader, range) = group.leader().await?;
        let target = match (id, address) {
            ("", "") => best_successor(&leader, &range).map_err(status)?,
            ("", address) => {
                let book = group.node.book.all();
                let found = book.iter().find(|(_, entry)| entry.grpc == address);
                let found = found.map(|(store, _)| *store);
                found.ok_or_else(|| Status::not_found(format!("no store is at {address}")))?
            }
            (id, address) => group.store(id, address).await?,
        };
        self.begin(async move {
            let cluster = ClusterAdmin::of(&group.node);
            Ok(cluster.transfer_leader(group.range, target).await?.term)
        })
        .await
    }
}

impl RaftGroupView {
    /// What this store's replica says of itself.
    async fn replica(&self) -> Result<(ReplicaStatus, RangeDescriptor), Status> {
        own_status(&self.node, self.range).await.map_err(status)
    }

    /// What the leader says, for a change: to be asked of a store that has a replica.
    async fn leader(&self) -> Result<(ReplicaStatus, RangeDescriptor), Status> {
        if self.range != PLACEMENT_RANGE && !is_here(&self.node, self.range) {
            return Err(status(not_here(&self.node, self.range)));
        }
        let leader = leader_status(&self.node, self.range, CALL_TIME_MAX).await;
        leader.map_err(status)
    }

    /// The members, as this store's replica knows them; those of the placement driver's group
    /// are known everywhere.
    async fn members(&self) -> Result<RangeDescriptor, Status> {
        if self.range == PLACEMENT_RANGE && !is_here(&self.node, self.range) {
            return Ok(self.leader().await?.1);
        }
        Ok(self.replica().await?.1)
    }

    /// The registered store called `id`.
    async fn store(&self, id: &str, address: &str) -> Result<StoreId, Status> {
        let found = ClusterAdmin::of(&self.node).find(id, address).await;
        found.map_err(status)
    }

    fn name(&self, store: StoreId) -> String {
        store_name(&self.node, store)
    }

    fn address(&self, store: StoreId) -> String {
        self.node.book.grpc(store).unwrap_or_default()
    }
}

#[tonic::async_trait]
impl RaftAdmin for RaftAdminService {
    async fn state(&self, request: Request<StateRequest>) -> Answer<StateResponse> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let state = i32::from(match group.replica().await?.0.role.as_str() {
            "Leader" => state_response::State::Leader,
            "Follower" => state_response::State::Follower,
            _ => state_response::State::Candidate,
        });
        Ok(Response::new(StateResponse { state }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Answer<StatusResponse> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let (replica, range) = group.replica().await?;
        Ok(Response::new(group.describe(&replica, &range)))
    }

    async fn stats(&self, request: Request<StatsRequest>) -> Answer<StatsResponse> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let (replica, range) = group.replica().await?;
        let stats = stats(&group.describe(&replica, &range), &replica, &range);
        let stats = stats.into_iter().map(|(name, value)| (name.into(), value));
        let stats = stats.collect();
        Ok(Response::new(StatsResponse { stats }))
    }

    async fn applied_index(
        &self,
        call: Request<AppliedIndexRequest>,
    ) -> Answer<AppliedIndexResponse> {
        let group = self.asked(&call, call.get_ref().group_id)?;
        let index = group.replica().await?.0.applied;
        Ok(Response::new(AppliedIndexResponse { index }))
    }

    async fn last_index(&self, request: Request<LastIndexRequest>) -> Answer<LastIndexResponse> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let index = group.replica().await?.0.last_index;
        Ok(Response::new(LastIndexResponse { index }))
    }

    async fn last_contact(&self, call: Request<LastContactRequest>) -> Answer<LastContactResponse> {
        let group = self.asked(&call, call.get_ref().group_id)?;
        let ago = Duration::from_millis(group.replica().await?.0.last_contact_ms);
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let at = since.unwrap_or_default().saturating_sub(ago);
        let unix_nano = at.as_nanos() as i64;
        Ok(Response::new(LastContactResponse { unix_nano }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Answer<LeaderResponse> {
        let range = group_of(request.metadata(), request.get_ref().group_id)?;
        let Some(node) = self.here.running.get() else {
            return Ok(Response::new(LeaderResponse::default()));
        };
        let address = leader_address(node, range).await.map_err(status)?;
        let address = address.unwrap_or_default();
        Ok(Response::new(LeaderResponse { address }))
    }

    async fn get_configuration(
        &self,
        request: Request<GetConfigurationRequest>,
    ) -> Answer<GetConfigurationResponse> {
        use get_configuration_response::{Server, server::Suffrage};
        let group = self.asked(&request, request.get_ref().group_id)?;
        let server = |member: &rangekv_proto::Replica| Server {
            suffrage: match member.role {
                ReplicaRole::Voter | ReplicaRole::DemotingVoter => Suffrage::Voter,
                ReplicaRole::Learner => Suffrage::Nonvoter,
                ReplicaRole::IncomingVoter => Suffrage::Staging,
            }
            .into(),
            id: group.name(member.store),
            address: group.address(member.store),
        };
        let servers = group.members().await?.replicas.iter().map(server).collect();
        Ok(Response::new(GetConfigurationResponse { servers }))
    }

    async fn configuration(
        &self,
        call: Request<ConfigurationRequest>,
    ) -> Answer<ConfigurationResponse> {
        let group = self.asked(&call, call.get_ref().group_id)?;
        let member = |member: &rangekv_proto::Replica| RaftAdminMember {
            id: group.name(member.store),
            address: group.address(member.store),
            suffrage: role_name(member.role).into(),
        };
        let servers = group.members().await?.replicas.iter().map(member).collect();
        Ok(Response::new(ConfigurationResponse { servers }))
    }

    async fn verify_leader(&self, request: Request<VerifyLeaderRequest>) -> Answer<Begun> {
        let RaftGroupView { node, range } = self.asked(&request, request.get_ref().group_id)?;
        let work = async move { ask_leader_here(&node, range, Kind::VerifyLeader(true)).await };
        self.begin(work).await
    }

    async fn barrier(&self, request: Request<BarrierRequest>) -> Answer<Begun> {
        let RaftGroupView { node, range } = self.asked(&request, request.get_ref().group_id)?;
        let work = async move { ask_leader_here(&node, range, Kind::Barrier(true)).await };
        self.begin(work).await
    }

    async fn add_voter(&self, request: Request<AddVoterRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        self.change(group, (&r.id, &r.address), r.previous_index, adding(true))
            .await
    }

    async fn add_learner(&self, request: Request<AddLearnerRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        self.change(group, (&r.id, &r.address), r.previous_index, adding(false))
            .await
    }

    async fn add_nonvoter(&self, request: Request<AddNonvoterRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        self.change(group, (&r.id, &r.address), r.previous_index, adding(false))
            .await
    }

    async fn promote_learner(&self, request: Request<PromoteLearnerRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        if r.min_applied_index > 0 && !r.skip_min_applied_check {
            let (leader, _) = group.leader().await?;
            let store = group.store(&r.id, "").await?;
            let peer = leader.peers.iter().find(|p| p.store == store.0);
            let matched = peer.map_or(0, |p| p.matched);
            if matched < r.min_applied_index {
                return Err(Status::failed_precondition(format!(
                    "{} has index {matched}, not yet {}",
                    r.id, r.min_applied_index
                )));
            }
        }
        let change = |store| Promote { store };
        self.change(group, (&r.id, ""), r.previous_index, change)
            .await
    }

    async fn demote_voter(&self, request: Request<DemoteVoterRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        let change = |store| Demote { store };
        self.change(group, (&r.id, ""), r.previous_index, change)
            .await
    }

    async fn remove_server(&self, request: Request<RemoveServerRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        let change = |store| Remove { store };
        self.change(group, (&r.id, ""), r.previous_index, change)
            .await
    }

    async fn leadership_transfer(&self, call: Request<LeadershipTransferRequest>) -> Answer<Begun> {
        let group = self.asked(&call, call.get_ref().group_id)?;
        self.transfer(group, "", "").await
    }

    async fn leadership_transfer_to_server(
        &self,
        request: Request<LeadershipTransferToServerRequest>,
    ) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        if r.id.is_empty() && r.address.is_empty() {
            return Err(Status::invalid_argument(
                "no store is named: id and address are empty",
            ));
        }
        self.transfer(group, &r.id, &r.address).await
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Answer<TransferLeadershipResponse> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        let r = request.into_inner();
        let begun = self.transfer(group, &r.target_id, &r.target_address);
        match begun.await?.into_inner().index {
            0 => Err(Status::deadline_exceeded("the transfer goes on")),
            _ => Ok(Response::new(TransferLeadershipResponse {})),
        }
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Answer<Begun> {
        let group = self.asked(&request, request.get_ref().group_id)?;
        group.replica().await?;
        self.begin(async move { truncate_log(&group.node, group.range).await })
            .await
    }

    async fn r#await(&self, request: Request<Begun>) -> Answer<AwaitResponse> {
        let token = request.into_inner().operation_token;
        let outcome = self.operations.wait(&token).await;
        let (index, error) = match outcome.ok_or_else(|| unknown_token(&token))? {
            Ok(index) => (index, String::new()),
            Err(failure) => (0, failure.to_string()),
        };
        Ok(Response::new(AwaitResponse { error, index }))
    }

    async fn forget(&self, request: Request<Begun>) -> Answer<ForgetResponse> {
        let token = request.into_inner().operation_token;
        if self.operations.forget(&token) {
            Ok(Response::new(ForgetResponse {}))
        } else {
            Err(unknown_token(&token))
        }
    }
}

fn unknown_token(token: &str) -> Status {
    Status::not_found(format!(
        "no operation {token:?} was begun here, or it is forgotten"
    ))
}

impl RaftGroupView {
    fn describe(&self, replica: &ReplicaStatus, range: &RangeDescriptor) -> StatusResponse {
        let leader = replica.leader.map(|hint| StoreId(hint.store));
        let state = match replica.role.as_str() {
            "Leader" => RaftAdminState::Leader,
            "Follower" => RaftAdminState::Follower,
            "Candidate" | "PreCandidate" => RaftAdminState::Candidate,
            _ => RaftAdminState::Unknown,
        };
        let transferee = range.store_of(rangekv_proto::ReplicaId(replica.transferee));
        let peer = |peer: &rangekv_proto::internal::PeerProgress| status_response::Peer {
            id: self.name(StoreId(peer.store)),
            replica_id: peer.replica,
            match_index: peer.matched,
            next_index: peer.next,
            state: peer.state.clone(),
            active: peer.active,
            caught_up: peer.caught_up,
        };
        StatusResponse {
            state: state.into(),
            leader_id: leader.map_or_default(|store| self.name(store)),
            leader_address: leader.map_or_default(|store| self.address(store)),
            term: replica.term,
            commit_index: replica.committed,
            applied_index: replica.applied,
            last_log_index: replica.last_index,
            last_snapshot_index: replica.truncated,
            fsm_pending: replica.committed - replica.applied,
            num_peers: range.replicas.len() as u64 - 1,
            last_contact_nanos: replica.last_contact_ms as i64 * 1_000_000,
            group_id: self.range.0,
            replica_id: replica.replica,
            last_log_term: replica.last_log_term,
            conf_version: range.epoch.conf_version,
            version: range.epoch.version,
            pending_conf_change: replica.pending_conf_change,
            lease_remaining_ms: replica.lease_remaining_ms,
            log_bytes: replica.log_bytes,
            size_bytes: replica.size_bytes,
            transfer_target: transferee.map_or_default(|store| self.name(store)),
            peers: replica.peers.iter().map(peer).collect(),
        }
    }
}

/// The status in the names that hashicorp/raft uses, and what else there is.
fn stats(
    status: &StatusResponse,
    replica: &ReplicaStatus,
    range: &RangeDescriptor,
) -> Vec<(&'static str, String)> {
    let contact = match (replica.role.as_str(), replica.leader) {
        ("Leader", _) => "0".into(),
        (_, None) => "never".into(),
        (_, Some(_)) => format!("{}ms", replica.last_contact_ms),
    };
    let members = range.replicas.iter();
    let conf_version = status.conf_version;
    let voters = members.filter(|r| r.role != ReplicaRole::Learner);
    vec![
        ("state", replica.role.clone()),
        ("term", status.term.to_string()),
        ("commit_index", status.commit_index.to_string()),
        ("applied_index", status.applied_index.to_string()),
        ("fsm_pending", status.fsm_pending.to_string()),
        ("last_log_index", status.last_log_index.to_string()),
        ("last_log_term", status.last_log_term.to_string()),
        ("last_snapshot_index", replica.truncated.to_string()),
        ("last_snapshot_term", replica.truncated_term.to_string()),
        ("latest_configuration_index", conf_version.to_string()),
        ("last_contact", contact),
        ("num_peers", status.num_peers.to_string()),
        ("num_voters", voters.count().to_string()),
        ("leader_id", status.leader_id.clone()),
        ("leader_address", status.leader_address.clone()),
        ("group_id", status.group_id.to_string()),
        ("replica_id", status.replica_id.to_string()),
        ("durable_index", replica.durable_applied.to_string()),
        ("log_bytes", status.log_bytes.to_string()),
        ("size_bytes", status.size_bytes.to_string()),
    ]
}

/// The change that adds a voter, or a learner, on a store.
fn adding(voter: bool) -> impl FnOnce(u64) -> ManualConfChange {
    move |store| Add { store, voter }
}
