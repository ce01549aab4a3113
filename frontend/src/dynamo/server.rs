//! HTTP of the DynamoDB frontend: headers, sizes, checksums. `router/dynamo/src/` understands the requests.
//!
//! SDKs in web pages may use this frontend if [`AllowedOrigins`] allows their site. Browsers ask with a preflight request first,
//! since the header `X-Amz-Target` names the operation, and no HTML form can send it.

use super::compression::{self, ContentCoding};
use super::memory_budget::RequestMemoryBudget;
use super::verifier::SignatureVerifier;
use super::{audit, deletions, signature};
use crate::http::server::{FrontendCounters, HttpConnectionInfo};
use axum::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use axum::http::{Method, Response, StatusCode};
use rangekv_net::acceptor::Acceptor;
use rangekv_net::audit::AuditOutcome;
use rangekv_node::request_memory;
use rangekv_node::tables::{DynamoBackend, memory_budget, uuid, with_used_tables};
use rangekv_proto::reservation::Reservation;
use rangekv_router_dynamo::error::{DynamoError, Exception};
use rangekv_router_dynamo::{CallerContext, OPERATIONS, answer};
use rangekv_router_redis::metrics::FrontendMetrics;
use rangekv_runtime::cors::AllowedOrigins;
use rangekv_runtime::memory::MemoryBudgets;
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode, why_waiting};
use rangekv_runtime::trace::Tracer;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

type Request = hyper::Request<hyper::body::Incoming>;
/// Of a response.
type Body = http_body_util::Full<bytes::Bytes>;

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/x-amz-json-1.0");
const TARGET: HeaderName = HeaderName::from_static("x-amz-target");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");
const CRC32: HeaderName = HeaderName::from_static("x-amz-crc32");

/// What requests need.
struct DynamoFrontend {
    here: LocalStoreHandle,
    ranges: OnceLock<DynamoBackend>,
    counters: Arc<FrontendCounters>,
    pages: AllowedOrigins,
    verifier: SignatureVerifier,
    memory_budget: RequestMemoryBudget,
}

impl DynamoFrontend {
    /// The cluster, once this store is a member of one.
    fn ranges(&self) -> Result<(&RunningNode, &DynamoBackend), DynamoError> {
        let membership = &self.here.membership;
        let why = match self.here.running.get() {
            Some(node) if node.backups.closed.has_cluster() => {
                "RangeKV is restoring the dataset from a backup".into()
            }
            Some(node) => {
                let backend = || DynamoBackend::new(node.node.clone());
                return Ok((node, self.ranges.get_or_init(backend)));
            }
            None if membership.identity().is_some() => {
                format!("{} is starting", membership.name())
            }
            None => why_waiting(membership),
        };
        Err(DynamoError::new(Exception::Unavailable, why))
    }
}

/// Connections at the same time.
const CONNECTIONS_MAX: u64 = 10_000;

/// What this frontend counts: requests by operation, errors by exception.
pub fn counters() -> Arc<FrontendCounters> {
    let metrics = FrontendMetrics::new(OPERATIONS.to_vec(), Exception::SHORT_NAMES);
    FrontendCounters::new(metrics, CONNECTIONS_MAX)
}

/// Serves until `closing` ends; requests that were read are answered.
pub async fn run(
    gate: Acceptor,
    here: LocalStoreHandle,
    counters: Arc<FrontendCounters>,
    pages: AllowedOrigins,
    verifier: SignatureVerifier,
    closing: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let memory_budget =
        u32::try_from(2 * MemoryBudgets::of_this_process(None).replies).unwrap_or(u32::MAX);
    let frontend = Arc::new(DynamoFrontend {
        memory_budget: RequestMemoryBudget::new(memory_budget),
        here,
        ranges: OnceLock::new(),
        counters: counters.clone(),
        pages,
        verifier,
    });
    let handle = move |client, request| serve(frontend.clone(), client, request);
    counters.serve_by(gate, handle, closing).await;
    Ok(())
}

async fn serve(
    frontend: Arc<DynamoFrontend>,
    client: HttpConnectionInfo,
    request: Request,
) -> Result<Response<Body>, Infallible> {
    let is_head = request.method() == Method::HEAD;
    let mut response = respond(&frontend, &client, request).await;
    if is_head {
        // hyper sends a body over HTTP/2 even then.
        *response.body_mut() = Body::default();
    }
    Ok(response)
}

async fn respond(
    frontend: &Arc<DynamoFrontend>,
    client: &HttpConnectionInfo,
    request: Request,
) -> Response<Body> {
    let HttpConnectionInfo(visitor, _) = client;
    if let Err(why) = visitor.check() {
        visitor.audit(None, "connect", "", AuditOutcome::Refused(&why));
        return denied(&why);
    }
    let origin = request.headers().get(header::ORIGIN).cloned();
    if let Some(origin) = &origin {
        let site = origin.to_str().unwrap_or_default();
        if !frontend.pages.allow(site) {
            // The page can't read this answer; the browser shows it to developers.
            return denied(&format!(
                "a web page of {site:?} asked: this address answers web pages only if they come from the browser's own \
                machine, or from a site in --dynamo-pages"
            ));
        }
    }
    let target = request.headers().get(TARGET);
    let mut response = match *request.method() {
        // A task of its own goes on if the client hangs up. So no change of a table misses the audit log.
        Method::POST if target.is_some_and(|it| audit::is_change(it.as_bytes())) => {
            let (frontend, client) = (frontend.clone(), client.clone());
            match tokio::spawn(async move { post(&frontend, &client, request).await }).await {
                Ok(response) => response,
                Err(ended) => {
                    let error = DynamoError::new(Exception::Internal, ended.to_string());
                    let body = error.to_json().to_string();
                    response(StatusCode::INTERNAL_SERVER_ERROR, body)
                }
            }
        }
        Method::POST => post(frontend, client, request).await,
        Method::OPTIONS if origin.is_some() => preflight(request.headers()),
        Method::OPTIONS => Response::new(Body::default()),
        Method::GET => {
            let host = text(request.headers(), &header::HOST);
            let body = format!("healthy: {host} ");
            let mut response = Response::new(Body::from(body));
            let plain = HeaderValue::from_static("text/plain");
            response.headers_mut().insert(header::CONTENT_TYPE, plain);
            response
        }
        _ => {
            let mut response = Response::new(Body::default());
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            response
        }
    };
    let headers = response.headers_mut();
    if let Ok(id) = HeaderValue::try_from(uuid(rand::random())) {
        headers.insert(REQUEST_ID, id);
    }
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::VARY, HeaderValue::from_static("Origin"));
        // Not the checksum: a page never sees the compressed bytes that it covers.
        let exposed = HeaderValue::from_static("x-amzn-RequestId,x-amzn-ErrorType,Date");
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    }
    response
}

fn denied(why: &str) -> Response<Body> {
    let error = DynamoError::new(Exception::AccessDenied, why);
    response(StatusCode::FORBIDDEN, error.to_json().to_string())
}

/// What a browser asks before it sends a request of another site.
fn preflight(asked: &HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::default());
    let headers = response.headers_mut();
    let methods = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE, OPTIONS");
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
    if let Some(names) = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from(172_800));
    response
}

async fn post(
    frontend: &DynamoFrontend,
    HttpConnectionInfo(visitor, pacer): &HttpConnectionInfo,
    request: Request,
) -> Response<Body> {
    let (running, metrics) = (&frontend.here.running, &frontend.counters.metrics);
    let (parts, body) = request.into_parts();
    let body = axum::body::Body::new(body);
    let host = signature::header(&parts, "host").unwrap_or_default();
    let mut caller = CallerContext {
        access: None,
        region: region(text(&parts.headers, &header::AUTHORIZATION)),
        host: host.to_owned(),
    };
    let target = text(&parts.headers, &TARGET);
    let began = Instant::now();
    // Spreads connections over the stripes of the counters. Linux gives clients even ports.
    let connection = u64::from(visitor.address.port() / 2);
    let stripe = metrics.stripe(connection);
    let operation = target.rsplit('.').next().unwrap_or_default();
    let index = OPERATIONS.iter().position(|known| *known == operation);
    stripe.requests(index.unwrap_or(usize::MAX), 1);
    let (mut json, mut flush_point) = (Vec::new(), 0);
    let work = async {
        let (node, ranges) = frontend.ranges()?;
        let work = async {
            let (verifier, access) = (&frontend.verifier, &mut caller.access);
            let admitted = verifier.admit(node, visitor, &parts, body, access).await?;
            visitor.trust();
            let _permit = frontend.memory_budget.take(&admitted).await?;
            json = admitted;
            if operation == "DeleteTable" {
                flush_point = Box::pin(deletions::take_point(
                    &node.node,
                    caller.access.as_ref(),
                    &json,
                ))
                .await;
            }
            memory_budget::answering(operation, pin!(answer(ranges, &caller, target, &json))).await
        };
        // Pinned here, so that the futures around it don't each hold a copy.
        request_memory::run(Reservation::new(node.stores.memory.clone()), pin!(work)).await
    };
    let tracer = running.get().and_then(|node| node.tracer.as_ref());
    let name = index.map_or("unknown", |index| OPERATIONS[index]);
    let word = |error: &DynamoError| error.kind.short_name();
    let (answered, tables) =
        with_used_tables(Tracer::sampled(tracer, "dynamodb", name, word, pin!(work))).await;
    let (access, error) = (caller.access.as_ref(), answered.as_ref().err());
    audit::record(visitor.address, name, &json, access, error);
    let may_have_effect = error.is_none_or(|it| it.kind == Exception::Internal);
    if let Some(node) = running.get().filter(|_| may_have_effect) {
        deletions::each(name, &json, |kind, table| {
            let user = access.map_or("", |it| it.name());
            let series = (kind, table.into(), user.into());
            node.note_deletion(series, 1, began - node.process.started, flush_point);
        });
    }
    let took_us = began.elapsed().as_micros() as u64;
    stripe.answered(index.unwrap_or(usize::MAX), took_us, 1);
    if let Some(node) = running.get() {
        let (loads, errors) = (&node.activity.tables, u64::from(answered.is_err()));
        for &table in tables.by_id.keys() {
            loads.count(connection, table, 1, errors, Some(took_us));
        }
    }
    let (status, body) = match answered {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => {
            stripe.error(metrics.kind(error.kind.short_name().as_bytes()));
            if error.kind == Exception::Internal {
                tracing::warn!(target, error = error.message, "a DynamoDB request failed");
            }
            let status = StatusCode::from_u16(error.kind.status());
            let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            (status, error.to_json().to_string())
        }
    };
    let bytes = json.len();
    drop(json);
    let delay_ns = running.get().map_or(0, |node| tables.delay_ns(node, name));
    pacer.pace(bytes, delay_ns).await;
    encoded_response(&parts.headers, status, body).await
}

/// A response that is compressed if it is large, and if the request's headers allow that.
async fn encoded_response(asked: &HeaderMap, status: StatusCode, body: String) -> Response<Body> {
    let is_large = body.len() >= compression::BYTES_MIN;
    let Some(coding) = is_large.then(|| ContentCoding::accepted(asked)).flatten() else {
        return response(status, body);
    };
    match coding.compress(body.as_bytes()).await {
        Ok(compressed) => {
            let mut response = response(status, compressed);
            let (headers, name) = (response.headers_mut(), coding.name());
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(name));
            response
        }
        Err(error) => {
            tracing::warn!(%error, "an answer is sent without compression");
            response(status, body)
        }
    }
}

/// The checksum covers the bytes that are sent, as in DynamoDB.
fn response(status: StatusCode, body: impl Into<bytes::Bytes>) -> Response<Body> {
    let body = body.into();
    let checksum = HeaderValue::from(crc32fast::hash(&body));
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, CONTENT_TYPE);
    headers.insert(CRC32, checksum);
    response
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// The region in the credential scope of a signature, version 4.
fn region(authorization: &str) -> String {
    let mut words = authorization.split([',', ' ']);
    let scope = words.find_map(|word| word.strip_prefix("Credential="));
    let region = scope.and_then(|scope| scope.split('/').nth(2));
    let region = region.filter(|it| !it.is_empty());
    region.unwrap_or("us-east-1").to_owned()
}

#[cfg(test)]
mod tests {
    use super::region;

    #[test]
    fn the_region_of_a_signature() {
        let signed = "AWS4-HMAC-SHA256 Credential=AK/20260101/eu-west-3/dynamodb/aws4_request, SignedHeaders=host, Signature=x";
        assert_eq!(region(signed), "eu-west-3");
        assert_eq!(region(""), "us-east-1");
    }
}
