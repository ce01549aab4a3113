//! A throwaway node from its start to its end: the stand-in for `redis-server` in tests.
//!
//! It runs the same store, placement driver and frontends as any node, over an engine in memory and a log that is discarded.
//!
//! Invariant throwaway-stays-alone: it has no gRPC port, and refuses `CLUSTER MEET`. So no store ever counts on its memory.

use super::frontends::Frontends;
use super::ports::{self, PortQuotas};
use super::process::{self, ShutdownMode};
use anyhow::Context;
use rangekv_cli::redis_server::{BindAddress, RedisServerOptions};
use rangekv_cli::terminal::{exit_code, output};
use rangekv_frontend::http::routes::StatusServerState;
use rangekv_frontend::{dynamo, http};
use rangekv_net::acceptor::{Acceptor, Listener};
use rangekv_net::dial::Dialer;
use rangekv_net::listen::bind_now;
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::membership::{Membership, StoreAddresses};
use rangekv_node::identity::{self, DataDir};
use rangekv_node::world::World;
use rangekv_proto::ClusterVersion;
use rangekv_proto::settings::{LOG_LEVEL, SettingValues};
use rangekv_router_redis::users;
use rangekv_runtime::files::MemoryFiles;
use rangekv_runtime::log::{self, LogFormat};
use rangekv_runtime::running_node::LocalStoreHandle;
use rangekv_runtime::service_manager::{ForkSide, daemonize, replace_stream};
use rangekv_runtime::store_setup::prepare;
use rangekv_runtime::with_causes;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A daemon reports this to its parent when it serves. Anything else is an error.
const READY: &str = "ready";

/// Runs the node until SIGTERM, SIGINT or `SHUTDOWN`. A daemon's parent returns when the node serves.
pub fn start(options: RedisServerOptions) -> ExitCode {
    let mut terminal = match detach(&options) {
        Ok(ForkSide::Daemon(terminal)) => Some(terminal),
        Ok(ForkSide::Parent(report)) if report == READY => return ExitCode::SUCCESS,
        Ok(ForkSide::Parent(report)) if report.is_empty() => {
            return exit_code(Err("the daemon has crashed"));
        }
        Ok(ForkSide::Parent(report)) => return exit_code(Err(report.trim_end())),
        Err(error) => return exit_code(Err(with_causes(&error))),
    };
    super::start::start(&options.node, LogFormat::Text, async |stop| {
        let ended = run(&options, &mut terminal, stop).await;
        let is_hidden = options.is_daemon || options.logfile.is_some();
        if let (Err(error), Some(terminal), true) = (&ended, &mut terminal, is_hidden) {
            writeln!(terminal, "{}", with_causes(error))?;
        }
        ended
    })
}

/// Sends the log where Redis sends it, and forks if that is asked for. Whether it has forked or not, the node gets the file
/// through which whoever has started it hears of a failed start.
fn detach(options: &RedisServerOptions) -> anyhow::Result<ForkSide> {
    options.settle().map_err(anyhow::Error::msg)?;
    if let Some(dir) = &options.dir {
        std::env::set_current_dir(dir).with_context(|| format!("'dir': {}", dir.display()))?;
    }
    let log = match (&options.logfile, options.is_daemon) {
        (Some(path), _) => {
            let opened = File::options().append(true).create(true).open(path);
            opened.with_context(|| format!("'logfile': {}", path.display()))?
        }
        (None, true) => File::create("/dev/null")?,
        (None, false) => io::stdout().as_fd().try_clone_to_owned()?.into(),
    };
    let side = if options.is_daemon {
        daemonize()?
    } else {
        ForkSide::Daemon(io::stderr().as_fd().try_clone_to_owned()?.into())
    };
    if matches!(side, ForkSide::Daemon(_)) {
        replace_stream(1, &log).and(replace_stream(2, &log))?;
    }
    Ok(side)
}

async fn run(
    options: &RedisServerOptions,
    terminal: &mut Option<File>,
    mut stop: watch::Receiver<ShutdownMode>,
) -> anyhow::Result<()> {
    let (started, node_options) = (Instant::now(), &options.node);
    let settings = SettingValues::new(&options.metadata);
    log::set_level(settings.has(&LOG_LEVEL).then(|| settings.text(&LOG_LEVEL)));
    let ThrowawayPorts {
        redis,
        dynamo,
        http,
        addresses,
        quotas,
    } = ThrowawayPorts::open(options)?;
    let process = process::world(started, Dialer::new(None));
    let files = Arc::new(MemoryFiles::default());
    let data = DataDir::read(files.clone(), ClusterVersion::CURRENT, process.random())?;
    let book = Arc::new(AddressBook::open(files)?.count_start(None)?.name_ids());
    let name = process::SINGLE_NAME.into();
    let here = LocalStoreHandle {
        membership: Membership::new(data, None, name, node_options.role, addresses, book),
        process: process.clone(),
        access: Arc::default(),
        running: Arc::default(),
    };
    let membership = &here.membership;
    membership.witness.open(membership, process.random())?;
    identity::obtain(&*process, membership, &node_options.first_start, None).await?;
    let mut background = JoinSet::new();
    let mut prepared = prepare(membership, node_options, &process, &mut background).await?;
    let node = here.running.get_or_init(|| prepared.running.clone());
    let places = std::mem::take(&mut prepared.places);
    let worker = prepared.start_worker().await?;
    let site = StatusServerState::new(&here, started);
    process::start_background_work((node, &site), None, quotas, &mut background);
    if !options.metadata.is_empty() {
        let extend = |records: &mut users::MetadataByName| {
            records.extend(options.metadata.clone());
            Ok(())
        };
        ClusterAdmin::of(node).change_metadata(extend).await?;
    }

    if let Some(port) = http {
        background.spawn(http::server::serve(port, site.clone()));
    }
    let verifier = dynamo::SignatureVerifier::new(None)?;
    let dynamo = dynamo.map(|port| (port, node_options.dynamo_pages.clone(), verifier));
    let mut frontends = Frontends::over_http(dynamo, None, &here, &site);
    frontends.open_redis(
        redis,
        (node, &site),
        places,
        node_options,
        parameters(options),
        None,
    )?;
    // As in Redis, a file that can't be written is no reason to stop: packages name one that only their service may write.
    let pidfile = options.pidfile.as_ref().filter(|path| {
        let written = fs::write(path, format!("{}\n", std::process::id()));
        written
            .inspect_err(|error| tracing::warn!(%error, ?path, "'pidfile' can't be written"))
            .is_ok()
    });
    announce(options, &membership.addresses);
    if let Some(mut parent) = terminal.take().filter(|_| options.is_daemon) {
        parent.write_all(READY.as_bytes())?;
    }

    let outcome = tokio::select! {
        () = process::asked(&mut stop, |stop| stop != ShutdownMode::No) => frontends.close_at_once().await,
        ended = background.join_next() => Err(process::failed(ended)),
        broken = frontends.broken() => Err(broken),
    };
    process::end(node, worker).await?;
    if let Some(Err(error)) = pidfile.map(fs::remove_file) {
        tracing::warn!(%error, "'pidfile' can't be removed");
    }
    outcome
}

/// The ports that were asked for.
struct ThrowawayPorts {
    redis: Acceptor,
    dynamo: Option<Acceptor>,
    http: Option<Acceptor>,
    addresses: StoreAddresses,
    quotas: PortQuotas,
}

impl ThrowawayPorts {
    fn open(options: &RedisServerOptions) -> anyhow::Result<Self> {
        let (quotas, [_, of_redis, of_http, of_dynamo, _]) = ports::rules(&options.node, None);
        let mut redis = listen(&options.bind, "--port", options.redis_port)?;
        redis.extend(ports::unix_socket(&options.node)?);
        // These two take no password, so a password for Redis keeps them on this machine.
        let loopback = [BindAddress {
            ip: Ipv4Addr::LOCALHOST.into(),
            is_optional: false,
        }];
        let is_open = users::default_takes_any_password(&options.metadata);
        let others = if is_open {
            &options.bind[..]
        } else {
            &loopback
        };
        let open = |flag, port, rules| {
            let listeners = listen(others, flag, port)?;
            anyhow::Ok((port != 0).then(|| Acceptor::of_all(listeners, rules)))
        };
        let address = |bind: &[BindAddress], port| match bind[0].ip {
            ip if ip.is_unspecified() => format!("127.0.0.1:{port}"),
            ip => SocketAddr::from((ip, port)).to_string(),
        };
        let if_open = |port| match port {
            0 => String::new(),
            port => address(others, port),
        };
        Ok(ThrowawayPorts {
            redis: Acceptor::of_all(redis, of_redis),
            dynamo: open("--dynamo-port", options.dynamo_port, of_dynamo)?,
            http: open("--http-port", options.http_port, of_http)?,
            addresses: StoreAddresses {
                // A store needs these two addresses. Port 0 says that nobody listens.
                grpc: "127.0.0.1:0".into(),
                redis: address(&options.bind, options.redis_port),
                dynamo: if_open(options.dynamo_port),
                http: if_open(options.http_port),
                zone: String::new(),
            },
            quotas,
        })
    }
}

/// Listens on `port` of each address, unless the port is 0.
fn listen(addresses: &[BindAddress], flag: &str, port: u16) -> anyhow::Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for address in addresses.iter().filter(|_| port != 0) {
        let socket = SocketAddr::from((address.ip, port));
        match bind_now(socket) {
            Ok(listener) => listeners.push(Listener::Tcp(listener)),
            Err(error) if address.is_optional && error.kind() != ErrorKind::AddrInUse => {
                tracing::debug!(%error, %socket, "an optional address is left out");
            }
            Err(error) => anyhow::bail!(
                "{socket} can't be listened on: {error}. Choose another port with {flag}"
            ),
        }
    }
    anyhow::ensure!(
        port == 0 || !listeners.is_empty(),
        "this machine has none of the addresses of 'bind'"
    );
    Ok(listeners)
}

/// The answers of `CONFIG GET` that come from directives.
fn parameters(options: &RedisServerOptions) -> Vec<(&'static str, String)> {
    let shown = |path: Option<&std::path::Path>| path.map_or_default(|it| it.display().to_string());
    let bind = Vec::from_iter(options.bind.iter().map(|it| it.ip.to_string()));
    let mut all = ports::redis_parameters(&options.node, options.redis_port);
    all.extend([
        ("appendfsync", "no".into()),
        ("appendonly", "no".into()),
        ("bind", bind.join(" ")),
        ("dir", shown(std::env::current_dir().ok().as_deref())),
        ("logfile", shown(options.logfile.as_deref())),
        ("pidfile", shown(options.pidfile.as_deref())),
    ]);
    all
}

fn announce(options: &RedisServerOptions, addresses: &StoreAddresses) {
    if !options.without_effect.is_empty() {
        tracing::info!(
            directives = options.without_effect.join(" "),
            "these directives have no effect on RangeKV"
        );
    }
    let mut lines = vec![format!(
        "RangeKV {} is a throwaway node: it keeps nothing when it stops, and can never join a cluster",
        *rangekv_cli::VERSION
    )];
    let socket = options.node.redis_socket.as_ref();
    let socket = socket.map_or_default(|it| it.display().to_string());
    let all = [
        ("redis ", &addresses.redis),
        ("socket", &socket),
        ("dynamo", &addresses.dynamo),
        ("status", &addresses.http),
    ];
    lines.extend(
        all.iter()
            .filter(|it| !it.1.is_empty() && !it.1.ends_with(":0"))
            .map(|(name, address)| format!("  {name} {address}")),
    );
    let kinds = [
        ("tcp", options.redis_port != 0),
        ("unix", !socket.is_empty()),
    ];
    let open = kinds.iter().filter(|it| it.1);
    lines.extend(open.map(|it| format!("{} {}", process::READY_LINE, it.0)));
    if let Err(error) = output::print(lines.join("\n")) {
        tracing::warn!(error, "the addresses can't be printed");
    }
    rangekv_runtime::service_manager::notify_ready("serving");
}
