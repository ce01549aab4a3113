//! Keeps callers of the gRPC port from using up the memory of the process.
//!
//! gRPC collects a whole message before anybody sees it, and a message of another store may be very large.

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use futures::StreamExt;
use parking_lot::Mutex;
use rangekv_model::memory::is_safe;
use rangekv_net::acceptor::PeerInfo;
use rangekv_proto::reservation::copies;
use std::sync::{Arc, Weak};
use tonic::Status;
use tonic::service::Routes;

/// So many connections are accepted whatever memory is left: an administrator must be able to come in.
const CONNECTIONS_MIN: usize = 64;
/// A request of so many bytes is read whatever memory is left.
const REQUEST_BYTES_MIN: usize = 4 << 10;

/// The open connections for gRPC.
#[derive(Default)]
pub struct GrpcConnections(Mutex<Vec<Weak<PeerInfo>>>);

impl GrpcConnections {
    /// Counts a new connection, unless there is no memory for it. Returns whether it did.
    pub fn admit(&self, visitor: &Arc<PeerInfo>) -> bool {
        let mut open = self.0.lock();
        open.retain(|visitor| visitor.strong_count() > 0);
        let fits = open.len() < CONNECTIONS_MIN || is_safe(0);
        open.extend(fits.then(|| Arc::downgrade(visitor)));
        fits
    }
}

/// Ends calls with `RESOURCE_EXHAUSTED` if there is no memory for their requests.
pub fn bounded(routes: Routes) -> Routes {
    routes.into_axum_router().layer(from_fn(count)).into()
}

async fn count(request: Request, next: Next) -> Response {
    // A snapshot is a long stream of short messages, of which the receiver keeps none.
    let is_snapshot = request.uri().path().ends_with("/SendSnapshot");
    let factor = if is_snapshot { 0 } else { copies::MESSAGE };
    let mut received = 0;
    let check = move |data: Result<bytes::Bytes, axum::Error>| {
        let data = data.map_err(|error| Status::from_error(error.into_inner()))?;
        received += data.len();
        if received > REQUEST_BYTES_MIN && !is_safe(factor * received) {
            return Err(Status::resource_exhausted(
                "this node has too little memory for the request",
            ));
        }
        Ok(data)
    };
    let request = request.map(|body| Body::from_stream(body.into_data_stream().map(check)));
    next.run(request).await
}
