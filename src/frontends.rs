//! The frontends for clients: opened one by one, closed together.

use super::fd_budget::FdBudget;
use anyhow::Context;
use futures::future::{maybe_done, try_join_all};
use rangekv_frontend::http::routes::StatusServerState;
use rangekv_frontend::http::server::CLOSE_DELAY;
use rangekv_frontend::redis::info::RedisInfoProvider;
use rangekv_frontend::{dynamo, kv};
use rangekv_net::acceptor::Acceptor;
use rangekv_node::sentinel;
use rangekv_router_redis::server::{self, ThreadResources};
use rangekv_router_redis::session::{self, RedisFrontend};
use rangekv_router_redis::settings::SettingValues;
use rangekv_router_redis::users::{PasswordHash, Users};
use rangekv_runtime::cors::AllowedOrigins;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// An HTTP frontend waits no longer for its clients to take their last answers.
const HTTP_CLOSE_MAX: Duration = CLOSE_DELAY.saturating_add(Duration::from_secs(3));

/// The other stores hear of the stop after this time, even if a slow Redis command has no answer yet.
const REDIS_ANSWERS_MAX: Duration = Duration::from_millis(500);

/// Then they have this long to name another master, before new Redis connections are refused.
const SWITCH_TIME: Duration = Duration::from_millis(200);

/// Those that this node has.
pub struct Frontends {
    redis: Option<OpenFrontend>,
    /// Keeps the Redis port open after its frontend has closed.
    redis_port: Option<Vec<OwnedFd>>,
    dynamo: Option<OpenFrontend>,
    kv: Option<OpenFrontend>,
}

/// A frontend, until it is told to close.
struct OpenFrontend {
    which: &'static str,
    close: oneshot::Sender<()>,
    closed: JoinHandle<std::io::Result<()>>,
}

impl Frontends {
    /// Opens the frontends that speak HTTP. Until the store is a member, they refuse every request with an error
    /// that clients retry. With `kv` comes whether the node was started with a password for Redis.
    pub fn over_http(
        dynamo: Option<(Acceptor, AllowedOrigins, dynamo::SignatureVerifier)>,
        kv: Option<(Acceptor, bool)>,
        here: &LocalStoreHandle,
        site: &StatusServerState,
    ) -> Self {
        let dynamo = dynamo.map(|(listener, pages, verifier)| {
            let counters = site.dynamo.clone();
            OpenFrontend::open("the DynamoDB port", |closing| {
                dynamo::run(listener, here.clone(), counters, pages, verifier, closing)
            })
        });
        let kv = kv.map(|(listener, has_password)| {
            OpenFrontend::open("the KV port", |closing| {
                kv::run(listener, here.clone(), has_password, closing)
            })
        });
        Frontends {
            redis: None,
            redis_port: None,
            dynamo,
            kv,
        }
    }

    /// Opens the Redis frontend with a thread for each of `places`. `CONFIG GET` shows the `parameters`.
    pub fn open_redis(
        &mut self,
        listener: Acceptor,
        (node, site): (&Arc<RunningNode>, &StatusServerState),
        places: Vec<ThreadResources>,
        options: &NodeOptions,
        parameters: Vec<(&'static str, String)>,
        password: Option<PasswordHash>,
    ) -> anyhow::Result<()> {
        self.redis_port = Some(listener.hold_open().context("the Redis port")?);
        let info = Arc::new(RedisInfoProvider::new(node.clone(), parameters));
        let config = redis_config(options, usize::try_from(options.memory().replies)?);
        let mut frontend =
            RedisFrontend::new(config, node.cache.clone(), node.transactions.clone(), info);
        frontend.set_hub(node.hub.clone());
        let store = node.identity.store_id();
        frontend
            .clients
            .begin_ids(store, frontend.node.unix_micros());
        if let Some(tracer) = &node.tracer {
            frontend.tracer = Some(tracer.clone());
        }
        let frontend = Arc::new(frontend);
        let (follower, world) = (frontend.clone(), node.world.clone());
        node.metadata.watch_lease(Box::new(move |lease| {
            follower.renew_users(lease, world.uptime().as_millis() as u64);
        }));
        let follower = frontend.clone();
        node.metadata.watch(Box::new(move |set, is_confirmed| {
            // Before the users, whose confirmation lets the first commands in.
            follower.follow_databases(&set.records);
            follower.set_settings(SettingValues::new(&set.records));
            follower.set_users(Users::new(&set.records, password.clone(), is_confirmed));
        }));
        site.set_redis(frontend.clone());
        let shown = &node.activity.redis_frontend;
        shown.get_or_init(|| Arc::downgrade(&frontend));
        tokio::spawn(sentinel::watch(node.node.clone(), frontend.clone()));
        let epoch = node.process.started;
        self.redis = Some(OpenFrontend::open("the Redis port", |closing| {
            server::run(listener, frontend, epoch, places, closing)
        }));
        Ok(())
    }

    /// Why a frontend has ended by itself; waits until one does.
    pub async fn broken(&mut self) -> anyhow::Error {
        tokio::select! {
            broken = OpenFrontend::broken(&mut self.redis) => broken,
            broken = OpenFrontend::broken(&mut self.dynamo) => broken,
            broken = OpenFrontend::broken(&mut self.kv) => broken,
        }
    }

    /// Answers what Redis clients have sent, and hangs up. For a node whose clients have no other node to go to.
    pub async fn close_at_once(self) -> anyhow::Result<()> {
        drop(self.redis_port);
        try_join_all(self.redis.map(OpenFrontend::close))
            .await
            .map(drop)
    }

    /// Answers what was read, then hangs up. `hand_over` tells the other stores of the stop.
    ///
    /// Redis clients get their replies before that. Sentinels then name another master, and some clients cut their connections at
    /// once, and send their unanswered commands again. A client that connects in between waits, and does not use up its retries.
    pub async fn close(self, hand_over: impl Future<Output = ()>) -> anyhow::Result<()> {
        let close_http = |frontend: OpenFrontend| async {
            // A connection that is idle, yet kept open, is not waited for.
            let closed = tokio::time::timeout(HTTP_CLOSE_MAX, frontend.close()).await;
            closed.unwrap_or(Ok(()))
        };
        let http = try_join_all([self.dynamo, self.kv].into_iter().flatten().map(close_http));
        let (frontend, port) = (self.redis, self.redis_port);
        let redis = async {
            let mut closed = pin!(maybe_done(try_join_all(frontend.map(OpenFrontend::close))));
            // The frontend is waited for below, too.
            _ = tokio::time::timeout(REDIS_ANSWERS_MAX, &mut closed).await;
            let close_port = async {
                tokio::time::sleep(SWITCH_TIME).await;
                drop(port);
            };
            tokio::join!(&mut closed, hand_over, close_port);
            closed.take_output().expect("it has ended")
        };
        let (http, redis) = tokio::join!(http, redis);
        http.and(redis).map(drop)
    }
}

/// The settings of the Redis frontend. Up to `replies_bytes` may wait for one client.
fn redis_config(options: &NodeOptions, replies_bytes: usize) -> session::Config {
    let usual = session::Config::default();
    let clients_possible = FdBudget::of_this_process().clients;
    if clients_possible < usual.clients_max {
        tracing::warn!(
            clients_possible,
            "the limit of open files allows fewer Redis clients than usual"
        );
    }
    session::Config {
        clients_max: usual.clients_max.min(clients_possible),
        clients_possible,
        replies_bytes,
        // These bounds follow the store's memory, as `replies_bytes` does. From 4 GiB on they are the usual ones.
        window_bytes: usual.window_bytes.min(replies_bytes / 32),
        keys_reply_bytes_max: usual.keys_reply_bytes_max.min(replies_bytes),
        limits: rangekv_router_redis::resp::RequestLimits {
            request_bytes_max: usual.limits.request_bytes_max.min(replies_bytes / 4),
            ..usual.limits
        },
        cluster_mode: options.redis_cluster_mode,
        is_throwaway: options.is_throwaway,
        orders_pipelines: options.redis_ordered_pipelines,
        ..usual
    }
}

/// Ends when a frontend is told to close.
type CloseSignal = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

impl OpenFrontend {
    fn open<R>(which: &'static str, run: impl FnOnce(CloseSignal) -> R) -> Self
    where
        R: Future<Output = std::io::Result<()>> + Send + 'static,
    {
        let (close, closing) = oneshot::channel();
        // Dropping the sender closes the frontend as well.
        let closing: CloseSignal = Box::pin(async { drop(closing.await) });
        OpenFrontend {
            which,
            close,
            closed: tokio::spawn(run(closing)),
        }
    }

    /// Why the frontend has ended by itself; waits for ever if there is none.
    async fn broken(frontend: &mut Option<Self>) -> anyhow::Error {
        let Some(frontend) = frontend else {
            return std::future::pending().await;
        };
        let cause = match (&mut frontend.closed).await {
            Ok(Ok(())) => anyhow::anyhow!("closed by itself"),
            Ok(Err(error)) => error.into(),
            Err(panicked) => panicked.into(),
        };
        cause.context(frontend.which)
    }

    async fn close(self) -> anyhow::Result<()> {
        drop(self.close);
        self.closed.await?.context(self.which)
    }
}
