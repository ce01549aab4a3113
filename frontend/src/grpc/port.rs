//! The gRPC port: services for stores and administrators, health and reflection. Links of other stores come to the
//! same port.

use crate::grpc::backup::BackupService;
use crate::grpc::distribution::DistributionService;
use crate::grpc::guard::guarded;
use crate::grpc::memory_budget::{GrpcConnections, bounded};
use crate::grpc::raft_admin::RaftAdminService;
use crate::grpc::stores::InterStoreService;
use crate::http::wrong_port::tell_http_clients;
use anyhow::Context;
use rangekv_net::acceptor::{Acceptor, PeerInfo};
use rangekv_net::dial::{
    CONNECT_TIME_MAX, CONNECTION_WINDOW, GRPC_MESSAGE_BYTES_MAX, STREAM_WINDOW,
};
use rangekv_net::stream::MaybeTlsStream;
use rangekv_proto::FILE_DESCRIPTOR_SET;
use rangekv_proto::admin::distribution_server::DistributionServer;
use rangekv_proto::admin::raft_admin_server::RaftAdminServer;
use rangekv_proto::backup::backup_server::BackupServer;
use rangekv_proto::internal::internal_server::InternalServer;
use rangekv_runtime::running_node::LocalStoreHandle;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tonic_reflection::pb::{v1, v1alpha};

/// A caller that says nothing gets a keepalive probe this often,
const SERVER_KEEPALIVE: Duration = Duration::from_secs(10);
/// and has this long for it. Stores notice much sooner that another one is dead, from the calling
/// end; but a client in Python, say, hears nothing between two of its calls.
const SERVER_KEEPALIVE_ANSWER: Duration = Duration::from_secs(60);

/// What the health service tells of: the process as a whole, and the services for administrators.
const SERVICES: [&str; 3] = ["", "RaftAdmin", "Distribution"];

/// Accepted connections that gRPC has yet to take.
const ACCEPTED_MAX: usize = 64;

/// A question to the health service, which unauthenticated callers may be allowed to ask, is the name of a service.
const HEALTH_BYTES_MAX: usize = 1024;
/// Calls at the same time on one connection.
const CALLS_MAX: u32 = 256;

type AcceptResult = std::io::Result<MaybeTlsStream>;

/// Serves until dropped. HTTP clients are told where `http` is. The reporter says how the store is; at
/// first, that it is not serving.
pub async fn serve(
    gate: Acceptor,
    here: LocalStoreHandle,
    http: &str,
) -> anyhow::Result<(
    HealthReporter,
    impl Future<Output = anyhow::Result<()>> + use<>,
)> {
    let (reporter, health) = tonic_health::server::health_reporter();
    report(&reporter, ServingStatus::NotServing).await;
    // Each version of the reflection lists the other one, too.
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(v1alpha::FILE_DESCRIPTOR_SET)
    };
    let (grpc, incoming) = mpsc::channel(ACCEPTED_MAX);
    let access = here.access.clone();
    let service = InterStoreService { here: here.clone() };
    let accepting = accept(gate, service.clone(), grpc);
    let internal = InternalServer::new(service)
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(usize::MAX);
    let backup = BackupServer::new(BackupService(here.clone()))
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(usize::MAX);
    let routes = Routes::new(internal)
        .add_service(backup)
        .add_service(RaftAdminServer::new(RaftAdminService::new(here.clone())))
        .add_service(DistributionServer::new(DistributionService::new(here)))
        .add_service(health.max_decoding_message_size(HEALTH_BYTES_MAX))
        .add_service(reflection().build_v1().context("gRPC reflection")?)
        .add_service(reflection().build_v1alpha().context("gRPC reflection")?);
    let routes = bounded(guarded(routes, access.clone()));
    let routes = tell_http_clients(routes, access.scheme(), http);
    let server = Server::builder()
        .max_concurrent_streams(CALLS_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keepalive_interval(Some(SERVER_KEEPALIVE))
        .http2_keepalive_timeout(Some(SERVER_KEEPALIVE_ANSWER))
        .accept_http1(true)
        .add_routes(routes)
        .serve_with_incoming(ReceiverStream::new(incoming));
    let serving = async {
        tokio::select! {
            ended = server => ended.context("the gRPC port"),
            () = accepting => unreachable!("it accepts for ever"),
        }
    };
    Ok((reporter, serving))
}

/// Deals out connections: gRPC's to `grpc`, links to the service itself.
async fn accept(mut gate: Acceptor, service: InterStoreService, grpc: mpsc::Sender<AcceptResult>) {
    let (mut connections, open) = (JoinSet::new(), Arc::<GrpcConnections>::default());
    loop {
        tokio::select! {
            (stream, visitor) = gate.next() => {
                if visitor.is_at_open_port() {
                    visitor.trust();
                }
                connections.spawn(serve_one(stream, visitor, service.clone(), grpc.clone(), open.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_one(
    mut stream: MaybeTlsStream,
    visitor: Arc<PeerInfo>,
    service: InterStoreService,
    grpc: mpsc::Sender<AcceptResult>,
    open: Arc<GrpcConnections>,
) {
    match tokio::time::timeout(CONNECT_TIME_MAX, stream.is_link()).await {
        Ok(Ok(true)) => service.link(stream, &visitor).await,
        Ok(Ok(false)) | Err(_) if !open.admit(&visitor) => {
            tracing::debug!("no memory for another gRPC connection");
        }
        // A gRPC client may say nothing until its first call.
        Ok(Ok(false)) | Err(_) => {
            if grpc.send(Ok(stream)).await.is_err() {
                tracing::debug!("the gRPC port is closed");
            }
        }
        Ok(Err(error)) => tracing::debug!(%error, "a connection broke at once"),
    }
}

/// Says how the store is.
pub async fn report(reporter: &HealthReporter, status: ServingStatus) {
    for service in SERVICES {
        reporter.set_service_status(service, status).await;
    }
}
