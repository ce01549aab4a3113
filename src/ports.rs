//! The ports of a node, opened before anything else, and the addresses that others are told.

use super::fd_budget::FdBudget;
use rangekv_net::acceptor::fd_budget::ConnectionQuota;
use rangekv_net::acceptor::{Acceptor, ConnectionRules, Listener};
use rangekv_net::listen::{ListenAddress, bind};
use rangekv_net::tls::{HTTP1, HTTP2, LINK, TlsContext};
use rangekv_node::identity::membership::StoreAddresses;
use rangekv_pd::state::StoreRole;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::with_causes;
use std::sync::Arc;
use tokio::net::TcpListener;

/// The listening ports of a node, and the addresses that it advertises. A placement node opens `grpc` and `http` alone.
pub struct OpenPorts {
    /// Other stores and administrators.
    pub grpc: Acceptor,
    /// Redis clients.
    pub redis: Option<Acceptor>,
    /// Status page, JSON API and metrics.
    pub http: Option<Acceptor>,
    /// DynamoDB clients.
    pub dynamo: Option<Acceptor>,
    /// Keys and values over HTTP.
    pub kv: Option<Acceptor>,
    /// Where others reach them.
    pub addresses: StoreAddresses,
    /// Where `kv` is reached: told to whoever starts the node, and to no other store.
    pub kv_address: Option<String>,
    /// Their quotas of connections.
    pub quotas: PortQuotas,
}

/// The quotas of connections, each with the name of those who use it.
pub struct PortQuotas([(&'static str, Arc<ConnectionQuota>); 3]);

impl PortQuotas {
    /// A sentence for each quota that is used up.
    pub fn exhausted(&self) -> Vec<String> {
        let describe = |(whose, quota): &(&str, Arc<ConnectionQuota>)| {
            let limit = quota.exhausted()?;
            Some(format!("all {limit} connections for {whose} are in use"))
        };
        self.0.iter().filter_map(describe).collect()
    }
}

impl OpenPorts {
    /// Opens the ports that `options` name. With `remote` members, the addresses must mean the same on every
    /// machine.
    pub async fn open(
        options: &NodeOptions,
        tls: Option<Arc<TlsContext>>,
        remote: bool,
    ) -> anyhow::Result<Self> {
        let serves_clients = options.role == StoreRole::Store;
        let grpc = bind("gRPC", "--address", &options.grpc).await?;
        let redis = if serves_clients {
            Some(bind("Redis", "--redis-address", &options.redis).await?)
        } else {
            None
        };
        let bound = bind("HTTP", "--http-address", &options.http).await;
        let http = optional(bound, options.http_asked_for, "no status over HTTP")?;
        let (mut dynamo, mut kv) = (None, None);
        if serves_clients {
            let bound = bind("DynamoDB", "--dynamo-address", &options.dynamo).await;
            dynamo = optional(bound, options.dynamo_asked_for, "no DynamoDB frontend")?;
            let bound = bind("KV", "--kv-http-address", &options.kv_http).await;
            kv = optional(bound, options.kv_http_asked_for, "no KV over HTTP")?;
        }
        let told = |listener: &Option<TcpListener>, listen: &ListenAddress| match listener {
            Some(listener) => advertised(listener, listen, remote),
            None => Ok(String::new()),
        };
        let addresses = StoreAddresses {
            zone: options.zone.clone(),
            grpc: advertised(&grpc, &options.grpc, remote)?,
            redis: told(&redis, &options.redis)?,
            dynamo: told(&dynamo, &options.dynamo)?,
            // Status that is served to this machine alone has no address to tell others.
            http: told(&http, &options.http).unwrap_or_default(),
        };
        let kv_address = kv.as_ref().and_then(|listener| {
            let told = advertised(listener, &options.kv_http, remote).ok();
            told.or_else(|| Some(listener.local_addr().ok()?.to_string()))
        });
        let (quotas, [of_grpc, of_redis, of_http, of_dynamo, of_kv]) = rules(options, tls);
        let socket = unix_socket(options)?;
        let redis =
            redis.map(|port| Vec::from_iter(socket.into_iter().chain([Listener::Tcp(port)])));
        Ok(OpenPorts {
            quotas,
            grpc: Acceptor::new(grpc, of_grpc),
            redis: redis.map(|sockets| Acceptor::of_all(sockets, of_redis)),
            http: http.map(|port| Acceptor::new(port, of_http)),
            dynamo: dynamo.map(|port| Acceptor::new(port, of_dynamo)),
            kv: kv.map(|port| Acceptor::new(port, of_kv)),
            addresses,
            kv_address,
        })
    }
}

/// Listens on the Unix socket for Redis clients, if one is asked for.
pub fn unix_socket(options: &NodeOptions) -> anyhow::Result<Option<Listener>> {
    let listen = |path| Listener::unix(path, options.redis_socket_mode);
    options.redis_socket.as_deref().map(listen).transpose()
}

/// The answers of `CONFIG GET` about Redis's sockets.
pub fn redis_parameters(options: &NodeOptions, port: u16) -> Vec<(&'static str, String)> {
    let socket = options.redis_socket.clone().unwrap_or_default();
    vec![
        ("port", port.to_string()),
        ("unixsocket", socket.display().to_string()),
        ("unixsocketperm", format!("{:o}", options.redis_socket_mode)),
    ]
}

/// The quotas of the ports, and their rules in the order of [`OpenPorts`].
pub fn rules(
    options: &NodeOptions,
    tls: Option<Arc<TlsContext>>,
) -> (PortQuotas, [ConnectionRules; 5]) {
    let budget = FdBudget::of_this_process();
    let [links, redis, dynamo, kv] = ConnectionQuota::shared(budget.clients, budget.margin);
    // Unauthenticated connections leave most of a quota to others.
    let unauthenticated_max =
        (budget.clients / 16).clamp(1, ConnectionRules::default().unauthenticated_max);
    let needs_certificate = options.secure.iter().any(|s| s.client_certificates);
    let usual = |frontend, quota| ConnectionRules {
        frontend,
        tls: tls.clone(),
        protocols: &[HTTP1, HTTP2],
        unauthenticated_max,
        quota,
        links: links.clone(),
        ..ConnectionRules::default()
    };
    let evicting = |frontend, limit: usize| ConnectionRules {
        unauthenticated_max: limit.div_ceil(2),
        ..usual(frontend, ConnectionQuota::evicting(limit))
    };
    let all = [
        ConnectionRules {
            protocols: &[LINK, HTTP2, HTTP1],
            ..evicting("grpc", budget.grpc)
        },
        ConnectionRules {
            protocols: &[],
            needs_certificate,
            ..usual("redis", redis)
        },
        evicting("http", budget.status),
        ConnectionRules {
            needs_certificate,
            ..usual("dynamodb", dynamo)
        },
        usual("kv", kv),
    ];
    let quotas = [("clients", 1), ("gRPC", 0), ("the status port", 2)];
    (
        PortQuotas(quotas.map(|(whose, port)| (whose, all[port].quota.clone()))),
        all,
    )
}

/// A port without which a node can do, unless somebody has `asked_for` that very address. Logs `without` if it goes on without it.
fn optional(
    bound: anyhow::Result<TcpListener>,
    asked_for: bool,
    without: &str,
) -> anyhow::Result<Option<TcpListener>> {
    match bound {
        Err(error) if !asked_for => {
            tracing::warn!(error = with_causes(&error), "{without}");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

fn advertised(
    listener: &TcpListener,
    listen: &ListenAddress,
    remote: bool,
) -> anyhow::Result<String> {
    Ok(listen.advertised(listener.local_addr()?.port(), remote)?)
}
