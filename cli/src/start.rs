//! `rangekv start`: from flags and environment to [`NodeOptions`].
//!
//! How an empty data directory finds its cluster, in this order: `--bootstrap` makes one,
//! `--join` asks a running one, both together do whichever is due, a bare `--id` (or a Redis map) waits to be given its place by
//! the member that bootstraps, and without any of these it becomes a cluster of one. On a data
//! directory that has its place already, all of this changes nothing, so that a restart with the
//! same flags is fine, even at another address. The addresses in it are places where to look for
//! the other stores if they are not where they were.

use super::redis_flags::RedisModeArgs;
use super::secure::SecureArgs;
use super::trace::TraceArgs;
use crate::backup_restore::args::ContinuousBackupArgs;
use crate::container::{self, UnixUser};
use crate::terminal::UsageError;
use crate::terminal::address::{self, Address};
use clap::builder::RangedU64ValueParser;
use clap::{Arg, Args};
use rangekv_net::listen::ListenAddress;
use rangekv_node::identity::{DataDir, FirstStartMode, InitialMember};
use rangekv_proto::settings;
use rangekv_runtime::backup_io::target::ArchiveLocation;
use rangekv_runtime::cors::AllowedOrigins;
use rangekv_runtime::log::LogFormat;
use rangekv_runtime::options::{CACHE_BYTES_MIN, NodeOptions, socket_mode};
use rangekv_runtime::with_causes;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

const GRPC_PORT: u16 = 50051;
const REDIS_PORT: u16 = 6379;
const HTTP_PORT: u16 = 8080;
const DYNAMO_PORT: u16 = 8000;
const KV_HTTP_PORT: u16 = 9080;
const CACHE_BYTES_MAX: u64 = 1 << 40;
/// Redis Cluster slots: as many data ranges as a bootstrap can cut.
const RANGES_MAX: u64 = 16_384;

/// Runs a store; without flags, a cluster of one in ./rangekv-data.
///
/// The environment variables are read where the flag is absent.
#[derive(Args, Debug, Clone, Default)]
#[command(mut_args = hide_env_value)]
pub struct StartArgs {
    /// TOML file with more flags, such as `data-dir = "/var/lib/rangekv"`. The command line and the environment override it.
    #[arg(long, value_name = "FILE", env = "RANGEKV_CONFIG")]
    pub config: Option<PathBuf>,

    /// Check the flags, the files that they name and this machine's addresses, and exit. It changes nothing, and works beside
    /// the running node. Run it as the node's user.
    #[arg(long)]
    pub check: bool,

    /// Name of this store, unique in the cluster [env: NODE_ID, else NODE_NAME].
    #[arg(
        long,
        alias = "raftId",
        value_name = "NAME",
        env = "NODE_ID",
        hide_env = true
    )]
    pub id: Option<String>,

    /// The rack or data centre of this node. Replicas spread so that each range survives the loss of one zone
    #[arg(long, value_name = "NAME", env = "RANGEKV_ZONE", value_parser = rangekv_proto::settings::check_zone)]
    pub zone: Option<String>,

    #[arg(long, hide = true, env = "NODE_NAME")]
    node_name: Option<String>,

    /// gRPC address (Raft, admin) to listen on [default: 127.0.0.1:50051].
    #[arg(long, value_name = "HOST:PORT", env = "RAFT_ADDR")]
    pub address: Option<String>,

    /// gRPC address to advertise to other stores and clients, host:port or host
    /// [default: --address]. Its host is also advertised for Redis if Redis listens on 0.0.0.0.
    #[arg(long, value_name = "ADDRESS")]
    pub advertise_address: Option<String>,

    /// Where a store without --id and without any address flag listens for Redis, DynamoDB and HTTP. gRPC stays on 127.0.0.1.
    /// The image sets 0.0.0.0, so that published ports work. If Redis or DynamoDB has credentials, the ports without any stay on
    /// 127.0.0.1 [default: 127.0.0.1].
    #[arg(long, value_name = "IP", env = "RANGEKV_SINGLE_NODE_HOST")]
    pub single_node_host: Option<IpAddr>,

    /// Redis address to listen on [default: port 6379 of --address's host].
    #[arg(long, alias = "redisAddress", value_name = "HOST:PORT")]
    pub redis_address: Option<String>,

    /// Also serve Redis clients of this machine at this Unix socket. It needs no TLS, even with --secure, but the same passwords.
    #[arg(long, value_name = "PATH")]
    pub redis_socket: Option<PathBuf>,

    /// Permissions of that socket in octal, such as 770 to let the node's group in [default: 700].
    #[arg(long, value_name = "MODE", requires = "redis_socket", value_parser = socket_mode)]
    pub redis_socket_mode: Option<u32>,

    /// File with the password that Redis clients need as the user `default`. Without this flag the variable
    /// RANGEKV_REQUIREPASS may hold the password. A password that was set by CONFIG SET or ACL SETUSER comes first.
    #[arg(long, value_name = "FILE", env = "RANGEKV_REQUIREPASS_FILE")]
    pub requirepass_file: Option<PathBuf>,

    /// DynamoDB address to listen on [default: port 8000 of --address's host, or off if
    /// that port is taken].
    #[arg(long, alias = "dynamoAddress", value_name = "HOST:PORT")]
    pub dynamo_address: Option<String>,

    #[allow(rustdoc::bare_urls, reason = "a text of --help")]
    /// Sites whose web pages may use the DynamoDB address: https://app.example.com,… or * for all
    /// [default: pages of the browser's own machine, such as http://localhost:3000].
    #[arg(
        long,
        value_name = "SITE,…",
        env = "DYNAMO_PAGES",
        value_parser = AllowedOrigins::parse
    )]
    pub dynamo_pages: Option<AllowedOrigins>,

    /// Access keys that may do everything at the DynamoDB address, in the format of ~/.aws/credentials. With this file,
    /// all requests must be signed. Give it to every node. `rangekv ctl key` makes keys with fewer permissions.
    #[arg(long, value_name = "FILE", env = "DYNAMO_CREDENTIALS_FILE")]
    pub dynamo_credentials_file: Option<PathBuf>,

    /// Address for keys and values over HTTP (/kv/get and so on) [default: port 9080 of
    /// --address's host, or off if that port is taken].
    #[arg(long, alias = "kvHttpAddress", value_name = "HOST:PORT")]
    pub kv_http_address: Option<String>,

    /// Address of the status page, the JSON API and the metrics [default: port 8080 of
    /// --address's host, or off if that port is taken].
    #[arg(
        long,
        alias = "httpAddress",
        value_name = "HOST:PORT",
        env = "HTTP_ADDR"
    )]
    pub http_address: Option<String>,

    /// Data directory [default: rangekv-data].
    #[arg(long, alias = "raftDataDir", value_name = "DIR", env = "DATA_DIR")]
    pub data_dir: Option<PathBuf>,

    /// Make a new cluster of the --bootstrap-members. Give this flag to only one of them. Or give it to all stores, with the same
    /// --join: the first store of that list makes the cluster, once all others on it have answered that they have none.
    #[arg(
        long,
        alias = "raftBootstrap",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        value_name = "true|false"
    )]
    pub bootstrap: bool,

    /// All members of a new cluster, this store among them: n1=10.0.0.11:50051,…
    #[arg(long, alias = "raftBootstrapMembers", value_name = "NAME=HOST:PORT,…")]
    pub bootstrap_members: Option<String>,

    /// Join the running cluster of any of these stores, or placement nodes. A store that belongs to a
    /// cluster looks for it there if all addresses have changed.
    #[arg(long, alias = "pd", value_name = "HOST:PORT,…", env = "JOIN_ADDR")]
    pub join: Option<String>,

    /// Redis address by gRPC address, of this store at least: 10.0.0.11:50051=10.0.0.11:6379,…
    /// Only this store's own entry is used; the others are known from the stores themselves.
    #[arg(long, alias = "raftRedisMap", value_name = "GRPC=REDIS,…")]
    pub redis_map: Option<String>,

    /// Data ranges of a new cluster, 1 to 16384 [default: 1]. Ranges split when they grow or are busy. In a cluster
    /// of placement nodes the first store that joins says how many.
    #[arg(long, value_name = "N", value_parser = ranges_parser())]
    pub initial_ranges: Option<u64>,

    /// Threads for Redis connections, 1 to 64 [default: as many as there are cores, 16 at most]. More
    /// serve more reads at a time; fewer cost less where several stores share a machine.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=64))]
    pub redis_threads: Option<u64>,

    /// Most threads that carry out writes, 1 to 16 [default: half the cores, 6 at most]. A store uses as many of
    /// them as its load needs.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    pub workers: Option<u8>,

    /// So many of them get work even under little load, which costs more processor time [default: 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    pub workers_min: Option<u8>,

    /// For applications that expect a single Redis.
    #[command(flatten)]
    pub single: RedisModeArgs,

    /// All memory that this process may use, such as 2GiB, at least 256MiB [default: the machine's, or the limit of
    /// its control group]. Caches and buffers are sized by it. Near it, requests are refused.
    #[arg(long, value_name = "SIZE", value_parser = memory_bytes)]
    pub memory: Option<u64>,

    /// Size of the read cache, such as 4GiB, at least 32MiB [default: an eighth of the
    /// memory that this process may use, 1GiB at most]. A cache that leaves
    /// too little memory for requests is made smaller, with a warning in the log.
    #[arg(long, value_name = "SIZE", value_parser = cache_bytes)]
    pub cache: Option<u64>,

    /// Log that is kept on disk for stores that were away, such as 500MiB, or 0 for none. They then get what was written
    /// meanwhile, not a copy of everything. It takes at most an eighth of the free space, and about as much as the store's data.
    /// More is kept while a range is being copied [default: 4GiB].
    #[arg(long, value_name = "SIZE", value_parser = log_history_bytes)]
    pub log_history: Option<u64>,

    /// Most bytes per second for copies of ranges, sent and received together, such as 50MiB. The store takes less
    /// while its clients wait [default: 256MiB].
    #[arg(long, value_name = "SIZE", value_parser = copy_rate_bytes)]
    pub copy_rate: Option<u64>,

    /// If started by root, give the data directory and an empty directory of --backup-to to this user, and run as that user.
    /// The image uses 65532. The flag has no effect unless root starts the store.
    #[arg(long, value_name = "UID[:GID]", env = "RANGEKV_USER")]
    pub user: Option<UnixUser>,

    /// TLS and roles.
    #[command(flatten)]
    pub secure: SecureArgs,

    /// The continuous backup.
    #[command(flatten)]
    pub backup: ContinuousBackupArgs,

    /// What is traced.
    #[command(flatten)]
    pub trace: TraceArgs,

    /// File for the audit log (changes by administrators, and refusals, as JSON lines), or - for standard output
    /// [default: audit.log in the data directory].
    #[arg(long, value_name = "FILE")]
    pub audit_log: Option<PathBuf>,

    /// How to write the log.
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
}

/// What the command line asks for.
#[derive(Clone, Debug)]
pub struct StartOptions {
    /// What the node is told.
    pub options: NodeOptions,
    /// How to write the log.
    pub log_format: LogFormat,
    /// The user that the process runs as if root starts it.
    pub user: Option<UnixUser>,
    /// The node is not to run. Its options are only checked.
    pub is_check: bool,
}

impl StartOptions {
    /// Becomes the right user, and notes where a health check finds this node.
    pub fn settle(&self) -> Result<(), String> {
        if self.is_check {
            return self.user.map_or(Ok(()), container::continue_as);
        }
        let secure = self.options.secure.as_ref().map(|secure| &*secure.dir.0);
        container::note_address(&self.options.grpc.bind, secure);
        let Some(user) = self.user else {
            return Ok(());
        };
        // A directory that is refused keeps its owner.
        if self.options.data_dir.is_dir() {
            let checked = DataDir::check_version(&self.options.data_dir);
            checked.map_err(|error| with_causes(&error.into()))?;
        }
        let backup = self.options.backup.as_ref();
        let backups = match backup.map(|backup| backup.target.parse::<ArchiveLocation>()) {
            Some(Ok(ArchiveLocation::Directory(dir))) => Some(dir),
            _ => None,
        };
        container::become_user(user, &self.options.data_dir, backups.as_deref())
    }
}

/// Keeps the value of a flag's variable out of `--help`: it may hold a secret.
pub(super) fn hide_env_value(flag: Arg) -> Arg {
    flag.hide_env_values(true)
}

/// Accepts a size for the whole process.
pub(crate) fn memory_bytes(typed: &str) -> Result<u64, String> {
    let bytes = settings::bytes(typed).filter(|bytes| *bytes >= 256 << 20);
    bytes.ok_or_else(|| "a size of at least 256MiB, such as 2GiB".into())
}

/// Accepts a size for the caches.
fn cache_bytes(typed: &str) -> Result<u64, String> {
    match settings::bytes(typed) {
        Some(bytes) if (CACHE_BYTES_MIN..=CACHE_BYTES_MAX).contains(&bytes) => Ok(bytes),
        _ => Err("a size from 32MiB to 1024GiB, such as 512MiB or 4GiB".into()),
    }
}

fn copy_rate_bytes(typed: &str) -> Result<u64, String> {
    let bytes = settings::bytes(typed).filter(|bytes| *bytes >= 1 << 20);
    bytes.ok_or_else(|| "a size of 1MiB or more, such as 50MiB".into())
}

fn log_history_bytes(typed: &str) -> Result<u64, String> {
    settings::bytes(typed).ok_or_else(|| "a size, such as 500MiB or 4GiB, or 0".into())
}

/// Accepts as many data ranges as a bootstrap can cut.
pub fn ranges_parser() -> RangedU64ValueParser {
    clap::value_parser!(u64).range(1..=RANGES_MAX)
}

/// The address that was `typed` after `flag`; without one, `host` and `port`.
fn listened(
    flag: &str,
    typed: &Option<String>,
    host: &str,
    port: u16,
) -> Result<Address, UsageError> {
    match given(typed) {
        Some(text) => address::listen(flag, text),
        None => Ok(Address {
            host: host.into(),
            port,
        }),
    }
}

/// Where Redis clients are told to find this store, if that is not where it listens. With `remote` clients, the address
/// must mean the same on every machine.
fn redis_advertised(
    redis: &Address,
    advertised: &Address,
    map: &BTreeMap<String, String>,
    remote: bool,
) -> Result<Option<String>, UsageError> {
    let found = match map.get(&advertised.to_string()) {
        Some(mapped) => Some(mapped.clone()),
        // The host that others reach, with the port that is listened on.
        None if redis.is_any() && !advertised.is_any() => Some(advertised.host.clone()),
        None => None,
    };
    let told = match &found {
        None => redis.clone(),
        Some(mapped) => address::check("--redis-map", mapped).unwrap_or(advertised.clone()),
    };
    if remote && told.is_own() {
        return Err(UsageError(format!(
            "Redis clients would be told to reach this store at '{told}', which is not \
             reachable from other machines: change --redis-address (or this store's entry in \
             --redis-map) to an address of this machine that they can reach"
        )));
    }
    Ok(found)
}

impl StartArgs {
    /// Whether the data directory belongs to a cluster already.
    pub fn is_member(&self) -> bool {
        // The successor of a damaged store joins whatever its flags say.
        let exists = |name: &&str| self.data_dir().join(name).exists();
        ["IDENTITY", "REPLACEMENT"].iter().any(exists)
    }

    fn data_dir(&self) -> PathBuf {
        let usual = || NodeOptions::default().data_dir;
        self.given_data_dir().unwrap_or_else(usual)
    }

    fn given_data_dir(&self) -> Option<PathBuf> {
        self.data_dir.clone().filter(|it| it != Path::new(""))
    }

    /// Checks everything that can be checked without touching disk or network. A member makes no cluster, so its
    /// flags for that may be out of date.
    pub fn plan(&self, is_member: bool) -> Result<StartOptions, UsageError> {
        let grpc = listened("--address", &self.address, "127.0.0.1", GRPC_PORT)?;
        let [redis, http, dynamo, kv_http] = self.client_addresses(&grpc)?;
        let given_address = given(&self.advertise_address);
        let example = "10.0.0.11:50051";
        let advertised = address::advertised("--advertise-address", given_address, &grpc, example)?;
        let redis_map = self.redis_map()?;
        let members = self.members()?;
        let join = self.join()?;
        let name = given(&self.id).or(given(&self.node_name));
        self.check_environment(name)?;
        self.check_self(name, &advertised, &members)?;
        if !is_member {
            self.check_first_start(name, &advertised, &members, &join)?;
        }

        let first_start = self.first_start(name, &members, &join, !redis_map.is_empty());
        let parse = |text: &String| address::check("", text).ok();
        let mut others = Vec::from_iter(members.iter().filter_map(|it| parse(&it.address)));
        others.extend(join);
        others.extend(redis_map.keys().filter_map(parse));
        others.retain(|other| *other != advertised);
        let remote = others.iter().any(|other| !other.is_own());
        let waits = !matches!(
            first_start,
            FirstStartMode::Single | FirstStartMode::Bootstrap(_)
        );
        if (remote && advertised.is_own()) || (waits && advertised.is_any()) {
            return Err(self.not_reached(&advertised));
        }

        let redis_advertised = redis_advertised(&redis, &advertised, &redis_map, remote)?;

        if let Some((least, most)) = self.workers_min.zip(self.workers).filter(|(a, b)| a > b) {
            return Err(UsageError(format!(
                "--workers-min {least} is more than --workers {most}"
            )));
        }
        let listen = |address: &Address, advertise| ListenAddress {
            bind: address.to_string(),
            advertise,
        };
        // The host that others reach, with the port that is listened on.
        let elsewhere = |address: &Address| {
            let needs_host = address.is_any() && !advertised.is_any();
            listen(address, needs_host.then(|| advertised.host.clone()))
        };
        let (secure, usual) = (self.secure.plan(), NodeOptions::default());
        let mut options = NodeOptions {
            data_dir: self.data_dir(),
            name: name.map(str::to_owned),
            zone: self.zone.clone().unwrap_or_default(),
            first_start,
            grpc: listen(&grpc, given_address.map(str::to_owned)),
            redis: listen(&redis, redis_advertised),
            redis_socket: self.redis_socket.clone(),
            redis_socket_mode: self.redis_socket_mode.unwrap_or(usual.redis_socket_mode),
            http: elsewhere(&http),
            http_asked_for: given(&self.http_address).is_some(),
            dynamo: elsewhere(&dynamo),
            dynamo_asked_for: given(&self.dynamo_address).is_some(),
            dynamo_pages: self.dynamo_pages.clone().unwrap_or_default(),
            dynamo_credentials_file: self.dynamo_credentials_file.clone(),
            kv_http: elsewhere(&kv_http),
            kv_http_asked_for: given(&self.kv_http_address).is_some(),
            data_ranges: self.initial_ranges.map(|ranges| ranges as usize),
            memory_bytes: self.memory,
            cache_bytes: self.cache,
            snapshot_bytes_per_second: self.copy_rate.unwrap_or(usual.snapshot_bytes_per_second),
            log_history_bytes: self.log_history.unwrap_or(usual.log_history_bytes),
            requirepass_file: self.requirepass_file.clone(),
            audit_log: self.audit_log.clone(),
            redis_cluster_mode: self.single.cluster_mode(),
            redis_ordered_pipelines: !self.single.redis_unordered_pipelines,
            redis_threads: NonZeroUsize::new(self.redis_threads.unwrap_or(0) as usize),
            workers_max: self.workers.map(usize::from),
            workers_min: self.workers_min.map_or(1, usize::from),
            backup: self.backup.plan(secure.is_some())?,
            buckets: self.backup.dynamo_bucket.iter().cloned().collect(),
            trace: self.trace.plan()?,
            secure,
            ..usual
        };
        options.contacts.grpc = others.iter().map(Address::to_string).collect();
        Ok(StartOptions {
            options,
            log_format: self.log_format,
            user: self.user,
            is_check: self.check,
        })
    }

    /// The addresses of Redis, the status page, DynamoDB and KV. A store with a name or any address was placed with care, so the
    /// image's `--single-node-host` must not open its ports to further networks. Nor does it open a port without credentials, once
    /// another port has some.
    fn client_addresses(&self, grpc: &Address) -> Result<[Address; 4], UsageError> {
        let flags = [
            &self.id,
            &self.node_name,
            &self.address,
            &self.advertise_address,
            &self.redis_map,
            &self.redis_address,
            &self.http_address,
            &self.dynamo_address,
            &self.kv_http_address,
        ];
        let is_single = flags.into_iter().all(|flag| given(flag).is_none());
        let published = match self.single_node_host.filter(|_| is_single) {
            Some(IpAddr::V4(ip)) => ip.to_string(),
            Some(IpAddr::V6(ip)) => format!("[{ip}]"),
            None => grpc.host.clone(),
        };
        let has_password =
            self.requirepass_file.is_some() || std::env::var_os("RANGEKV_REQUIREPASS").is_some();
        let has_keys = self.dynamo_credentials_file.is_some();
        let is_secure = self.secure.plan().is_some();
        let beside = |flag, typed, port, has_credentials: bool| {
            let is_published = is_secure || has_credentials || !(has_password || has_keys);
            listened(
                flag,
                typed,
                if is_published { &published } else { &grpc.host },
                port,
            )
        };
        Ok([
            beside(
                "--redis-address",
                &self.redis_address,
                REDIS_PORT,
                has_password,
            )?,
            beside("--http-address", &self.http_address, HTTP_PORT, false)?,
            beside(
                "--dynamo-address",
                &self.dynamo_address,
                DYNAMO_PORT,
                has_keys,
            )?,
            beside(
                "--kv-http-address",
                &self.kv_http_address,
                KV_HTTP_PORT,
                false,
            )?,
        ])
    }

    /// How a store whose data directory is empty finds its cluster. It waits for its place if it has a name, or if
    /// others are `mapped`: then somebody has a list of members.
    fn first_start(
        &self,
        name: Option<&str>,
        members: &[InitialMember],
        join: &[Address],
        mapped: bool,
    ) -> FirstStartMode {
        let join = Vec::from_iter(join.iter().map(Address::to_string));
        if self.bootstrap && !members.is_empty() {
            FirstStartMode::Bootstrap(members.to_vec())
        } else if self.bootstrap && !join.is_empty() {
            FirstStartMode::BootstrapOrJoin(join)
        } else if !join.is_empty() {
            FirstStartMode::Join(join)
        } else if !self.bootstrap && (name.is_some() || mapped) {
            FirstStartMode::Wait
        } else {
            FirstStartMode::Single
        }
    }

    /// An empty store must be told one way into a cluster, and the members must have its present address.
    fn check_first_start(
        &self,
        name: Option<&str>,
        advertised: &Address,
        members: &[InitialMember],
        join: &[Address],
    ) -> Result<(), UsageError> {
        if self.bootstrap && !join.is_empty() && !members.is_empty() {
            return Err(UsageError(
                "--join and --bootstrap-members contradict each other: expected --bootstrap with \
                 one of them"
                    .into(),
            ));
        }
        match members.iter().find(|it| Some(it.name.as_str()) == name) {
            Some(InitialMember { name, address }) if *address != advertised.to_string() => {
                Err(UsageError(format!(
                    "--bootstrap-members '{name}={address}': this store says that it is reached at \
                     '{advertised}'; expected '{name}={advertised}', or another --address or \
                     --advertise-address"
                )))
            }
            _ => Ok(()),
        }
    }

    /// The refusal of an address at which no other machine reaches this store.
    fn not_reached(&self, advertised: &Address) -> UsageError {
        let flag = match given(&self.advertise_address) {
            Some(_) => "change --advertise-address",
            None => "set --advertise-address",
        };
        UsageError(format!(
            "other stores would be told to reach this one at '{advertised}', which is not \
             reachable from other machines: {flag} to an address of this machine that they can reach"
        ))
    }

    fn members(&self) -> Result<Vec<InitialMember>, UsageError> {
        const FLAG: &str = "--bootstrap-members";
        const EXPECTED: &str = "expected name=host:port,… as in n1=10.0.0.11:50051";
        let mut members: Vec<InitialMember> = Vec::new();
        for entry in entries(&self.bootstrap_members) {
            let malformed = || UsageError(format!("{FLAG} '{entry}': {EXPECTED}"));
            let (name, address) = entry.split_once('=').ok_or_else(malformed)?;
            let address = address::check(FLAG, address).map_err(|_| malformed())?;
            let address = address.to_string();
            if name.is_empty() || name.contains(char::is_whitespace) {
                return Err(malformed());
            }
            for earlier in &members {
                let twice = |what, value| {
                    let earlier = format!("{}={}", earlier.name, earlier.address);
                    UsageError(format!(
                        "{FLAG} '{entry}': {what} '{value}' is also in '{earlier}'; expected \
                         each member once"
                    ))
                };
                if earlier.name == name {
                    return Err(twice("id", name));
                }
                if earlier.address == address {
                    return Err(twice("address", &address));
                }
            }
            members.push(InitialMember {
                name: name.to_owned(),
                address,
            });
        }
        if members.is_empty() && given(&self.bootstrap_members).is_some() {
            return Err(UsageError(format!("{FLAG}: no member in it; {EXPECTED}")));
        }
        Ok(members)
    }

    fn redis_map(&self) -> Result<BTreeMap<String, String>, UsageError> {
        const FLAG: &str = "--redis-map";
        let mut map = BTreeMap::new();
        for entry in entries(&self.redis_map) {
            let malformed = || {
                UsageError(format!(
                    "{FLAG} '{entry}': expected gRPC address=Redis address,… as in \
                     10.0.0.11:50051=10.0.0.11:6379"
                ))
            };
            let (grpc, redis) = entry.split_once('=').ok_or_else(malformed)?;
            let check = |text| address::check(FLAG, text).map_err(|_| malformed());
            let (grpc, redis) = (check(grpc)?.to_string(), check(redis)?.to_string());
            if map.insert(grpc.clone(), redis).is_some() {
                return Err(UsageError(format!(
                    "{FLAG} '{entry}': '{grpc}' is given twice; expected each gRPC address once"
                )));
            }
        }
        Ok(map)
    }

    fn join(&self) -> Result<Vec<Address>, UsageError> {
        entries(&self.join)
            .map(|entry| address::check("--join", entry))
            .collect()
    }

    /// A node described by the environment must be described in full: containers whose
    /// variables are misspelled shall not come up as a cluster of their own.
    fn check_environment(&self, name: Option<&str>) -> Result<(), UsageError> {
        if given(&self.join).is_none() {
            return Ok(());
        }
        let missing = match (name, given(&self.address), self.given_data_dir()) {
            (None, ..) => "--id (NODE_ID), the name of this store",
            (_, None, _) => "--address (RAFT_ADDR), its gRPC address as host:port",
            (.., None) => "--data-dir (DATA_DIR), where it keeps its data",
            _ => return Ok(()),
        };
        let why = format!("to join a cluster, a store needs {missing}");
        Err(UsageError(why))
    }

    /// The members must name this very store.
    fn check_self(
        &self,
        name: Option<&str>,
        advertised: &Address,
        members: &[InitialMember],
    ) -> Result<(), UsageError> {
        if members.is_empty() {
            return Ok(());
        }
        let all = given(&self.bootstrap_members).unwrap_or_default();
        let Some(name) = name else {
            return Err(UsageError(format!(
                "--bootstrap-members '{all}': which of them is this store? Expected its name in \
                 --id"
            )));
        };
        let Some(own) = members.iter().find(|member| member.name == name) else {
            return Err(UsageError(format!(
                "--bootstrap-members '{all}': this store, '{name}', is not among them; expected \
                 an entry '{name}={advertised}'"
            )));
        };
        if advertised.is_any() {
            return Err(UsageError(format!(
                "--bootstrap-members '{name}={}': this store would tell the others '{advertised}', \
                 which is not reachable from other machines: set --advertise-address; expected '{}'",
                own.address, own.address
            )));
        }
        Ok(())
    }
}

/// A variable that is set to nothing is as good as absent.
pub(super) fn given(value: &Option<String>) -> Option<&str> {
    value.as_deref().map(str::trim).filter(|it| !it.is_empty())
}

pub(super) fn entries(list: &Option<String>) -> impl Iterator<Item = &str> {
    let list = given(list).unwrap_or_default();
    list.split(',').map(str::trim).filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests;
