//! Checks the caller of every gRPC call before its message is read, and writes orders to the audit log.
//!
//! A method that is not listed here needs the role `store`. [`stores`](super::stores) makes the checks that depend on
//! a message's content.

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use rangekv_net::acceptor::PeerInfo;
use rangekv_net::tls::Role;
use rangekv_proto::admin::*;
use rangekv_runtime::secure::access::{AccessControl, Caller, PublicEndpoint};
use std::sync::Arc;
use tonic::Status;
use tonic::service::Routes;

const HEALTH: &str = "grpc.health.v1.Health";
/// A flag and a length stand before each message.
const PREFIX_BYTES: usize = 5;
/// As tonic's own limit for a message.
const ORDER_BYTES_MAX: usize = 4 << 20;

enum RpcAuthPolicy {
    /// It needs this role.
    For(Role),
    /// An administrator changes the cluster. The function describes the message.
    Order(fn(&[u8]) -> String),
}

fn method(service: &str, name: &str) -> RpcAuthPolicy {
    use RpcAuthPolicy::{For, Order};
    match (service, name) {
        (
            HEALTH
            | "grpc.reflection.v1.ServerReflection"
            | "grpc.reflection.v1alpha.ServerReflection",
            _,
        )
        | ("rangekv.internal.Internal", "Identify" | "Ctl")
        | ("Distribution", "ListRoutes" | "GetRoute" | "WatchCatalog")
        | (
            "RaftAdmin",
            "State" | "Status" | "Stats" | "AppliedIndex" | "LastIndex" | "LastContact",
        )
        | ("RaftAdmin", "Leader" | "GetConfiguration" | "Configuration") => For(Role::Reader),
        ("RaftAdmin", "VerifyLeader" | "Barrier" | "Await" | "Forget") => For(Role::Operator),
        ("rangekv.backup.Backup", "Ask") => For(Role::Backup),
        ("rangekv.backup.Backup", "Change") => For(Role::Operator),
        ("RaftAdmin", "AddVoter") => Order(show::<AddVoterRequest>),
        ("RaftAdmin", "AddLearner") => Order(show::<AddLearnerRequest>),
        ("RaftAdmin", "AddNonvoter") => Order(show::<AddNonvoterRequest>),
        ("RaftAdmin", "PromoteLearner") => Order(show::<PromoteLearnerRequest>),
        ("RaftAdmin", "DemoteVoter") => Order(show::<DemoteVoterRequest>),
        ("RaftAdmin", "RemoveServer") => Order(show::<RemoveServerRequest>),
        ("RaftAdmin", "LeadershipTransfer") => Order(show::<LeadershipTransferRequest>),
        ("RaftAdmin", "LeadershipTransferToServer") => {
            Order(show::<LeadershipTransferToServerRequest>)
        }
        ("RaftAdmin", "TransferLeadership") => Order(show::<TransferLeadershipRequest>),
        ("RaftAdmin", "Snapshot") => Order(show::<SnapshotRequest>),
        ("Distribution", "SplitRange") => Order(show::<SplitRangeRequest>),
        ("Distribution", "MergeRange") => Order(show::<MergeRangeRequest>),
        ("Distribution", "MoveReplica") => Order(show::<MoveReplicaRequest>),
        ("Distribution", "TransferLeader") => Order(show::<TransferLeaderRequest>),
        _ => For(Role::Store),
    }
}

fn show<M: prost::Message + Default + std::fmt::Debug>(message: &[u8]) -> String {
    M::decode(message).map_or_else(|error| error.to_string(), |message| format!("{message:?}"))
}

/// Puts the guard before all of `routes`.
pub fn guarded(routes: Routes, access: Arc<AccessControl>) -> Routes {
    let guard = |State(access): State<Arc<AccessControl>>, request: Request, next: Next| async move {
        let passed = pass(&access, request, next).await;
        passed.unwrap_or_else(Status::into_http)
    };
    let guard = from_fn_with_state(access, guard);
    routes.into_axum_router().layer(guard).into()
}

/// Who makes a call that has passed the guard.
pub fn caller<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
    request.extensions().get().cloned().ok_or_else(unguarded)
}

fn unguarded() -> Status {
    Status::internal("the caller is not known")
}

async fn pass(access: &AccessControl, request: Request, next: Next) -> Result<Response, Status> {
    let action = request.uri().path().trim_start_matches('/').to_owned();
    let (service, name) = action.split_once('/').unwrap_or_default();
    let visitor = request.extensions().get::<Option<Arc<PeerInfo>>>();
    let visitor = visitor.cloned().flatten().ok_or_else(unguarded)?;
    let authorization = request.headers().get(AUTHORIZATION).map(AsRef::as_ref);
    if service == HEALTH && access.public.contains(&PublicEndpoint::Health) {
        return Ok(next.run(request).await);
    }
    let method = method(service, name);
    let needed = match method {
        RpcAuthPolicy::For(role) => role,
        RpcAuthPolicy::Order(_) => Role::Operator,
    };
    let caller = access.admit(&visitor, authorization, &action, needed)?;
    let (mut head, body) = request.into_parts();
    let RpcAuthPolicy::Order(show) = method else {
        head.extensions.insert(caller);
        return Ok(next.run(Request::from_parts(head, body)).await);
    };
    let body = to_bytes(body, PREFIX_BYTES + ORDER_BYTES_MAX).await;
    let body = body.map_err(|error| Status::out_of_range(format!("the message: {error}")))?;
    // With bytes behind the message, the log could say something else than the service reads.
    let is_whole = |([_, length @ ..], message): &(&[u8; PREFIX_BYTES], &[u8])| {
        u32::from_be_bytes(*length) as usize == message.len()
    };
    let Some((_, message)) = body.split_first_chunk().filter(is_whole) else {
        return Err(Status::invalid_argument("expected one whole message"));
    };
    let mut object = show(message);
    if let Some(group) = head.headers.get(super::group::HEADER) {
        object += &format!(" in group {group:?}");
    }
    let change = caller.begin(&action, object);
    let response = next.run(Request::from_parts(head, Body::from(body))).await;
    // Only a call that has failed has its status among the headers.
    let failure = Status::from_header_map(response.headers());
    change.end(failure.as_ref().map(Status::message));
    Ok(response)
}
