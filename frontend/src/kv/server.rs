//! HTTP of the KV frontend: paths, methods, sizes.

use super::request::{key, pair, put};
use crate::http::answer::{HttpError, JsonResponse};
use crate::http::body::next_bytes;
use crate::http::query::Query;
use crate::http::server::{FrontendCounters, HttpConnectionInfo};
use crate::http::{cross_origin, guard};
use axum::body::{Body, HttpBody};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{Method, Response};
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rangekv_net::acceptor::Acceptor;
use rangekv_node::redis::strings;
use rangekv_node::redis::strings::KvRequestError;
use rangekv_node::request_memory::{self as memory, FREE_BYTES, NO_MEMORY, tree_bytes};
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::reservation::{Reservation, copies};
use rangekv_router_redis::metrics::FrontendMetrics;
use rangekv_router_redis::users::default_is_unrestricted;
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode, why_waiting};
use rangekv_runtime::secure::access::Caller;
use rangekv_runtime::trace::Tracer;
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Bytes of a request's body.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Connections at the same time.
const CONNECTIONS_MAX: u64 = 10_000;
/// How long a request waits until a node that has just started knows Redis's users.
const USERS_TIME_MAX: Duration = Duration::from_secs(5);
/// Keys of a list, if none are asked for, and at most.
const KEYS_DEFAULT: u64 = 1_000;
const KEYS_MAX: u64 = 10_000;

/// What requests need.
struct KvFrontend {
    here: LocalStoreHandle,
    /// The node was started with a password for Redis.
    has_password: bool,
}

/// Serves until `closing` ends; requests that were read are answered.
pub async fn run(
    gate: Acceptor,
    here: LocalStoreHandle,
    has_password: bool,
    closing: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let app = axum::Router::new()
        .fallback(serve)
        .layer(from_fn_with_state(here.access.clone(), guard::kv))
        .with_state(Arc::new(KvFrontend { here, has_password }));
    let counters = FrontendCounters::new(FrontendMetrics::new(Vec::new(), &[]), CONNECTIONS_MAX);
    counters.serve(gate, app, closing).await;
    Ok(())
}

async fn serve(
    State(frontend): State<Arc<KvFrontend>>,
    ConnectInfo(HttpConnectionInfo(_, pacer)): ConnectInfo<HttpConnectionInfo>,
    request: Request,
) -> Response<Body> {
    let (method, headers) = (request.method().clone(), request.headers().clone());
    let bytes = request.body().size_hint().lower() as usize;
    let value = match traced(&frontend, request).await {
        Ok(value) => value,
        Err(failure) => return failure.into_response(),
    };
    // Only writes are posted.
    if let Some(node) = frontend
        .here
        .running
        .get()
        .filter(|_| method == Method::POST)
    {
        let delay_ns = node.flow_control.database_delay_ns(0);
        pacer.pace(bytes, delay_ns).await;
    }
    JsonResponse::json(&value).response(&method, &headers)
}

/// [`answer`], which may be traced.
async fn traced(frontend: &KvFrontend, request: Request) -> Result<Value, HttpError> {
    let name = match request.uri().path() {
        "/kv/set" => "set",
        "/kv/get" => "get",
        "/kv/delete" => "delete",
        "/kv/list" => "list",
        _ => "unknown",
    };
    let node = frontend.here.running.get();
    let tracer = node.and_then(|node| node.tracer.as_ref());
    let answer = answer(frontend, request);
    let work = Tracer::sampled(tracer, "kv", name, HttpError::word, answer);
    match node {
        Some(node) => memory::run(Reservation::new(node.stores.memory.clone()), work).await,
        None => work.await,
    }
}

async fn answer(frontend: &KvFrontend, request: Request) -> Result<Value, HttpError> {
    let (parts, body) = request.into_parts();
    let own = &frontend.here.membership.addresses;
    cross_origin::check(&parts.method, &parts.uri, &parts.headers, own)?;
    let path = parts.uri.path();
    let (method, allowed) = match path {
        "/kv/set" | "/kv/delete" => (Method::POST, "POST"),
        "/kv/get" | "/kv/list" => (Method::GET, "GET"),
        _ => {
            let why = format!("{path:?}: expected /kv/set, /kv/get, /kv/delete or /kv/list");
            return Err(HttpError::NotFound(why));
        }
    };
    if parts.method != method {
        let asked = format!("{} {path}", parts.method);
        return Err(HttpError::MethodNotAllowed { asked, allowed });
    }
    let caller = parts.extensions.get::<Caller>();
    if let Some(anybody) = caller.filter(|caller| caller.principal.is_none()) {
        frontend.check_anybody(anybody, path).await?;
    }
    let query = Query::parse(parts.uri.query());
    match path {
        "/kv/set" => {
            let node = frontend.node()?;
            let (key, value) = pair(&read(body).await?)?;
            strings::set(node, &key, &value).await?;
            Ok(success(&key).into())
        }
        "/kv/get" => {
            let key = key(&query)?;
            let value = strings::get(frontend.node()?, &key).await?;
            let absent = || format!("there is no key {:?}", String::from_utf8_lossy(&key));
            let value = value.ok_or_else(|| HttpError::NotFound(absent()))?;
            let mut answer = success(&key);
            put(&mut answer, "value", &value);
            Ok(answer.into())
        }
        "/kv/delete" => {
            let key = key(&query)?;
            let node = frontend.node()?;
            let began = node.world.uptime();
            let deleted = strings::delete(node, &key).await?;
            let user = caller.and_then(|it| Some(it.principal.as_ref()?.name.to_string()));
            let series = (Kind::Keys, "0".into(), user.unwrap_or_default());
            node.note_deletion(series, deleted.into(), began, 0);
            let mut answer = success(&key);
            answer.insert("deleted".into(), deleted.into());
            Ok(answer.into())
        }
        _ => {
            let limit = query.number("limit", KEYS_MAX)?.unwrap_or(KEYS_DEFAULT);
            let cursor = match query.text("cursor") {
                Some(text) if !text.is_empty() => {
                    let bytes = URL_SAFE_NO_PAD.decode(&text).map_err(|e| {
                        let why = format!("cursor={text:?} is none that was given out: {e}");
                        HttpError::BadRequest(why)
                    })?;
                    Some(bytes.into())
                }
                _ => None,
            };
            let node = frontend.node()?;
            // At least one: a cursor that does not move would be asked for again and again.
            let page = strings::list(node, cursor, limit.max(1) as usize).await?;
            let (mut keys, mut binary) = (Vec::new(), Vec::new());
            for key in &page.keys {
                let mut one = Map::new();
                put(&mut one, "key", key);
                keys.extend(one.remove("key"));
                binary.extend(one.remove("key_base64"));
            }
            Ok(json!({
                "status": "success",
                "node": node.identity.name,
                "count": page.keys.len(),
                "keys": keys,
                "keys_base64": binary,
                "cursor": page.next.map(|at| URL_SAFE_NO_PAD.encode(at)),
            }))
        }
    }
}

/// Reads a body, and reserves memory for it, for its tree and for the command.
async fn read(mut body: Body) -> Result<Vec<u8>, HttpError> {
    let (mut bytes, mut length, mut fits) = (Vec::new(), 0, true);
    let broken = |why| HttpError::BadRequest(format!("the body broke off: {why}"));
    while let Some(data) = next_bytes(&mut body).await.map_err(broken)? {
        length += data.len();
        if length > BODY_BYTES_MAX {
            let why = format!("the body is longer than {BODY_BYTES_MAX} bytes");
            return Err(HttpError::BadRequest(why));
        }
        fits = fits && (length < FREE_BYTES || memory::reserve(data.len()));
        if fits {
            bytes.extend_from_slice(&data);
        } else {
            // The rest is read, since a client that still sends would not see its error.
            bytes = Vec::new();
            memory::release();
        }
    }
    if fits
        && (length < FREE_BYTES || memory::reserve(tree_bytes(&bytes) + copies::REQUEST * length))
    {
        Ok(bytes)
    } else {
        Err(HttpError::unavailable(NO_MEMORY))
    }
}

fn success(key: &[u8]) -> Map<String, Value> {
    let mut answer = Map::from_iter([("status".into(), "success".into())]);
    put(&mut answer, "key", key);
    answer
}

impl KvFrontend {
    /// Refuses a caller without credentials unless Redis would let it do everything: both ports have the same keys.
    async fn check_anybody(&self, caller: &Caller, path: &str) -> Result<(), HttpError> {
        let node = self.node()?;
        let metadata = node.metadata.confirmed(&*node.world, USERS_TIME_MAX).await;
        let metadata = metadata.ok_or_else(|| {
            HttpError::unavailable("this node has not reached the cluster since it started")
        })?;
        if self.has_password || !default_is_unrestricted(&metadata.records) {
            let why = "Redis's user `default` has a password or limits, so this port needs --secure and the role kv";
            return Err(caller.deny(path, why.into()).into());
        }
        Ok(())
    }

    /// This store, once it is a member of a cluster.
    fn node(&self) -> Result<&RunningNode, HttpError> {
        let node = self.here.running.get().map(|node| &**node);
        node.ok_or_else(|| HttpError::unavailable(why_waiting(&self.here.membership)))
    }
}

impl From<KvRequestError> for HttpError {
    fn from(failure: KvRequestError) -> Self {
        match failure {
            KvRequestError::Invalid(why) => Self::BadRequest(why),
            KvRequestError::Unavailable { why, leader } => Self::Unavailable { why, leader },
        }
    }
}
