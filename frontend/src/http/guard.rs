//! Checks the caller of every request to the status and key-value ports, before the body is read.

use super::answer::HttpError;
use super::server::HttpConnectionInfo;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::Method;
use axum::http::header::AUTHORIZATION;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rangekv_net::tls::Role;
use rangekv_runtime::secure::access::{AccessControl, AccessRefusal, Caller, PublicEndpoint};
use std::sync::Arc;

/// The guard of the status port: readers may look, and everything else needs the role `operator`. Handlers find the
/// [`Caller`] among the request's extensions, except on paths that are open.
pub async fn status(
    State(access): State<Arc<AccessControl>>,
    ConnectInfo(guest): ConnectInfo<HttpConnectionInfo>,
    request: Request,
    next: Next,
) -> Response {
    let needed = match request.uri().path() {
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => Role::Operator,
        "/health" | "/ready" if access.public.contains(&PublicEndpoint::Health) => {
            return next.run(request).await;
        }
        "/metrics" if access.public.contains(&PublicEndpoint::Metrics) => {
            return next.run(request).await;
        }
        _ => Role::Reader,
    };
    pass(&access, &guest, needed, request, next).await
}

/// The guard of the key-value port.
pub async fn kv(
    State(access): State<Arc<AccessControl>>,
    ConnectInfo(guest): ConnectInfo<HttpConnectionInfo>,
    request: Request,
    next: Next,
) -> Response {
    pass(&access, &guest, Role::Kv, request, next).await
}

async fn pass(
    access: &AccessControl,
    HttpConnectionInfo(visitor, _): &HttpConnectionInfo,
    needed: Role,
    mut request: Request,
    next: Next,
) -> Response {
    let action = format!("{} {}", request.method(), request.uri().path());
    let authorization = request.headers().get(AUTHORIZATION).map(AsRef::as_ref);
    match access.admit(visitor, authorization, &action, needed) {
        Ok(caller) => {
            request.extensions_mut().insert::<Caller>(caller);
            next.run(request).await
        }
        Err(refusal) => HttpError::from(refusal).into_response(),
    }
}

impl From<AccessRefusal> for HttpError {
    fn from(refusal: AccessRefusal) -> Self {
        match refusal {
            AccessRefusal::Unknown(why) => Self::Unauthorized(why),
            AccessRefusal::Connection(why) | AccessRefusal::Denied(why) => Self::Forbidden(why),
        }
    }
}
