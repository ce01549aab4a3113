//! The command line of `rangekv ctl` and `rangekv probe`.

use super::access_keys::KeyCommand;
use super::login::LoginArgs;
use super::recover::RecoverCommand;
use crate::container::{check_only_local_node, local_node};
use crate::terminal::UsageError;
use clap::{ArgGroup, Args, Subcommand};
use rangekv_bench::args::parse_duration;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_node::admin::wire::CtlCommand;
use rangekv_proto::PLACEMENT_RANGE;
use rangekv_proto::hex::{hex, unhex};
use rangekv_runtime::secure::login::ClientCredentials;
use std::time::Duration;

/// Looks at a running cluster and changes it.
///
/// Any store answers for the whole cluster: it asks the placement driver's leader, or the leader of
/// the range concerned. A store is named by its name or its number. Every command may be repeated:
/// a change that has been made already is reported as done.
#[derive(Args, Debug)]
#[command(after_long_help = AFTER_HELP)]
pub struct CtlArgs {
    /// How to reach the cluster.
    #[command(flatten)]
    pub cluster: ConnectionArgs,

    /// Print JSON instead of tables.
    #[arg(long, global = true)]
    pub json: bool,

    /// What to do.
    #[command(subcommand)]
    pub command: CtlSubcommand,
}

// How a command finds a cluster. This is no doc comment: clap would show it as the help of each such command.
#[derive(Args, Debug)]
pub struct ConnectionArgs {
    /// gRPC addresses of any of the cluster's stores. If one does not answer, the next is asked.
    /// If none answers, all are asked again at intervals that grow from 100 ms to 2 s.
    /// Required if a demo runs beside the systemd unit's node
    /// [default: the node of this container or of the systemd unit, with its --secure; else 127.0.0.1:50051].
    #[arg(
        long,
        env = "RANGEKV_ENDPOINTS",
        hide_env_values = true,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        global = true
    )]
    endpoints: Vec<String>,

    /// Credentials of the caller.
    #[command(flatten)]
    pub login: LoginArgs,

    /// Give up on an answer after this long.
    #[arg(long, value_parser = parse_duration, default_value = "10s", global = true)]
    pub timeout: Duration,
}

impl ConnectionArgs {
    /// The addresses that were given, else that of this machine's node.
    pub fn endpoints(&self) -> Vec<String> {
        if self.endpoints.is_empty() {
            vec![local_node().0]
        } else {
            self.endpoints.clone()
        }
    }

    /// The credentials that were given. For this machine's node, `--secure` defaults to the node's own directory.
    pub fn credentials(&self) -> LoginArgs {
        let mut login = self.login.clone();
        if self.endpoints.is_empty() && login.secure.is_none() {
            login.secure = local_node().1;
        }
        login
    }

    /// Reads the [credentials](Self::credentials). Fails, too, if it is not clear which cluster is meant.
    pub fn log_in(&self) -> anyhow::Result<ClientCredentials> {
        if self.endpoints.is_empty() {
            check_only_local_node()?;
        }
        self.credentials().read()
    }
}

/// Exit statuses of `rangekv ctl`, as its help explains them; 2 is a wrong command line.
pub mod exit {
    /// The cluster refused, or failed.
    pub const REFUSED: u8 = 1;
    /// Nobody answered; nothing was changed.
    pub const UNAVAILABLE: u8 = 3;
    /// It may or may not have been done.
    pub const UNKNOWN: u8 = 4;
    /// It is under way.
    pub const UNDERWAY: u8 = 5;
    /// The status has a critical check, or `range check` has found a wrong replica.
    pub const UNHEALTHY: u8 = 6;
}

/// Ends `rangekv ctl --help`.
const AFTER_HELP: &str = "\
Examples:
  rangekv ctl --endpoints 10.0.0.11:50051,10.0.0.12:50051 status
  rangekv ctl store drain n3 --wait && rangekv ctl store remove n3
  rangekv ctl store replace n3 n6 --wait && rangekv ctl store remove n3
  rangekv ctl store can-stop n2 --wait && ssh n2 systemctl restart rangekv
  rangekv ctl range move 7 n1 n4
  rangekv ctl why 7
  rangekv ctl key create shop --allow read,write:orders >> ~/.aws/credentials
  rangekv ctl placement members add n4
  rangekv ctl config set max-store-down-time 2m
  rangekv ctl --json range list | jq '.[] | select(.leader == null).id'

Exit status:
  0  done
  1  the command was refused, or has failed
  2  the command line is invalid
  3  no store answered within --timeout; nothing was changed
  4  the command was sent but not answered; it may or may not have taken effect
  5  the change is still running after --wait. For `can-stop`: do not stop the store now
  6  for `status`: a check is critical, so requests of clients fail. Other checks leave the status at 0.
     For `range check`: a replica differs or is damaged, even if it is replaced by now";

/// See [`CtlArgs`].
#[derive(Subcommand, Clone, Debug)]
pub enum CtlSubcommand {
    /// Show the health of the cluster and its stores
    Status,
    /// Show when health checks have failed, and when nodes were down or restarted
    History,
    /// List, drain, replace and remove stores
    #[command(subcommand)]
    Store(StoreCommand),
    /// List, split, merge and move ranges
    #[command(subcommand)]
    Range(RangeCommand),
    /// Show the size and load of databases, tables and users, and configure Redis's databases
    #[command(subcommand)]
    Database(DatabaseCommand),
    /// Limit the requests and bytes of a Redis user
    #[command(subcommand)]
    User(UserCommand),
    /// Manage access keys for DynamoDB
    #[command(subcommand)]
    Key(KeyCommand),
    /// Manage the placement driver's own Raft group
    #[command(subcommand)]
    Placement(PlacementCommand),
    /// Show and change the cluster's settings
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show the state of an upgrade, or finalize it
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Show or cancel operators: the changes of ranges that the placement driver carries out
    #[command(subcommand)]
    Operators(OperatorsCommand),
    /// Show or cancel background jobs, such as backfills, restores, imports and exports
    Jobs {
        #[command(subcommand)]
        command: Option<JobsCommand>,
    },
    /// Show the state of each scheduler, and the reason why it waits
    Schedulers,
    /// Reset Redis's user `default` if its password is lost. The user may then do everything, and needs
    /// the password in the asked node's file or variable, or else that of another node
    ResetDefaultUser,
    /// Open a standby for clients, at the newest restore point that it can load. Fails if the cluster is
    /// no standby
    Promote {
        /// Wait this long for the cluster to open
        #[arg(long, value_parser = parse_duration, default_value = "5m")]
        wait: Duration,
    },
    /// Explain why a range lies on its stores, and why it does not move
    Why {
        /// Id of the range, as `range list` shows it
        range: u64,
    },
    /// Show the keys and items that have cost most requests, time and bytes in the last minute, and those that requests have waited for
    HotKeys {
        /// Show the largest ones, too. All stores read their data for that, with a tenth of a core each
        #[arg(long)]
        largest: bool,

        /// Wait this long for the stores to read it all
        #[arg(long, value_parser = parse_duration, default_value = "10m", requires = "largest")]
        wait: Duration,
    },
    /// Show the slowest Redis commands of the last hour, and the busiest Redis clients of the last minute, of all nodes
    #[command(visible_alias = "slowlog")]
    Clients,
    /// Show the requests, latencies, errors and events of the last hours
    Timeline,
    /// Write an archive for a bug report: status, settings, the history of health, the timeline, and the recent logs and the metrics of all nodes. It has no
    /// secrets and no values
    Report {
        /// The file to write [default: rangekv-report-TIME.tar.gz]
        #[arg(value_name = "FILE")]
        file: Option<std::path::PathBuf>,
    },
    /// Recover ranges that have lost their majority for good. Works on stopped stores, and may lose
    /// acknowledged writes
    #[command(subcommand)]
    Recover(RecoverCommand),
}

/// See [`CtlSubcommand::Store`].
#[derive(Subcommand, Clone, Debug)]
pub enum StoreCommand {
    /// List the stores with their addresses, states, leaderships and disks
    List,
    /// Show one store and its ranges
    Show {
        /// Name or number of the store
        store: String,
    },
    /// Move all leaderships and replicas off a store, and give it no new ones. A replica stays until another store can take it
    Drain(DrainArgs),
    /// Drain a store into another one. Run this before the new store joins, so that each range is copied once
    Replace {
        /// Name or number of the store that leaves. `store drain --undo` takes the order back
        old: String,
        /// Name or number of the store that gets its replicas, or the --id with which it will join
        new: String,
        /// Wait until the old store is empty, at most this long
        #[arg(long, value_parser = parse_duration, num_args = 0..=1, require_equals = true,
              default_missing_value = "1h", value_name = "DURATION")]
        wait: Option<Duration>,
    },
    /// Ask for the permission to stop a store. Exit status 5 means that some range would lose its majority. After a yes, the store
    /// counts as stopped until it has restarted and caught up, or for the setting stop-lease-time
    CanStop {
        /// Name or number of the store [default: the store that answers]
        store: Option<String>,
        /// Only look: a yes is no permission, and holds no other store back
        #[arg(long)]
        dry_run: bool,
        /// Wait until the store may be stopped, at most this long
        #[arg(long, value_parser = parse_duration, num_args = 0..=1, require_equals = true,
              default_missing_value = "1h", value_name = "DURATION")]
        wait: Option<Duration>,
    },
    /// Remove a store from the cluster permanently. It must be down or empty, and each range must have a majority without it
    Remove {
        /// Name or number of the store
        store: String,
        /// Remove it even if ranges lose their majority, and perhaps data. The refusal without this flag names them
        #[arg(long)]
        force: bool,
    },
}

/// See [`StoreCommand::Drain`].
#[derive(Args, Clone, Debug)]
pub struct DrainArgs {
    /// Name or number of the store
    pub store: String,
    /// End the drain: the store gets replicas again
    #[arg(long, conflicts_with = "wait")]
    pub undo: bool,
    /// Wait until the store is empty, at most this long
    #[arg(long, value_parser = parse_duration, num_args = 0..=1, require_equals = true,
          default_missing_value = "1h", value_name = "DURATION")]
    pub wait: Option<Duration>,
}

/// How long to wait for a slow change.
#[derive(Args, Clone, Debug)]
pub struct WaitArgs {
    /// Wait until the change is done, at most this long; 0s = do not wait
    #[arg(long, value_parser = parse_duration, default_value = "5m", value_name = "DURATION")]
    pub wait: Duration,
}

/// See [`CtlSubcommand::Range`].
#[derive(Subcommand, Clone, Debug)]
pub enum RangeCommand {
    /// List the ranges in key order, with their bounds, leaders and replicas
    List,
    /// Show the Raft state of each replica of a range
    Show {
        /// Id of the range, as `range list` shows it
        id: u64,
    },
    /// Compare the replicas of a range, or of all ranges, and replace those that differ or have a damaged file. Reads and writes go on.
    /// Exits with 6 if it has found such a replica, and with 1 if it could not compare all
    Check {
        /// Id of the range, as `range list` shows it [default: all ranges]
        id: Option<u64>,
        /// Take the replica on this store for right, and overwrite those that differ from it, even a majority. That can't be undone
        #[arg(long, value_name = "STORE", requires = "id")]
        trust: Option<String>,
    },
    /// Cut a range in two; reads and writes go on
    Split(SplitArgs),
    /// Join a range with its right neighbour, which must lie on the same stores
    Merge {
        /// The range on the left, which keeps its id
        id: u64,
    },
    /// Move a range's replica from one store to another
    Move {
        /// Id of the range, as `range list` shows it
        id: u64,
        /// Name or number of the store that has the replica
        from: String,
        /// Name or number of the store that gets it
        to: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Make another store the leader of a range
    TransferLeader {
        /// Id of the range, as `range list` shows it
        id: u64,
        /// Name or number of the new leader
        store: String,
    },
}

/// See [`CtlSubcommand::Placement`].
#[derive(Subcommand, Clone, Debug)]
pub enum PlacementCommand {
    /// List, add and remove the group's members
    #[command(subcommand)]
    Members(MembersCommand),
}

/// See [`PlacementCommand::Members`].
#[derive(Subcommand, Clone, Debug)]
pub enum MembersCommand {
    /// List the members and their progress
    List,
    /// Add a store to the group. It votes as soon as it has caught up
    Add {
        /// Name or number of the store
        store: String,
        /// Add the store as a learner: it gets the log, but has no vote
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove a store from the group. A leader hands over first
    Remove {
        /// Name or number of the store
        store: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// See [`CtlSubcommand::Operators`].
#[derive(Subcommand, Clone, Debug)]
pub enum OperatorsCommand {
    /// List the operators that are running
    List,
    /// List the operators that have ended under the placement driver's current leader, the newest last
    History,
    /// Cancel a running operator
    Cancel {
        /// As listed by `operators list`
        id: u64,
    },
}

/// See [`CtlSubcommand::Jobs`].
#[derive(Subcommand, Clone, Debug)]
pub enum JobsCommand {
    /// List the jobs that have not ended, with their progress and errors. This is the default
    List,
    /// Cancel a job, and delete the unfinished index, table or backup that it was creating
    Cancel {
        /// As listed by `jobs list`
        id: String,
    },
}

/// Where to cut.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("at").required(true))]
pub struct SplitArgs {
    /// The range [default: the one that holds the key]
    pub id: Option<u64>,
    /// Cut before this Redis key, inside its slot
    #[arg(long, group = "at")]
    pub key: Option<String>,
    /// Database of --key or --slot; with --slot 0, the cut is before the database [default: 0]
    #[arg(long)]
    pub db: Option<u8>,
    /// Cut before this Redis Cluster slot, 0 to 16383
    #[arg(long, group = "at")]
    pub slot: Option<u16>,
    /// Cut before this key of the keyspace, in hex as `range list --json` prints it
    #[arg(long, group = "at", value_name = "HEX")]
    pub raw_key: Option<String>,
}

/// See [`CtlSubcommand::Config`].
#[derive(Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// List all settings with their values and meanings
    List,
    /// Print the value of one setting
    Get {
        /// As listed by `config list`
        name: String,
    },
    /// Change a setting. It takes effect at once, on every store
    Set {
        /// As listed by `config list`
        name: String,
        /// The new value, with its unit if it has one: 30s, 64MiB
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
}

/// See [`CtlSubcommand::Upgrade`].
#[derive(Subcommand, Clone, Debug)]
pub enum UpgradeCommand {
    /// Show which nodes are old or down, and which features wait for the finalization
    Status,
    /// Switch the new release's formats and features on. No node can be rolled back afterwards. Refused while a node is old or down
    Finalize {
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// See [`CtlSubcommand::Database`].
#[derive(Subcommand, Clone, Debug)]
pub enum DatabaseCommand {
    /// List Redis's databases and users and DynamoDB's tables, with their sizes, their settings and the load of the last minute
    List,
    /// Change settings of a Redis database. They take effect together, on every store
    Set {
        /// Number or name of the database
        database: String,
        /// Any of maxmemory=20gb, policy=allkeys-lru and name=cache. The value `default` removes a setting
        #[arg(required = true, value_name = "SETTING=VALUE", value_parser = parse_setting)]
        settings: Vec<(String, String)>,
    },
}

/// See [`CtlSubcommand::User`].
#[derive(Subcommand, Clone, Debug)]
pub enum UserCommand {
    /// Set what a user may do in a second on each node. Beyond that, its connections are slowed. `database list` shows the limits
    Set {
        /// Name of the user, as in ACL SETUSER
        user: String,
        /// Any of requests=1000 and bytes=10mb, which counts commands and replies together. 0 removes a limit
        #[arg(required = true, value_name = "LIMIT=VALUE", value_parser = parse_setting)]
        settings: Vec<(String, String)>,
    },
}

fn parse_setting(typed: &str) -> Result<(String, String), &'static str> {
    let (name, value) = typed.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

/// Prints a store's identity. Without an address it is a health check, which also fails if the node reaches no other store.
#[derive(Args, Debug)]
pub struct ProbeArgs {
    /// gRPC address of the store [default: the node of this container or of the systemd unit, else
    /// 127.0.0.1:50051].
    #[arg(value_name = "HOST:PORT")]
    pub address: Option<String>,

    /// Give up after this long.
    #[arg(long, value_parser = parse_duration, default_value = "5s")]
    pub timeout: Duration,

    /// Credentials of the caller.
    #[command(flatten)]
    pub login: LoginArgs,

    /// Print JSON instead of text.
    #[arg(long)]
    pub json: bool,
}

impl CtlSubcommand {
    /// What to ask the cluster.
    pub fn command(self) -> Result<CtlCommand, UsageError> {
        Ok(match self {
            Self::Status => CtlCommand::Status,
            Self::Store(command) => command.command(),
            Self::Key(command) => command.command(),
            Self::Range(command) => command.command()?,
            Self::Placement(PlacementCommand::Members(command)) => command.command(),
            Self::Config(command) => command.command(),
            Self::Database(DatabaseCommand::List) => CtlCommand::DatabaseList,
            Self::Database(DatabaseCommand::Set { database, settings }) => {
                CtlCommand::DatabaseSet { database, settings }
            }
            Self::User(UserCommand::Set { user, settings }) => {
                CtlCommand::UserSet { user, settings }
            }
            Self::Operators(OperatorsCommand::List) => CtlCommand::OperatorList,
            Self::Operators(OperatorsCommand::History) => CtlCommand::OperatorHistory,
            Self::Operators(OperatorsCommand::Cancel { id }) => CtlCommand::OperatorCancel { id },
            Self::Jobs { command } => match command {
                None | Some(JobsCommand::List) => CtlCommand::JobList,
                Some(JobsCommand::Cancel { id }) => CtlCommand::JobCancel { job: id },
            },
            Self::Upgrade(UpgradeCommand::Status) => CtlCommand::UpgradeStatus,
            Self::Upgrade(UpgradeCommand::Finalize { .. }) => CtlCommand::UpgradeFinalize,
            Self::ResetDefaultUser => CtlCommand::UserResetDefault,
            Self::Promote { .. } => CtlCommand::Promote,
            Self::HotKeys { largest, .. } => CtlCommand::HotKeys { largest },
            Self::Clients => CtlCommand::Clients,
            Self::History => CtlCommand::HealthHistory,
            Self::Timeline => CtlCommand::Timeline,
            // It begins with this.
            Self::Report { .. } => CtlCommand::Overview,
            Self::Schedulers => CtlCommand::SchedulerList,
            Self::Why { range } => CtlCommand::RangeWhy { range },
            Self::Recover(_) => {
                let why = "recover works on data directories, not on a cluster";
                return Err(UsageError(why.into()));
            }
        })
    }

    /// How long to wait for what was ordered; `None` = it is done when it is answered.
    pub fn wait(&self) -> Option<Duration> {
        match self {
            Self::Store(StoreCommand::Drain(drain)) => {
                (!drain.undo).then(|| drain.wait.unwrap_or_default())
            }
            Self::Range(RangeCommand::Check { .. }) => Some(Duration::MAX),
            Self::Promote { wait } | Self::HotKeys { wait, .. } => Some(*wait),
            Self::Store(
                StoreCommand::CanStop { wait, .. } | StoreCommand::Replace { wait, .. },
            ) => Some(wait.unwrap_or_default()),
            Self::Range(RangeCommand::Move { wait, .. })
            | Self::Upgrade(UpgradeCommand::Finalize { wait })
            | Self::Placement(PlacementCommand::Members(
                MembersCommand::Add { wait, .. } | MembersCommand::Remove { wait, .. },
            )) => Some(wait.wait),
            _ => None,
        }
    }
}

impl StoreCommand {
    fn command(self) -> CtlCommand {
        match self {
            Self::List => CtlCommand::StoreList,
            Self::Show { store } => CtlCommand::StoreShow { store },
            Self::Drain(DrainArgs { store, undo, .. }) => CtlCommand::StoreDrain { store, undo },
            Self::Replace { old, new, .. } => CtlCommand::StoreReplace {
                store: old,
                successor: new,
            },
            Self::CanStop { store, dry_run, .. } if dry_run => CtlCommand::StoreCheckStop { store },
            Self::CanStop { store, .. } => CtlCommand::StoreCanStop { store },
            Self::Remove { store, force } => CtlCommand::StoreRemove { store, force },
        }
    }
}

impl RangeCommand {
    fn command(self) -> Result<CtlCommand, UsageError> {
        Ok(match self {
            Self::List => CtlCommand::RangeList,
            Self::Show { id } => CtlCommand::RangeShow { range: id },
            Self::Split(split) => CtlCommand::RangeSplit {
                range: split.id,
                key: split.raw_key()?,
            },
            Self::Check { id, trust } => CtlCommand::RangeCheck {
                range: id,
                id: rand::random_range(1..1 << 53),
                trust,
                again: false,
            },
            Self::Merge { id } => CtlCommand::RangeMerge { range: id },
            Self::Move { id, from, to, .. } => CtlCommand::RangeMove {
                range: id,
                from,
                to,
            },
            Self::TransferLeader { id, store } => {
                CtlCommand::RangeTransferLeader { range: id, store }
            }
        })
    }
}

impl MembersCommand {
    fn command(self) -> CtlCommand {
        match self {
            Self::List => CtlCommand::RangeShow {
                range: PLACEMENT_RANGE.0,
            },
            Self::Add { store, learner, .. } => CtlCommand::PlacementAdd { store, learner },
            Self::Remove { store, .. } => CtlCommand::PlacementRemove { store },
        }
    }
}

impl ConfigCommand {
    fn command(self) -> CtlCommand {
        match self {
            Self::List => CtlCommand::ConfigList,
            Self::Get { name } => CtlCommand::ConfigGet { name },
            Self::Set { name, value } => CtlCommand::ConfigSet { name, value },
        }
    }
}

impl SplitArgs {
    fn raw_key(&self) -> Result<String, UsageError> {
        if self.db.is_some() && self.raw_key.is_some() {
            return Err(UsageError(
                "--db has a meaning with --key or --slot only".into(),
            ));
        }
        let number = self.db.unwrap_or(0);
        let db = Database::new(number);
        if let Some(key) = &self.key {
            return Ok(hex(&keys::record_key(db, key.as_bytes())));
        }
        if let Some(slot) = self.slot {
            if slot >= keys::SLOTS {
                let last = keys::SLOTS - 1;
                return Err(UsageError(format!("--slot {slot}: expected 0 to {last}")));
            }
            return Ok(match number {
                0 => hex(&keys::slot_start(slot)),
                _ => hex(&db.header(slot)),
            });
        }
        let raw_key = self.raw_key.as_deref().unwrap_or_default();
        match unhex(raw_key) {
            Some(key) if !key.is_empty() => Ok(raw_key.to_ascii_lowercase()),
            _ => Err(UsageError(format!(
                "--raw-key '{raw_key}': expected hex digits, two per byte"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, CliCommand};
    use clap::Parser;

    fn parse(line: &str) -> Result<CtlCommand, String> {
        let words = ["rangekv", "ctl"]
            .into_iter()
            .chain(line.split_whitespace());
        let cli = Cli::try_parse_from(words).map_err(|error| error.to_string())?;
        match cli.command {
            CliCommand::Ctl(args) => args.command.command().map_err(|error| error.to_string()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn command_lines() {
        let split = |range, key: &str| CtlCommand::RangeSplit {
            range,
            key: key.into(),
        };
        for (line, expected) in [
            ("status", CtlCommand::Status),
            ("--json status --endpoints a:1,b:2", CtlCommand::Status),
            ("store list", CtlCommand::StoreList),
            (
                "store remove n5",
                CtlCommand::StoreRemove {
                    store: "n5".into(),
                    force: false,
                },
            ),
            ("range list", CtlCommand::RangeList),
            ("range show 7", CtlCommand::RangeShow { range: 7 }),
            ("range split 7 --slot 8192", split(Some(7), "202000")),
            // Slot of "foo" is 12182 = 0x2f96.
            ("range split --key foo", split(None, "202f9600666f6f0001")),
            (
                "range split --key foo --db 3",
                split(None, "2040ef96666f6f0001"),
            ),
            ("range split --db 3 --slot 1", split(None, "2040c001")),
            ("range split --db 16 --slot 0", split(None, "20440000")),
            ("range split --raw-key 20FF", split(None, "20ff")),
            (
                "range transfer-leader 7 n2",
                CtlCommand::RangeTransferLeader {
                    range: 7,
                    store: "n2".into(),
                },
            ),
            ("range merge 7", CtlCommand::RangeMerge { range: 7 }),
            (
                "range move 7 n1 4 --wait 0s",
                CtlCommand::RangeMove {
                    range: 7,
                    from: "n1".into(),
                    to: "4".into(),
                },
            ),
            (
                "store drain n3 --wait",
                CtlCommand::StoreDrain {
                    store: "n3".into(),
                    undo: false,
                },
            ),
            (
                "store drain n3 --undo",
                CtlCommand::StoreDrain {
                    store: "n3".into(),
                    undo: true,
                },
            ),
            ("placement members list", CtlCommand::RangeShow { range: 1 }),
            (
                "placement members add n4 --learner",
                CtlCommand::PlacementAdd {
                    store: "n4".into(),
                    learner: true,
                },
            ),
            ("operators cancel 9", CtlCommand::OperatorCancel { id: 9 }),
            ("why 7", CtlCommand::RangeWhy { range: 7 }),
            ("config list", CtlCommand::ConfigList),
            (
                "config set replication-factor 3",
                CtlCommand::ConfigSet {
                    name: "replication-factor".into(),
                    value: "3".into(),
                },
            ),
        ] {
            assert_eq!(parse(line), Ok(expected), "{line}");
        }
    }

    #[test]
    fn waits() {
        for (line, seconds) in [
            ("status", None),
            ("store drain n3", Some(0)),
            ("store drain n3 --wait", Some(3_600)),
            ("store drain n3 --wait=90s", Some(90)),
            ("store drain n3 --undo", None),
            ("store replace n3 n6 --wait", Some(3_600)),
            ("range move 7 n1 n2", Some(300)),
            ("range move 7 n1 n2 --wait 0s", Some(0)),
            ("placement members remove n2", Some(300)),
        ] {
            let words = ["rangekv", "ctl"].into_iter().chain(line.split(' '));
            let CliCommand::Ctl(args) = Cli::try_parse_from(words).unwrap().command else {
                panic!("{line}");
            };
            let wait = args.command.wait().map(|wait| wait.as_secs());
            assert_eq!(wait, seconds, "{line}");
        }
    }

    #[test]
    fn refusals_name_the_flag() {
        for (line, named) in [
            ("range split 7", "--slot"),
            ("range split --key a --slot 1", "--slot"),
            ("range split --slot 16384", "--slot 16384"),
            ("range split --db 3 --raw-key 20", "--key"),
            ("range split --key a --db 256", "--db"),
            ("range split --raw-key 2", "--raw-key '2'"),
            ("range split --raw-key xy", "--raw-key 'xy'"),
            ("range show", "<ID>"),
            ("store drain n3 --undo --wait", "--wait"),
            ("store drain n3 --wait=soon", "soon"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(named), "{line}: {error}");
        }
    }
}
