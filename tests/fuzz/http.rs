//! Bytes at a port for HTTP/1: requests, and what the frontends read in their heads and bodies. No signature is accepted.

use crate::cors::AllowedOrigins;
use crate::frontend::dynamo::{body, signature};
use crate::frontend::http::query::Query;
use crate::frontend::kv;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use std::cell::Cell;
use std::convert::Infallible;

/// 2026-01-01, in seconds since the Unix epoch. The corpus has signatures of this time.
const NOW_S: i64 = 1_767_225_600;

/// Feeds the input to the parsers of HTTP/1 requests, and checks that no signature is accepted.
pub fn check(input: &[u8]) -> bool {
    let has_any = &Cell::new(false);
    let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
        let (head, sent) = request.into_parts();
        look_at(
            &head,
            body::read(Body::new(sent), None, |_| true)
                .await
                .unwrap_or_default(),
        );
        has_any.set(true);
        Ok::<_, Infallible>(Response::new(Body::empty()))
    });
    let socket = TokioIo::new(tokio::io::join(input, tokio::io::sink()));
    let connection = http1::Builder::new()
        .half_close(true)
        .serve_connection(socket, service);
    // The reader of bodies needs timers.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime.unwrap().block_on(connection).is_ok() && has_any.get()
}

fn look_at(head: &Parts, sent: Vec<u8>) {
    let query = Query::parse(head.uri.query());
    assert!(query.number("limit", 1000).ok().flatten() <= Some(1000));
    drop((kv::request::key(&query), kv::request::pair(&sent)));
    AllowedOrigins::default().allow(signature::header(head, "origin").unwrap_or_default());
    if let Ok(claim) = signature::UnverifiedSignature::of(head, NOW_S) {
        // The secret depends on the signature, so the fuzzer can't learn the right one.
        let secret = format!("{:?}", head.headers);
        assert!(claim.verify(&secret, &signature::sha256(&sent)).is_err());
    }
    if let Ok(json) = body::decode(head, sent, None) {
        assert!(json.len() <= rangekv_router_dynamo::REQUEST_BYTES_MAX);
    }
}
