//! Answers HTTP clients that were given the gRPC port. For gRPC clients at the HTTP port, see
//! [`routes`](super::routes).

use super::answer::HttpError;
use axum::extract::{Request, State};
use axum::http::Version;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use std::sync::Arc;
use tonic::service::Routes;

/// Answers HTTP/1 requests with the address `http` of the HTTP port; empty = there is none. gRPC
/// always uses HTTP/2.
pub fn tell_http_clients(routes: Routes, scheme: &str, http: &str) -> Routes {
    let there = match http {
        "" => "this store has no HTTP port".to_owned(),
        address => format!("status over HTTP is at {scheme}://{address}/"),
    };
    let message: Arc<str> = format!("this is the gRPC port of a RangeKV store; {there}").into();
    let router = routes.into_axum_router();
    router.layer(from_fn_with_state(message, answer)).into()
}

async fn answer(State(message): State<Arc<str>>, request: Request, next: Next) -> Response {
    if request.version() < Version::HTTP_2 {
        HttpError::Misdirected(message.to_string()).into_response()
    } else {
        next.run(request).await
    }
}
