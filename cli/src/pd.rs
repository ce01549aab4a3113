//! `rangekv pd`: a placement node, from its flags to [`NodeOptions`].
//!
//! It holds range 1 and no data. With `--peers` it makes a cluster with them, or enters theirs; with
//! `--join` it enters a running cluster, whose range 1 then moves to its placement nodes. Stores come
//! with `rangekv start --join`.

use super::secure::SecureArgs;
use super::start::{StartOptions, entries, given, hide_env_value};
use super::trace::TraceArgs;
use crate::container::UnixUser;
use crate::terminal::UsageError;
use crate::terminal::address::{self, Address};
use clap::Args;
use rangekv_net::listen::ListenAddress;
use rangekv_node::identity::{FirstStartMode, SeedAddresses};
use rangekv_pd::state::StoreRole;
use rangekv_runtime::log::LogFormat;
use rangekv_runtime::options::NodeOptions;
use std::path::PathBuf;

const PEERS: &str = "--peers";

/// Runs a placement node. One, three or five of them run the placement driver, and hold no data.
#[derive(Args, Debug, Clone)]
#[command(mut_args = hide_env_value)]
pub struct PdArgs {
    /// TOML file with more flags, such as `data-dir = "/var/lib/rangekv"`. The command line and the environment override it.
    #[arg(long, value_name = "FILE", env = "RANGEKV_CONFIG")]
    pub config: Option<PathBuf>,

    /// Name or number of this node, unique in the cluster.
    #[arg(long, value_name = "NAME", env = "NODE_ID")]
    pub id: String,

    /// The rack or data centre of this node. Replicas spread so that each range survives the loss of one zone
    #[arg(long, value_name = "NAME", env = "RANGEKV_ZONE", value_parser = rangekv_proto::settings::check_zone)]
    pub zone: Option<String>,

    /// Check the flags, the files that they name and this machine's addresses, and exit. It changes nothing, and works beside
    /// the running node. Run it as the node's user.
    #[arg(long)]
    pub check: bool,

    /// gRPC address (Raft, admin) to listen on.
    #[arg(
        long,
        alias = "addr",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:50051"
    )]
    pub address: String,

    /// gRPC address that others are told, host:port or host [default: --address].
    #[arg(long, alias = "advertise-addr", value_name = "ADDRESS")]
    pub advertise_address: Option<String>,

    /// Status addresses (--http-address) of all other placement nodes of a new cluster, or of some of
    /// a running one: http://pd2:8080,pd3:8080. Without this flag, the node makes a cluster alone.
    #[arg(long, value_name = "HOST:PORT,…")]
    pub peers: Option<String>,

    /// Enter the running cluster of any of these stores, by their gRPC addresses.
    #[arg(long, value_name = "HOST:PORT,…", conflicts_with = "peers")]
    pub join: Option<String>,

    /// Address of the status page, the JSON API and the metrics [default: port 8080 of --address's host].
    #[arg(long, value_name = "HOST:PORT")]
    pub http_address: Option<String>,

    /// The older way to give only the port of `--http-address`.
    #[arg(long, hide = true, conflicts_with = "http_address")]
    http_port: Option<u16>,

    /// Data directory.
    #[arg(
        long,
        alias = "storage-dir",
        value_name = "DIR",
        env = "DATA_DIR",
        default_value = "rangekv-pd"
    )]
    pub data_dir: PathBuf,

    /// If started by root, give the data directory to this user and run as that user. The image
    /// uses 65532. The flag has no effect unless root starts the node.
    #[arg(long, value_name = "UID[:GID]", env = "RANGEKV_USER")]
    pub user: Option<UnixUser>,

    /// TLS and roles.
    #[command(flatten)]
    pub secure: SecureArgs,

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

impl PdArgs {
    /// Checks everything that can be checked without touching disk or network.
    pub fn plan(&self) -> Result<StartOptions, UsageError> {
        let grpc = address::listen("--address", &self.address)?;
        let http = match given(&self.http_address) {
            Some(typed) => address::listen("--http-address", typed)?,
            None => Address {
                host: grpc.host.clone(),
                port: self.http_port.unwrap_or(8080),
            },
        };
        let told = given(&self.advertise_address);
        let advertised = address::advertised("--advertise-address", told, &grpc, "pd1:50051")?;
        let peers = self.peers()?;
        let join = entries(&self.join)
            .map(|entry| address::check("--join", entry))
            .collect::<Result<Vec<_>, _>>()?;
        let remote = peers.iter().chain(&join).any(|other| !other.is_own());
        if advertised.is_any() || (remote && advertised.is_own()) {
            return Err(UsageError(format!(
                "stores and other placement nodes would be told to reach this one at \
                 '{advertised}', which is not reachable from other machines: set --advertise-address to an \
                 address of this machine that they can reach"
            )));
        }
        let id = self.id.trim();
        if id.is_empty() || id.contains(char::is_whitespace) {
            return Err(UsageError(format!(
                "--id '{}': expected a name or a number without spaces",
                self.id
            )));
        }
        let text = |all: &[Address]| all.iter().map(Address::to_string).collect();
        let options = NodeOptions {
            name: Some(id.to_owned()),
            zone: self.zone.clone().unwrap_or_default(),
            role: StoreRole::Placement,
            data_dir: self.data_dir.clone(),
            first_start: if join.is_empty() {
                FirstStartMode::Peers(text(&peers))
            } else {
                FirstStartMode::Join(text(&join))
            },
            contacts: SeedAddresses {
                grpc: text(&join),
                http: text(&peers),
            },
            http: ListenAddress {
                bind: http.to_string(),
                advertise: http.is_any().then(|| advertised.host.clone()),
            },
            http_asked_for: true,
            audit_log: self.audit_log.clone(),
            grpc: ListenAddress {
                bind: grpc.to_string(),
                advertise: told.map(str::to_owned),
            },
            secure: self.secure.plan(),
            trace: self.trace.plan()?,
            ..NodeOptions::default()
        };
        Ok(StartOptions {
            options,
            log_format: self.log_format,
            user: self.user,
            is_check: self.check,
        })
    }

    fn peers(&self) -> Result<Vec<Address>, UsageError> {
        let peer = |entry: &str| {
            let with_tls = entry
                .strip_prefix("https://")
                .filter(|_| self.secure.plan().is_some());
            let address = with_tls.or(entry.strip_prefix("http://")).unwrap_or(entry);
            address::check(PEERS, address.trim_end_matches('/')).map_err(|_| {
                UsageError(format!(
                    "{PEERS} '{entry}': expected the status address of one machine, with or \
                     without http://, for example http://pd2:8080"
                ))
            })
        };
        entries(&self.peers).map(peer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, CliCommand};
    use clap::Parser;

    fn parse(line: &str) -> Result<StartOptions, String> {
        let words = ["rangekv", "pd"].into_iter().chain(line.split_whitespace());
        let cli = Cli::try_parse_from(words).map_err(|error| error.to_string())?;
        match cli.command {
            CliCommand::Pd(args) => args.plan().map_err(|error| error.to_string()),
            other => panic!("{other:?}"),
        }
    }

    /// The older spellings mean the same as the flags of the guide.
    #[test]
    fn as_its_users_type_it() {
        let line = "--id 1 --addr 0.0.0.0:50051 --advertise-addr pd1:50051 \
                    --peers http://pd2:8080,pd3:8080/ --http-port 8080 --storage-dir /data/raft";
        let options = parse(line).unwrap().options;
        assert_eq!(options.name.as_deref(), Some("1"));
        assert_eq!(options.role, StoreRole::Placement);
        let peers = FirstStartMode::Peers(vec!["pd2:8080".into(), "pd3:8080".into()]);
        assert_eq!(options.first_start, peers);
        assert_eq!(options.grpc.bind, "0.0.0.0:50051");
        assert_eq!(options.grpc.advertise.as_deref(), Some("pd1:50051"));
        assert_eq!(options.http.bind, "0.0.0.0:8080");
        assert_eq!(options.http.advertise.as_deref(), Some("pd1"));
        assert_eq!(options.data_dir, PathBuf::from("/data/raft"));
        let again = parse(
            &line
                .replace("-addr ", "-address ")
                .replace("http-port ", "http-address 0.0.0.0:")
                .replace("storage-dir", "data-dir"),
        );
        let again = again.unwrap().options;
        assert_eq!((again.grpc, again.http), (options.grpc, options.http));
        assert_eq!(again.data_dir, options.data_dir);
    }

    #[test]
    fn ways_to_begin() {
        let first = |line| parse(line).unwrap().options.first_start;
        assert_eq!(first("--id pd1"), FirstStartMode::Peers(vec![]));
        let join = FirstStartMode::Join(vec!["10.0.0.11:50051".into()]);
        assert_eq!(
            first("--id pd1 --addr 10.0.0.9:50051 --join 10.0.0.11:50051"),
            join
        );
    }

    #[test]
    fn refusals_name_the_flag() {
        for (line, named) in [
            ("--addr 10.0.0.9:50051", "--id"),
            ("--id 1 --addr 0.0.0.0:50051", "--advertise-address"),
            ("--id 1 --peers pd2:8080", "--advertise-address"),
            (
                "--id 1 --addr pd1:1 --peers https://pd2:8080",
                "--peers 'https://pd2:8080'",
            ),
            ("--id 1 --addr pd1:1 --peers pd2", "--peers 'pd2'"),
            (
                "--id 1 --addr pd1:1 --peers pd2:8080 --join n1:50051",
                "--join",
            ),
            ("--id 1 --addr pd1", "--address 'pd1'"),
            (
                "--id 1 --addr pd1:1 --advertise-addr http://x",
                "--advertise-address 'http://x'",
            ),
        ] {
            let error = parse(line).map(|start| start.options).unwrap_err();
            assert!(error.contains(named), "{line}: {error}");
        }
    }
}
