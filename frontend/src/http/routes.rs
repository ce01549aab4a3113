//! Maps paths to handlers.
//!
//! Every request is counted. An unknown path is answered with 404, and a method that the path does
//! not accept with 405, both in JSON.

use super::answer::{HttpError, JsonResponse, bytes_response};
use super::placement::SetConfigBody;
use super::query::Query;
use super::server::FrontendCounters;
use super::snapshot::{StatusCache, StatusSnapshot};
use super::{cross_origin, events, guard, health, membership, metrics, page, placement, raft};
use axum::body::Body;
use axum::extract::{MatchedPath, Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Extension, Router};
use rangekv_model_redis::table::spec;
use rangekv_net::tls::Role;
use rangekv_node::activity::history::ResponseStats;
use rangekv_node::admin::failure::AdminError as AdminFailure;
use rangekv_node::admin::tenants::TenantReport;
use rangekv_node::admin::{ClusterAdmin, clients, hot_keys};
use rangekv_node::health::recorder;
use rangekv_node::identity::discovery::PeerIdentityReply;
use rangekv_proto::{PLACEMENT_RANGE, RangeId};
use rangekv_router_redis::metrics::FrontendMetrics;
use rangekv_router_redis::session::RedisFrontend;
use rangekv_runtime::cpu::CpuUsageMeter;
use rangekv_runtime::running_node::{LocalStoreHandle, MetricsRenderer, RunningNode};
use rangekv_runtime::secure::access::Caller;
use serde_json::json;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Greatest length of a request's body. A setting needs far less.
const BODY_BYTES_MAX: usize = 64 << 10;

/// State shared by all requests.
pub struct StatusServerState {
    here: LocalStoreHandle,
    /// The paths of [`handlers`], in the order of their counters.
    paths: Vec<&'static str>,
    redis: OnceLock<Arc<RedisFrontend>>,
    snapshots: StatusCache,
    stopping: AtomicBool,
    started: Instant,
    /// Counters of this port.
    pub http: Arc<FrontendCounters>,
    /// Counters of the DynamoDB port.
    pub dynamo: Arc<FrontendCounters>,
    /// Number of connections that follow [`events`].
    pub viewers: AtomicUsize,
    /// For the [`readings`](super::readings).
    pub(super) cpu: parking_lot::Mutex<CpuUsageMeter>,
}

type SiteState = State<Arc<StatusServerState>>;
type Handler = MethodRouter<Arc<StatusServerState>>;
type Reply = Result<Response, HttpError>;

impl StatusServerState {
    /// Creates the site of the store that is `here`. Some handlers are available only once it runs.
    pub fn new(here: &LocalStoreHandle, started: Instant) -> Arc<Self> {
        let paths = Vec::from_iter(handlers().into_iter().map(|(path, _)| path));
        Arc::new(StatusServerState {
            here: here.clone(),
            redis: OnceLock::new(),
            snapshots: StatusCache::default(),
            stopping: AtomicBool::new(false),
            started,
            http: FrontendCounters::status(paths.clone()),
            paths,
            dynamo: crate::dynamo::counters(),
            viewers: AtomicUsize::new(0),
            cpu: Default::default(),
        })
    }

    /// Tells the site that the Redis frontend is open.
    pub fn set_redis(&self, frontend: Arc<RedisFrontend>) {
        if self.redis.set(frontend).is_err() {
            unreachable!("a store opens its frontends once");
        }
    }

    /// Tells the site that this store was asked to stop.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// The Redis frontend. `None` = it is not open yet.
    pub fn redis(&self) -> Option<&Arc<RedisFrontend>> {
        self.redis.get()
    }

    /// The running store. `None` = it has no place in a cluster yet.
    pub fn running(&self) -> Option<&Arc<RunningNode>> {
        self.here.running.get()
    }

    /// What the Redis and DynamoDB frontends have answered so far.
    pub fn answered(&self) -> ResponseStats {
        let of = |metrics: &FrontendMetrics, is_timed: fn(&str) -> bool| {
            let snapshot = metrics.snapshot();
            ResponseStats {
                requests: snapshot.latency_buckets.iter().sum(),
                errors: snapshot.errors.iter().map(|it| it.1).sum(),
                latencies: metrics.latencies_where(is_timed),
            }
        };
        let mut sum = of(&self.dynamo.metrics, |_| true);
        if let Some(frontend) = self.redis() {
            // An idle worker's `BRPOP` takes seconds.
            sum.add(&of(&frontend.metrics, |name| {
                spec::lookup(name.as_bytes())
                    .is_none_or(|it| !it.flags.contains(spec::CommandFlags::BLOCKING))
            }));
        }
        sum
    }

    /// Gathers the text of `/metrics`, or else says why it can't.
    pub fn gatherer(self: &Arc<Self>) -> MetricsRenderer {
        let site = self.clone();
        Box::new(move || {
            let site = site.clone();
            Box::pin(async move {
                let families = metrics::gather(&site, true).await;
                let families = families.map_err(|it| it.to_string());
                let text = families.and_then(|it| metrics::text(it).map_err(|it| it.to_string()));
                text.unwrap_or_else(|why| format!("# {why}\n"))
            })
        })
    }

    /// The node's certificate and permissions.
    pub fn access(&self) -> &rangekv_runtime::secure::access::AccessControl {
        &self.here.access
    }

    /// Time since the process started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn node(&self) -> Result<&Arc<RunningNode>, HttpError> {
        self.running().ok_or_else(|| {
            let (name, notice) = (self.here.membership.name(), self.here.membership.notice());
            let notice = notice.map_or_default(|it| format!(": {it}"));
            HttpError::unavailable(format!("{name} waits for its place in a cluster{notice}"))
        })
    }

    /// The state of the cluster, at most a moment old.
    pub async fn snapshot(&self) -> Result<Arc<StatusSnapshot>, HttpError> {
        self.snapshots.get(self.node()?).await
    }

    fn local_status(&self) -> health::ReadinessState {
        let stopping = self.stopping.load(Ordering::Relaxed);
        match self.running() {
            Some(node) => health::ReadinessState::of(node, stopping),
            None => health::ReadinessState {
                node: self.here.membership.name(),
                uptime_ms: self.uptime().as_millis() as u64,
                stopping,
                notice: self.here.membership.notice(),
                ..health::ReadinessState::default()
            },
        }
    }
}

/// The router for all paths.
pub fn routes(site: Arc<StatusServerState>) -> Router {
    let access = site.here.access.clone();
    let add = |router: Router<_>, (path, handler)| router.route(path, handler);
    let router = handlers().into_iter().fold(Router::new(), add);
    router
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(not_found)
        .layer(middleware::from_fn_with_state(access, guard::status))
        .layer(middleware::from_fn_with_state(site.clone(), count))
        .with_state(site)
}

/// All paths, each with its handler.
fn handlers() -> Vec<(&'static str, Handler)> {
    let config = of(|s, _| placement::config(s));
    vec![
        ("/", get(page::index)),
        ("/assets/{name}", get(page::asset)),
        ("/events", get(events::follow)),
        ("/timeline", get(timeline)),
        ("/hot-keys", get(get_hot_keys)),
        ("/clients", get(get_clients)),
        ("/databases", get(get_databases)),
        ("/health", get(get_health)),
        ("/health/detailed", get(health_detailed)),
        ("/health/history", get(health_history)),
        ("/runbooks/{check}", get(page::runbook::show)),
        ("/ready", get(ready)),
        ("/identity", get(identity)),
        ("/metrics", get(get_metrics)),
        ("/cluster", of(|s, _| Ok(membership::cluster(s)))),
        ("/partitions", of(|s, _| Ok(membership::partitions(s)))),
        ("/partitions/stats", of(|s, _| Ok(membership::stats(s)))),
        ("/partitions/key", of(membership::of_key)),
        ("/raft/state", get(raft_state)),
        ("/pd/api/v1/status", of(|s, _| Ok(placement::status(s)))),
        ("/pd/api/v1/stores", of(|s, _| Ok(placement::stores(s)))),
        ("/pd/api/v1/ranges", of(|s, _| Ok(placement::ranges(s)))),
        ("/pd/api/v1/ranges/{id}", get(one_range)),
        ("/pd/api/v1/operators", of(|s, _| placement::operators(s))),
        ("/pd/api/v1/history", of(|s, _| placement::history(s))),
        ("/pd/api/v1/schedulers", of(|s, _| placement::schedulers(s))),
        ("/pd/api/v1/config", config.post(set_config).put(set_config)),
    ]
}

/// A handler that shows the cluster.
fn of(show: fn(&StatusSnapshot, &Query) -> Result<JsonResponse, HttpError>) -> Handler {
    get(move |State(site): SiteState, head: Parts| async move {
        let snapshot = site.snapshot().await?;
        reply(&head, show(&snapshot, &Query::parse(head.uri.query()))?)
    })
}

fn reply(head: &Parts, answer: JsonResponse) -> Reply {
    Ok(answer.response(&head.method, &head.headers))
}

async fn get_health(State(site): SiteState, head: Parts) -> Reply {
    reply(&head, health::health(&site.local_status()))
}

async fn identity(State(site): SiteState, head: Parts) -> Reply {
    let introduction = PeerIdentityReply::of(&site.here.membership);
    reply(&head, JsonResponse::json(&introduction))
}

async fn ready(State(site): SiteState, head: Parts) -> Reply {
    let is_strict = Query::parse(head.uri.query()).number("strict", 1)? == Some(1);
    let strictly = site.running().filter(|_| is_strict).map(|it| &**it);
    reply(&head, health::ready(&site.local_status(), strictly))
}

async fn timeline(State(site): SiteState, head: Parts) -> Reply {
    let since_ms = Query::parse(head.uri.query()).number("since_ms", u64::MAX)?;
    let timeline = ClusterAdmin::of(site.node()?).timeline(since_ms.unwrap_or(0));
    reply(&head, JsonResponse::json(&json!(timeline.await)))
}

async fn get_hot_keys(State(site): SiteState, caller: Extension<Caller>, head: Parts) -> Reply {
    let largest = Query::parse(head.uri.query()).number("largest", 1)? == Some(1);
    let keys = hot_keys::of_cluster(site.node()?, largest, caller.has(Role::Kv)).await;
    reply(&head, JsonResponse::json(&json!(keys)))
}

async fn get_clients(State(site): SiteState, caller: Extension<Caller>, head: Parts) -> Reply {
    let mut load = clients::of_cluster(site.node()?, caller.has(Role::Kv)).await;
    // This port shows keys, but no values: without `--secure` it is open to those who lack Redis's password.
    for command in &mut load.slowest {
        command.keep_first_key();
    }
    reply(&head, JsonResponse::json(&json!(load)))
}

async fn get_databases(State(site): SiteState, caller: Extension<Caller>, head: Parts) -> Reply {
    let tenants = TenantReport::of_cluster(site.node()?, caller.has(Role::Kv)).await;
    reply(&head, JsonResponse::json(&json!(tenants)))
}

async fn health_detailed(State(site): SiteState, head: Parts) -> Reply {
    let local_status = site.local_status();
    let answer = match site.running() {
        Some(node) => {
            let snapshot = site.snapshot().await.ok();
            health::detailed(node, &local_status, snapshot.as_deref()).await
        }
        None => health::health(&local_status),
    };
    reply(&head, answer)
}

async fn health_history(State(site): SiteState, head: Parts) -> Reply {
    let events = recorder::events(site.node()?).await;
    reply(&head, JsonResponse::json(&json!({ "events": events })))
}

async fn raft_state(State(site): SiteState, head: Parts) -> Reply {
    let group = Query::parse(head.uri.query()).number("group", u64::MAX)?;
    let snapshot = site.snapshot().await?;
    let group = group.unwrap_or(PLACEMENT_RANGE.0);
    reply(&head, raft::state(site.node()?, &snapshot, group).await?)
}

async fn one_range(State(site): SiteState, Path(id): Path<String>, head: Parts) -> Reply {
    let range = placement::range_id(&id)?;
    let snapshot = site.snapshot().await?;
    let detail = ClusterAdmin::of(site.node()?).range(RangeId(range)).await;
    let detail = detail.map_err(|failure| match failure {
        AdminFailure::Unavailable(why) | AdminFailure::Unknown(why) => unavailable(&snapshot, why),
        refused => HttpError::NotFound(refused.to_string()),
    })?;
    reply(&head, placement::range(&snapshot, detail))
}

async fn set_config(
    State(site): SiteState,
    Extension(caller): Extension<Caller>,
    head: Parts,
    body: Body,
) -> Reply {
    let bad = |error| format!("the body: {error}; expected {BODY_BYTES_MAX} bytes at most");
    let body = axum::body::to_bytes(body, BODY_BYTES_MAX).await;
    let body = body.map_err(|error| HttpError::BadRequest(bad(error)))?;
    let content_type = head.headers.get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let SetConfigBody { name, value } = placement::set_config(content_type, &body)?;
    let cluster = ClusterAdmin::of(site.node()?);
    let change = caller.begin("config set", format!("{name}={value}"));
    let set = cluster.set(&name, &value).await;
    change.end(set.as_ref().err().map(AdminFailure::message));
    match set {
        Ok(setting) => reply(&head, JsonResponse::json(&json!(setting))),
        Err(AdminFailure::Unavailable(why) | AdminFailure::Unknown(why)) => {
            match site.snapshot().await {
                Ok(snapshot) => Err(unavailable(&snapshot, why)),
                Err(_) => Err(HttpError::unavailable(why)),
            }
        }
        Err(refused) => Err(HttpError::BadRequest(refused.to_string())),
    }
}

fn unavailable(snapshot: &StatusSnapshot, why: impl ToString) -> HttpError {
    HttpError::Unavailable {
        why: why.to_string(),
        leader: Some(snapshot.leader()).filter(|leader| !leader.is_null()),
    }
}

async fn get_metrics(State(site): SiteState, head: Parts) -> Reply {
    let query = Query::parse(head.uri.query());
    let accept = head.headers.get(header::ACCEPT);
    let accept = accept.and_then(|value| value.to_str().ok());
    let as_text = wants_text(query.text("format").as_deref(), accept)?;
    let caller = head.extensions.get::<Caller>();
    let with_names = caller.is_some_and(|it| it.has(Role::Kv));
    let families = metrics::gather(&site, with_names).await;
    let families = families.map_err(|error| HttpError::unavailable(error.to_string()))?;
    if !as_text {
        return reply(&head, JsonResponse::json(&metrics::json(&families)));
    }
    let text = metrics::text(families).map(String::into_bytes);
    let text = text.map_err(|error| HttpError::unavailable(format!("the metrics: {error}")))?;
    Ok(bytes_response(StatusCode::OK, metrics::CONTENT_TYPE, text))
}

/// Whether `/metrics` is sent as text. The URL decides, or else the client's `Accept`.
fn wants_text(format: Option<&str>, accept: Option<&str>) -> Result<bool, HttpError> {
    match format {
        Some("prometheus" | "openmetrics" | "text") => return Ok(true),
        Some("json") => return Ok(false),
        Some(other) => {
            let why = format!("format={other:?}: expected prometheus or json");
            return Err(HttpError::BadRequest(why));
        }
        None => {}
    }
    let weight = |kind: &[&str]| -> f32 {
        let parts = accept.unwrap_or("*/*").split(',').filter_map(|part| {
            let mut words = part.split(';').map(str::trim);
            kind.contains(&words.next()?).then_some(())?;
            let quality = words.find_map(|word| word.strip_prefix("q="));
            Some(quality.map_or(Ok(1.0), str::parse).unwrap_or(0.0))
        });
        parts.fold(0.0, f32::max)
    };
    let text = weight(&["text/plain", "application/openmetrics-text", "text/*"]);
    Ok(text > weight(&["application/json", "application/*"]))
}

async fn method_not_allowed(method: Method, matched: Option<MatchedPath>, uri: Uri) -> HttpError {
    let allowed = match matched {
        Some(path) if path.as_str().ends_with("/config") => "GET, HEAD, POST, PUT",
        _ => "GET, HEAD",
    };
    let asked = format!("{method} {}", uri.path());
    HttpError::MethodNotAllowed { asked, allowed }
}

async fn not_found(State(site): SiteState, uri: Uri) -> HttpError {
    let mut paths = site.paths.clone();
    paths.retain(|path| !path.starts_with("/assets/"));
    let (path, paths) = (uri.path(), paths.join(", "));
    HttpError::NotFound(format!(
        "{path:?} is no path of this store; there are {paths}"
    ))
}

/// Counts a request and its answer. Tells gRPC clients that this is the HTTP port.
async fn count(State(site): SiteState, request: Request, next: Next) -> Response {
    let began = Instant::now();
    let stripe = site.http.metrics.stripe(0);
    let matched = request.extensions().get::<MatchedPath>();
    let known = matched.and_then(|path| site.paths.iter().position(|it| *it == path.as_str()));
    stripe.requests(known.unwrap_or(usize::MAX), 1);
    let response = if is_grpc(request.headers()) {
        not_grpc(&site)
    } else {
        let own = &site.here.membership.addresses;
        match cross_origin::check(request.method(), request.uri(), request.headers(), own) {
            Ok(()) => next.run(request).await,
            Err(failure) => failure.into_response(),
        }
    };
    let status = response.status();
    if status.is_client_error() || status.is_server_error() {
        stripe.error(site.http.metrics.kind(status.as_str().as_bytes()));
    }
    let took_us = began.elapsed().as_micros() as u64;
    stripe.answered(known.unwrap_or(usize::MAX), took_us, 1);
    response
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The answer to a gRPC call: UNIMPLEMENTED, with a message that names the right port.
fn not_grpc(site: &StatusServerState) -> Response {
    let grpc = &site.here.membership.addresses.grpc;
    let message = format!("this is the HTTP port of a RangeKV store; gRPC is at {grpc}");
    let code = [("content-type", "application/grpc"), ("grpc-status", "12")];
    let message = HeaderValue::try_from(message).ok();
    (code, message.map(|it| [("grpc-message", it)]), ()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_json_unless_text_is_preferred() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.8,\
                          text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        for (format, accept, text) in [
            (None, None, false),
            (None, Some("*/*"), false),
            (None, Some("text/plain"), true),
            (None, Some(prometheus), true),
            (None, Some("application/json, text/plain;q=0.5"), false),
            (
                None,
                Some("text/html,application/xhtml+xml,*/*;q=0.8"),
                false,
            ),
            (Some("prometheus"), Some("*/*"), true),
            (Some("json"), Some("text/plain"), false),
        ] {
            assert_eq!(
                wants_text(format, accept),
                Ok(text),
                "{format:?} {accept:?}"
            );
        }
        let refused = wants_text(Some("xml"), None);
        assert!(matches!(refused, Err(HttpError::BadRequest(why)) if why.contains("\"xml\"")));
    }
}
