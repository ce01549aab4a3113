//! The command lines of `rangekv backup` and `rangekv restore`, and a node's flags for backups.

use crate::ctl::args::ConnectionArgs;
use crate::terminal::UsageError;
use clap::{Args, Subcommand};
use rangekv_bench::args::parse_duration;
use rangekv_runtime::backup_io::target::ArchiveLocation;
use rangekv_runtime::options::BackupOptions;
use std::path::PathBuf;
use std::time::Duration;

const AFTER_HELP: &str = "\
A target is a directory, or s3://BUCKET/PREFIX. S3 takes its credentials from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or
from the machine's role, and its region from AWS_REGION. For another server than Amazon's, set AWS_ENDPOINT_URL_S3, or append
?endpoint=URL to the target.

Exit status: 0 done; 1 refused, or the archive is damaged; 2 wrong command line; 3 the cluster or the target did not answer.";

/// Makes, lists and checks backups.
///
/// For a continuous backup, start the nodes with --backup-to. `rangekv restore` brings a backup back.
#[derive(Args, Debug)]
#[command(after_long_help = AFTER_HELP)]
pub struct BackupArgs {
    #[command(flatten)]
    pub common: BackupCommonArgs,

    #[command(subcommand)]
    pub command: BackupCommand,
}

// This is no doc comment: clap would show it as the help of each command that has these flags.
#[derive(Args, Debug)]
pub struct BackupCommonArgs {
    /// File with the archive's key, as from `openssl rand -hex 32`. The first line encrypts. Further lines are older keys
    #[arg(
        long,
        value_name = "FILE",
        env = "RANGEKV_BACKUP_KEY",
        hide_env_values = true,
        global = true
    )]
    pub backup_key: Option<PathBuf>,

    /// Print the result as JSON, and the progress as JSON lines on standard error
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Back up the whole running cluster, as it is at one moment at the end of the backup
    #[command(after_long_help = AFTER_HELP)]
    Create {
        /// A directory, or s3://BUCKET/PREFIX. It may hold earlier backups of this cluster. Without it, or with the nodes' --backup-to,
        /// the continuous backup makes a new full backup
        #[arg(long, value_name = "TARGET")]
        to: Option<ArchiveLocation>,

        /// Allow a backup without --backup-key under --secure. It holds the secrets of access keys
        #[arg(long, conflicts_with = "backup_key")]
        backup_unencrypted: bool,

        #[command(flatten)]
        cluster: ConnectionArgs,
    },
    /// Show which times can be restored. Needs no cluster
    List {
        /// A directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "TARGET")]
        from: ArchiveLocation,
    },
    /// Read all objects, and check their checksums and their order. Needs no cluster
    Verify {
        /// A directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "TARGET")]
        from: ArchiveLocation,

        /// Also restore the newest point on this machine, and check its keys, items, indexes and the cluster's checksums
        #[arg(long)]
        deep: bool,

        /// Where --deep keeps that copy meanwhile [default: the directory for temporary files]
        #[arg(long, value_name = "DIR", requires = "deep")]
        scratch: Option<PathBuf>,
    },
    /// Remove old objects, also from a target that is full. The newest sound full backup always stays. Needs no cluster
    Prune {
        /// A directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "TARGET")]
        from: ArchiveLocation,

        /// How far back restores must still reach, such as 36h or 7d
        #[arg(long, value_name = "DURATION", value_parser = keep)]
        keep: Duration,
    },
    /// Have the cluster forget its continuous backup, after the archive is lost or --backup-to is taken away. Removes no object
    ///
    /// Nodes with --backup-to go on with the archive that they find, or begin a new one.
    Reset {
        #[command(flatten)]
        cluster: ConnectionArgs,
    },
}

/// Restores a whole cluster, one Redis database, some keys, or one table.
///
/// Except with --keys, the destination must be empty. It is closed to clients while it is loaded, and opens by itself. Other databases and tables
/// serve meanwhile. If the command is interrupted, run it again without --at: it goes on where it was.
#[derive(Args, Debug)]
#[command(after_long_help = AFTER_HELP)]
#[command(group(clap::ArgGroup::new("renamable").args(["database", "table", "keys"]).multiple(true)))]
pub struct RestoreArgs {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET", required_unless_present = "abort")]
    pub from: Option<ArchiveLocation>,

    /// Take the last restore point that is not after this time: 2026-03-01T14:02:59Z, '2026-03-01 14:02:59' or 14:02:59 in
    /// this machine's time zone, '10m ago', or @SECONDS since 1970 [default: the newest point]
    #[arg(long, value_name = "TIME", value_parser = |typed: &str| super::times::parse(typed, &chrono::Local::now()))]
    pub at: Option<u64>,

    /// Take the last restore point before a flush, a dropped table or a burst of deletions. `rangekv backup list` shows these events
    #[arg(long, value_name = "EVENT", value_parser = super::events::id, conflicts_with_all = ["at", "follow", "abort"])]
    pub before: Option<u32>,

    /// Restore only this Redis database
    #[arg(long, value_name = "N", group = "part", value_parser = database)]
    pub database: Option<u8>,

    /// Restore only this DynamoDB table. The new table has no time to live, stream or tags
    #[arg(long, value_name = "NAME", group = "part")]
    pub table: Option<String>,

    /// Restore only the keys that match this pattern, as in KEYS, while their database serves. That is database 0, or --database.
    /// Asks before it overwrites a key. May be repeated
    #[arg(long, value_name = "PATTERN", conflicts_with_all = ["table", "users", "follow", "abort"])]
    pub keys: Vec<String>,

    /// Don't ask: overwrite the keys that have another value now
    #[arg(long, requires = "keys")]
    pub overwrite: bool,

    /// Don't ask: restore only the keys that are missing
    #[arg(long, requires = "keys", conflicts_with = "overwrite")]
    pub only_missing: bool,

    /// Where --keys keeps the matching keys meanwhile [default: the directory for temporary files]
    #[arg(long, value_name = "DIR", requires = "keys")]
    pub scratch: Option<PathBuf>,

    /// The number of the database, or the name of the table, in the destination [default: the same]
    #[arg(long = "as", value_name = "N|NAME", requires = "renamable")]
    pub renamed: Option<String>,

    /// Also restore Redis's users and DynamoDB's access keys. They replace those of the same names
    #[arg(long, conflicts_with = "part")]
    pub users: bool,

    /// Make the cluster a standby: its nodes load each new restore point, until `rangekv ctl promote` opens it. They read --from and
    /// --backup-key themselves, with their own credentials. The command ends when the first point is loaded
    #[arg(long, conflicts_with_all = ["part", "at"])]
    pub follow: bool,

    /// Restore a point that is in doubt, and don't compare the backup with the cluster's checksums first
    #[arg(long)]
    pub force: bool,

    /// Give up an interrupted restore of the cluster or of --database: remove what it has loaded, and open the destination.
    /// To give up that of a table, delete the table
    #[arg(long, conflicts_with_all = ["table", "at", "users", "follow"])]
    pub abort: bool,

    #[command(flatten)]
    pub common: BackupCommonArgs,

    #[command(flatten)]
    pub cluster: ConnectionArgs,
}

/// Accepts the number of a Redis database.
pub fn database(typed: &str) -> Result<u8, String> {
    let number = typed.parse().ok();
    number.ok_or_else(|| "expected a database from 0 to 255".into())
}

/// Refuses a backup of a secured cluster that anybody could read, unless that is `allowed`.
pub fn check_encrypted(is_secure: bool, has_key: bool, allowed: bool) -> Result<(), UsageError> {
    if is_secure && !has_key && !allowed {
        return Err(UsageError(
            "a backup holds all data and the secrets of access keys: under --secure, give --backup-key FILE, or else \
             --backup-unencrypted"
                .into(),
        ));
    }
    Ok(())
}

const HEADING: &str = "Backup";

// A node's flags. This is no doc comment, as above.
#[derive(Args, Debug, Clone, Default)]
pub struct ContinuousBackupArgs {
    /// Back the cluster up continuously, with a restore point each second, to a directory or s3://BUCKET/PREFIX. One of the nodes
    /// with this flag does the work. Give a directory that is not shared to one node only.
    #[arg(long, value_name = "TARGET", env = "RANGEKV_BACKUP_TO", help_heading = HEADING)]
    backup_to: Option<String>,

    /// How far back restores must reach, such as 36h or 30d. Older objects are removed [default: 7d].
    #[arg(long, value_name = "DURATION", env = "RANGEKV_BACKUP_KEEP", value_parser = keep, requires = "backup_to", help_heading = HEADING)]
    backup_keep: Option<Duration>,

    /// Encrypt the backup with the key in this file, as from `openssl rand -hex 32`. Further lines are older keys.
    #[arg(long, value_name = "FILE", env = "RANGEKV_BACKUP_KEY", help_heading = HEADING)]
    backup_key: Option<PathBuf>,

    /// Allow a backup without --backup-key under --secure.
    #[arg(long, requires = "backup_to", conflicts_with = "backup_key", help_heading = HEADING)]
    backup_unencrypted: bool,

    /// Let DynamoDB's ImportTable and ExportTableToPointInTime use this S3 bucket, with the node's credentials. NAME=TARGET lets the
    /// name stand for a directory, or for s3://BUCKET/PREFIX. May be repeated; give all nodes the same ones.
    #[arg(long, value_name = "NAME[=TARGET]", env = "RANGEKV_DYNAMO_BUCKET", value_delimiter = ',', value_parser = bucket, help_heading = HEADING)]
    pub dynamo_bucket: Vec<(String, String)>,
}

/// Accepts the name of a bucket, with the target that it stands for.
pub fn bucket(typed: &str) -> Result<(String, String), String> {
    let (name, target) = match typed.split_once('=') {
        Some((name, target)) => (name, target.to_owned()),
        None => (typed, format!("s3://{typed}")),
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if name.is_empty() || !name.chars().all(is_allowed) {
        return Err("expected the name of a bucket, or NAME=TARGET".into());
    }
    target.parse::<ArchiveLocation>()?;
    Ok((name.to_owned(), target))
}

/// Accepts a time with its unit. A bare 7 is not meant as seconds.
fn keep(typed: &str) -> Result<Duration, String> {
    let has_unit = typed.ends_with(char::is_alphabetic);
    let keep = parse_duration(typed).ok();
    let keep = keep.filter(|keep| has_unit && keep.as_secs() >= 1);
    keep.ok_or_else(|| "expected a time of 1s or more with its unit, such as 36h or 7d".into())
}

impl ContinuousBackupArgs {
    /// `None` = the node makes no backups.
    pub fn plan(&self, is_secure: bool) -> Result<Option<BackupOptions>, UsageError> {
        let Some(target) = self.backup_to.clone().filter(|typed| !typed.is_empty()) else {
            return Ok(None);
        };
        let invalid = |why| UsageError(format!("--backup-to '{target}': {why}"));
        target.parse::<ArchiveLocation>().map_err(invalid)?;
        let has_key = self.backup_key.is_some();
        check_encrypted(is_secure, has_key, self.backup_unencrypted)?;
        Ok(Some(BackupOptions {
            target,
            keep: self.backup_keep.unwrap_or(Duration::from_secs(7 * 86_400)),
            key_file: self.backup_key.clone(),
        }))
    }
}
