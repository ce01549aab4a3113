//! `rangekv redis-server`, and the program under the name `redis-server`: from Redis's directives to a throwaway node.
//!
//! Each directive is honoured, or has no effect that a client could rely on, or is refused by its name.

mod directive;
#[cfg(test)]
mod tests;

use crate::container;
use crate::terminal::UsageError;
use clap::Args;
use directive::Directive;
use rangekv_model_redis::BOUNDS;
use rangekv_router_redis::session::{ClusterMode, REDIS_VERSION};
use rangekv_router_redis::settings::{BUSY_AFTER, SettingArea, SettingValues};
use rangekv_router_redis::users::{self, MetadataByName};
use rangekv_runtime::options::{NodeOptions, socket_mode};
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The names under which the program is this command.
pub(crate) const PROGRAM_NAMES: [&str; 2] = ["redis-server", "valkey-server"];

const AFTER_HELP: &str = "\
Examples:
  rangekv redis-server --port 7000
  rangekv redis-server redis.conf --requirepass secret
  rangekv redis-server --port 0 --unixsocket /tmp/test.sock --dynamo-port 8000

Besides Redis's directives, --dynamo-port PORT opens DynamoDB, and --http-port PORT the status page.
--memory SIZE bounds the whole process, as with `rangekv start`.";

/// Directives that tune Redis's own data structures, threads and process, or its files and replicas, of which there are none.
const WITHOUT_EFFECT: &str = "\
    active-defrag-cycle-max active-defrag-cycle-min active-defrag-ignore-bytes active-defrag-threshold-lower \
    active-defrag-threshold-upper active-expire-effort activedefrag activerehashing always-show-logo \
    aof-load-truncated aof-rewrite-incremental-fsync aof-timestamp-enabled aof-use-rdb-preamble appenddirname appendfilename \
    appendfsync auto-aof-rewrite-min-size auto-aof-rewrite-percentage cluster-config-file cluster-node-timeout \
    cluster-require-full-coverage list-max-ziplist-entries list-max-ziplist-value repl-ping-replica-period repl-ping-slave-period \
    crash-log-enabled crash-memcheck-enabled disable-thp dynamic-hz enable-debug-command enable-module-command \
    enable-protected-configs hll-sparse-max-bytes hz ignore-warnings io-threads io-threads-do-reads jemalloc-bg-thread \
    latency-tracking lazyfree-lazy-eviction lazyfree-lazy-expire lazyfree-lazy-server-del lazyfree-lazy-user-del \
    lazyfree-lazy-user-flush lfu-decay-time lfu-log-factor list-compress-depth list-max-listpack-size list-max-ziplist-size \
    locale-collate masterauth masteruser maxmemory-samples no-appendfsync-on-rewrite oom-score-adj oom-score-adj-values \
    proc-title-template rdb-del-sync-files rdb-save-incremental-fsync rdbchecksum rdbcompression repl-backlog-size \
    repl-backlog-ttl repl-disable-tcp-nodelay repl-diskless-load repl-diskless-sync repl-diskless-sync-delay \
    repl-diskless-sync-max-replicas repl-timeout replica-lazy-flush replica-priority replica-read-only \
    replica-serve-stale-data set-proc-title shutdown-timeout slave-lazy-flush slave-priority slave-read-only slave-serve-stale-data \
    stop-writes-on-bgsave-error stream-node-max-bytes stream-node-max-entries supervised syslog-facility syslog-ident \
    tcp-backlog tcp-keepalive";

const KEEPS_NOTHING: &str =
    "this node keeps nothing on disk. `rangekv start` runs one that keeps every write";
const IS_FIXED: &str = "this limit can't be changed";
const STAYS_ALONE: &str = "a throwaway node can never join another server";

/// Directives that are honoured only with certain values, which `|` separates, and the reason for refusing others.
#[rustfmt::skip]
const FIXED: [(&str, &str, &str); 11] = [
    ("appendonly", "no", KEEPS_NOTHING),
    // A shell or a YAML file may leave the quotes of `save ""` in place.
    ("save", "|\"\"|''", KEEPS_NOTHING),
    ("replicaof", "no one", STAYS_ALONE),
    ("slaveof", "no one", STAYS_ALONE),
    ("min-replicas-to-write", "0", STAYS_ALONE),
    ("syslog-enabled", "no", "the log goes to standard output, or to logfile"),
    ("tls-port", "0", "a throwaway node has no TLS. `rangekv start --secure` has it"),
    ("maxmemory-clients", "0", IS_FIXED),
    ("proto-max-bulk-len", "512mb|536870912", IS_FIXED),
    ("client-query-buffer-limit", "1gb|1073741824", IS_FIXED),
    (OF_EACH_CLASS, "normal 0 0 0|pubsub 32mb 8mb 60|replica 256mb 64mb 60|slave 256mb 64mb 60", IS_FIXED),
];

/// The only one of [`FIXED`] whose later lines don't override earlier ones.
const OF_EACH_CLASS: &str = "client-output-buffer-limit";

/// The command line of `redis-server`.
#[derive(Args, Debug)]
#[command(after_help = AFTER_HELP, disable_version_flag = true)]
pub struct RedisServerArgs {
    /// A redis.conf (or - for standard input), and then directives, such as --port 7000
    #[arg(
        value_name = "ARGUMENT",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<OsString>,
}

/// An address of `bind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindAddress {
    pub ip: IpAddr,
    /// The machine may lack it, as it may lack IPv6.
    pub is_optional: bool,
}

/// A throwaway node, as its directives describe it.
#[derive(Debug)]
pub struct RedisServerOptions {
    /// Its addresses for TCP have no meaning.
    pub node: NodeOptions,
    /// Where Redis's port is opened. Never empty.
    pub bind: Vec<BindAddress>,
    /// The TCP ports; 0 = closed.
    pub redis_port: u16,
    pub dynamo_port: u16,
    pub http_port: u16,
    /// The users and settings to begin with, as records of the cluster metadata.
    pub metadata: MetadataByName,
    /// The working directory, in which the relative paths below and that of the Unix socket begin.
    pub dir: Option<PathBuf>,
    pub pidfile: Option<PathBuf>,
    pub logfile: Option<PathBuf>,
    pub is_daemon: bool,
    /// The names of the directives that have no effect.
    pub without_effect: Vec<String>,
    dbfilename: Option<PathBuf>,
    is_protected: bool,
}

impl RedisServerArgs {
    /// The answer to `--version`, if that is asked for. Tools take the first number for Redis's version.
    pub fn version(&self) -> Option<String> {
        let is_asked = ["--version", "-v"]
            .map(OsString::from)
            .contains(self.arguments.first()?);
        let (bits, own) = (usize::BITS, &*crate::VERSION);
        is_asked.then(|| format!("Redis server v={REDIS_VERSION} sha=00000000:0 malloc=mimalloc bits={bits} build=0 RangeKV {own}"))
    }

    /// Reads and checks all directives. The error names each one that is refused.
    pub fn plan(&self) -> Result<RedisServerOptions, UsageError> {
        let mut options = RedisServerOptions {
            node: NodeOptions::throwaway(),
            bind: parse_bind("* -::*").map_err(UsageError)?,
            redis_port: 6379,
            dynamo_port: 0,
            http_port: 0,
            metadata: MetadataByName::new(),
            dir: None,
            pidfile: None,
            logfile: None,
            is_daemon: false,
            without_effect: Vec::new(),
            dbfilename: None,
            // As in Redis's own image: a published port does not reach a container's loopback.
            is_protected: std::env::var_os("RANGEKV_SINGLE_NODE_HOST").is_none(),
        };
        let mut directives = directive::read(&self.arguments).map_err(UsageError)?;
        // Users begin with the channels that a setting gives them.
        directives.sort_by_key(|it| it.name == "user");
        // `--save ""` on the command line lifts the `save` of a file.
        for (name, ..) in FIXED.into_iter().filter(|it| it.0 != OF_EACH_CLASS) {
            let last = directives.extract_if(.., |it| it.name == name).last();
            directives.extend(last);
        }
        let refusal = |it: &Directive| {
            let why = options.apply(it).err()?;
            Some(format!("{}: '{}': {why}", it.origin, it.name))
        };
        let mut refusals = Vec::from_iter(directives.iter().filter_map(refusal));
        refusals.extend(options.finish().err());
        if refusals.is_empty() {
            return Ok(options);
        }
        Err(UsageError(refusals.join("\n       ")))
    }
}

impl RedisServerOptions {
    /// Becomes the image's user, and notes where a health check finds this node.
    pub fn settle(&self) -> Result<(), String> {
        let address = std::net::SocketAddr::from((self.bind[0].ip, self.redis_port));
        container::note_redis_address(&address.to_string());
        container::become_user_of_image()
    }

    fn apply(&mut self, directive: &Directive) -> Result<(), String> {
        let (name, text) = (&directive.name[..], directive.text());
        let port = || {
            text.parse()
                .map_err(|_| format!("'{text}' is no port from 0 to 65535"))
        };
        let is_on = || match &text.to_ascii_lowercase()[..] {
            "yes" => Ok(true),
            "no" => Ok(false),
            _ => Err(format!("'{text}' is neither yes nor no")),
        };
        match name {
            "port" => self.redis_port = port()?,
            "dynamo-port" => self.dynamo_port = port()?,
            "http-port" => self.http_port = port()?,
            "memory" => self.node.memory_bytes = Some(crate::start::memory_bytes(&text)?),
            "bind" => self.bind = parse_bind(&text)?,
            "protected-mode" => self.is_protected = is_on()?,
            "unixsocket" => self.node.redis_socket = directive.path()?,
            "unixsocketperm" if text == "0" => {}
            "unixsocketperm" => self.node.redis_socket_mode = socket_mode(&text)?,
            "daemonize" => self.is_daemon = is_on()?,
            "dir" => self.dir = directive.path()?,
            "pidfile" => self.pidfile = directive.path()?,
            "logfile" => self.logfile = directive.path()?,
            "dbfilename" => self.dbfilename = directive.path()?,
            "cluster-enabled" if is_on()? => self.node.redis_cluster_mode = ClusterMode::Announced,
            "cluster-enabled" => self.node.redis_cluster_mode = ClusterMode::Refused,
            "requirepass" => users::require_password(&mut self.metadata, directive.value()?)?,
            "user" => users::define(&mut self.metadata, &directive.values)?,
            "loadmodule"
                if ["rejson.so", "redisearch.so"]
                    .iter()
                    .any(|it| Path::new(&text).ends_with(it)) => {}
            "loadmodule" => {
                return Err(format!(
                    "{text} can't be loaded. JSON and search are built in"
                ));
            }
            _ => return self.apply_by_table(directive),
        }
        Ok(())
    }

    fn apply_by_table(&mut self, directive: &Directive) -> Result<(), String> {
        let (name, text) = (&directive.name[..], directive.text());
        let setting = if name == "lua-time-limit" {
            BUSY_AFTER.name
        } else {
            name
        };
        if let Some(setting) = SettingArea::Redis.find(setting) {
            let mut values = SettingValues::default();
            values
                .set(setting, directive.value()?)
                .map_err(|why| format!("'{text}': {why}"))?;
            values.store(&mut self.metadata);
        } else if let Some((_, accepted, why)) = FIXED.iter().find(|it| it.0 == name) {
            if !accepted.split('|').any(|it| it.eq_ignore_ascii_case(&text)) {
                return Err(format!("'{text}' is refused: {why}"));
            }
        } else if WITHOUT_EFFECT
            .split(' ')
            .chain(BOUNDS.map(|it| it.0))
            .any(|it| it == name)
        {
            self.without_effect.push(name.into());
        } else {
            return Err("RangeKV does not support this directive".into());
        }
        Ok(())
    }

    /// Checks what depends on several directives.
    fn finish(&mut self) -> Result<(), String> {
        if self.redis_port == 0 && self.node.redis_socket.is_none() {
            return Err(
                "'port' is 0 and there is no 'unixsocket', so no Redis client could connect".into(),
            );
        }
        if self.dir.is_some() || self.dbfilename.is_some() {
            let name = self.dbfilename.as_deref().unwrap_or(Path::new("dump.rdb"));
            let file = self.dir.clone().unwrap_or_default().join(name);
            if file.is_file() {
                return Err(format!(
                    "'dbfilename': Redis would load {}, but a throwaway node starts empty. Remove the file",
                    file.display()
                ));
            }
        }
        // Redis would refuse the clients of other machines.
        if self.is_protected && users::default_takes_any_password(&self.metadata) {
            for BindAddress { ip, .. } in &mut self.bind {
                *ip = match *ip {
                    IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
                    IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
                    ip if ip.is_loopback() => ip,
                    ip => {
                        return Err(format!(
                            "'bind': other machines reach {ip}. Set 'requirepass', or 'protected-mode no'"
                        ));
                    }
                };
            }
        }
        Ok(())
    }
}

/// Asks the throwaway node at `address` whether it serves. A node that wants a password does.
pub(crate) fn probe(address: &str, timeout: Duration) -> Result<String, String> {
    let ask = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(b"PING\r\n")?;
        let mut reply = String::new();
        BufReader::new(stream).read_line(&mut reply).map(|_| reply)
    };
    match ask().map_err(|error| format!("{address}: {error}"))? {
        reply if reply.starts_with("+PONG") || reply.starts_with("-NO") => {
            Ok(format!("a throwaway node serves at {address}"))
        }
        reply => Err(format!(
            "{address} answers PING with {:?}",
            reply.trim_end()
        )),
    }
}

/// Reads addresses, host names, `*` and `::*`. A hyphen before one makes it optional.
fn parse_bind(text: &str) -> Result<Vec<BindAddress>, String> {
    let parse = |word: &str| {
        let host = match word.trim_start_matches('-') {
            "*" => "0.0.0.0",
            "::*" => "::",
            host => host,
        };
        let found = (host, 0)
            .to_socket_addrs()
            .map_err(|error| format!("'{host}': {error}"))?;
        let ip = found
            .map(|it| it.ip())
            .min()
            .ok_or(format!("'{host}' has no address"))?;
        Ok(BindAddress {
            ip,
            is_optional: word.starts_with('-'),
        })
    };
    match text.split_whitespace().map(parse).collect() {
        Ok::<Vec<_>, _>(all) if all.is_empty() => {
            Err("it needs an address. 'port 0' closes the port".into())
        }
        all => all,
    }
}
