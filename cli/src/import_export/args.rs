//! The command lines of `rangekv import` and `rangekv export`.

use crate::backup_restore::args::{BackupCommonArgs, database};
use crate::ctl::args::ConnectionArgs;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use rangekv_bench::args::parse_duration;
use rangekv_model_redis::rdb::RdbDialect;
use rangekv_runtime::backup_io::target::ArchiveLocation;
use std::path::PathBuf;
use std::time::Duration;

const IMPORT_HELP: &str = "\
Examples:
  rangekv import dump.rdb
  rangekv import redis://old:6379 --check       # what would stop it; changes nothing
  rangekv import redis://old:6379 --follow      # copy, compare, follow; then, in another terminal:
  rangekv import cutover
  rangekv import dynamodb://orders --follow

A Redis's password goes into RANGEKV_SOURCE_PASSWORD, and that of its sentinels into RANGEKV_SENTINEL_PASSWORD if it is another one.
DynamoDB takes its credentials from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from the machine's role.

Exit status: 0 done; 1 refused, or something differs or would stop the import; 2 wrong command line; 3 the source or the cluster did not
answer.";

const EXPORT_HELP: &str = "\
Examples:
  rangekv export --rdb out.rdb
  rangekv export --rdb out.rdb --from s3://backups/kv --at '1h ago'
  rangekv export --table orders --to s3://exports/orders

Exit status: 0 done; 1 refused; 2 wrong command line; 3 the cluster or the target did not answer.";

const REDIS: &str = "From Redis";
const DYNAMO: &str = "From DynamoDB";

/// Moves in from an RDB file, a live Redis or a live DynamoDB table.
///
/// The destination must be empty. It is closed to clients until the import is complete. The source is never changed, except that
/// `rangekv import cutover` pauses the writes of a Redis.
#[derive(Args, Debug)]
#[command(after_long_help = IMPORT_HELP, subcommand_negates_reqs = true)]
pub struct ImportArgs {
    /// An RDB file, or - for standard input; redis://[USER@]HOST[:PORT], also for any node of a Redis Cluster; rediss://… with TLS;
    /// redis+sentinel://HOST[:PORT],…/NAME; or dynamodb://TABLE
    #[allow(rustdoc::broken_intra_doc_links, reason = "the text of --help")]
    #[arg(required = true)]
    pub source: Option<String>,

    /// After the copy, apply the source's changes until `rangekv import cutover`
    #[arg(long)]
    pub follow: bool,

    /// Only list all that would stop the import
    #[arg(long, conflicts_with_all = ["compare", "no_compare", "skip_unsupported"])]
    pub check: bool,

    /// Only list what differs between the source and RangeKV, by type, value and expiry time. Keys that are written meanwhile may differ
    #[arg(long, conflicts_with_all = ["follow", "no_compare", "skip_unsupported"])]
    pub compare: bool,

    /// Don't compare after the copy, or at the cut-over. With --follow, that spares the source a second snapshot or scan
    #[arg(long)]
    pub no_compare: bool,

    /// The number of --database, or the name of the table, in RangeKV [default: the same]
    #[arg(long = "as", value_name = "N|NAME")]
    pub renamed: Option<String>,

    #[command(flatten)]
    pub redis: RedisImportArgs,

    #[command(flatten)]
    pub dynamo: DynamoImportArgs,

    /// Where to keep temporary files. Following a Redis takes as much space as its data [default: the directory for temporary files]
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,

    /// Print the result as JSON, and the progress as JSON lines on standard error
    #[arg(long, global = true)]
    pub json: bool,

    #[command(flatten)]
    pub cluster: ConnectionArgs,

    #[command(subcommand)]
    pub command: Option<ImportCommand>,
}

// This is no doc comment: clap would show it as the command's help.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct RedisImportArgs {
    /// Import only this database, and no functions. The other databases of RangeKV serve meanwhile
    #[arg(long, value_name = "N", value_parser = database, help_heading = REDIS)]
    pub database: Option<u8>,

    /// Leave out values of modules other than JSON and suggestions, and databases and commands that the cluster does not have. They are listed and counted
    #[arg(long, help_heading = REDIS)]
    pub skip_unsupported: bool,

    /// Read by SCAN and DUMP, as from a server that refuses PSYNC. The cut-over then stops writes for a pass over all keys
    #[arg(long, help_heading = REDIS)]
    pub scan: bool,

    /// Trust the certificates in this file, whatever names the server's has [default: the system's authorities, and names must fit]
    #[arg(long, value_name = "FILE", help_heading = REDIS)]
    pub source_ca: Option<PathBuf>,

    /// Show this certificate to the source
    #[arg(long, value_name = "FILE", requires = "source_key", help_heading = REDIS)]
    pub source_cert: Option<PathBuf>,

    /// The key of --source-cert
    #[arg(long, value_name = "FILE", requires = "source_cert", help_heading = REDIS)]
    pub source_key: Option<PathBuf>,
}

// This is no doc comment, as above.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct DynamoImportArgs {
    /// The URL of another server than Amazon's
    #[arg(long, value_name = "URL", help_heading = DYNAMO)]
    pub source_endpoint: Option<String>,

    /// The table's region [default: AWS_REGION]
    #[arg(long, value_name = "REGION", help_heading = DYNAMO)]
    pub source_region: Option<String>,

    /// Parts of the table that are scanned at the same time [default: 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=32), help_heading = DYNAMO)]
    pub segments: Option<u32>,
}

#[derive(Subcommand, Debug)]
pub enum ImportCommand {
    /// End the imports that follow their sources: stop the source's writes, apply the last ones, and open RangeKV
    ///
    /// A Redis is paused for writes, and stays so: a write that it took afterwards would be missing in RangeKV. Point your
    /// applications to RangeKV meanwhile. DynamoDB can't be paused, so stop its writers first.
    Cutover {
        #[command(flatten)]
        which: ImportJobSelector,

        /// How long Redis stays paused when RangeKV is open. `CLIENT UNPAUSE` ends that
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "1h")]
        pause: Duration,

        /// Don't pause Redis: nobody writes to it any more
        #[arg(long, conflicts_with = "pause")]
        writes_stopped: bool,

        /// If an import is still copying or comparing, wait for it
        #[arg(long)]
        wait: bool,

        /// Cut over without comparing the changed keys, although keys differ, or although clients write after --writes-stopped
        #[arg(long)]
        force: bool,

        /// Redis is gone, and the importer has stopped: open its copy, which may lack the last writes
        #[arg(long, conflicts_with_all = ["pause", "writes_stopped", "wait", "force"])]
        source_lost: bool,
    },
    /// Give up imports: remove what they have loaded, and open their destinations
    Abort(ImportJobSelector),
}

// This is no doc comment, as above.
#[derive(Args, Debug)]
pub struct ImportJobSelector {
    /// Only the import into this Redis database [default: all imports]
    #[arg(long, value_name = "N", value_parser = database)]
    pub database: Option<u8>,

    /// Only the import into this table
    #[arg(long, value_name = "NAME", conflicts_with = "database")]
    pub table: Option<String>,
}

/// Writes an RDB file, or a table in the format of DynamoDB's exports.
///
/// The files have the data of one moment: at the end of reading a running cluster, or a restore point of a backup. Sorting it takes about
/// twice its size in --scratch.
#[derive(Args, Debug)]
#[command(after_long_help = EXPORT_HELP, group(ArgGroup::new("what").required(true).args(["rdb", "table"])))]
pub struct ExportArgs {
    /// Write Redis's keys and functions to this file. It gets the oldest version of the format that holds them
    #[arg(long, value_name = "FILE")]
    pub rdb: Option<PathBuf>,

    /// The server that is to load the file. Expiry times of fields need redis-7.4 or valkey-9, which don't read each other's. Servers before
    /// 7.2 lose some statistics of streams
    #[arg(
        long = "for",
        value_name = "SERVER",
        conflicts_with = "table",
        default_value = "redis-7.2",
        value_parser = dialect_parser()
    )]
    pub reader: RdbDialect,

    /// Write only this database
    #[arg(long, value_name = "N", value_parser = database, conflicts_with = "table")]
    pub database: Option<u8>,

    /// Write only the libraries of functions
    #[arg(long, conflicts_with_all = ["table", "database"])]
    pub only_functions: bool,

    /// Write this table, for DynamoDB's ImportTable
    #[arg(long, value_name = "NAME", requires = "to")]
    pub table: Option<String>,

    /// Where the table's files go: a directory, or s3://BUCKET/PREFIX. They lie in AWSDynamoDB/ID/ there
    #[arg(long, value_name = "TARGET", conflicts_with = "rdb")]
    pub to: Option<ArchiveLocation>,

    /// Read this backup, not the cluster: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET")]
    pub from: Option<ArchiveLocation>,

    /// Take the last restore point that is not after this time, as in `rangekv restore` [default: the newest point]
    #[arg(long, value_name = "TIME", requires = "from", value_parser = |typed: &str| crate::backup_restore::times::parse(typed, &chrono::Local::now()))]
    pub at: Option<u64>,

    /// Where to keep temporary files [default: the directory for temporary files]
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,

    /// The record of an ExportTableToPointInTime, in base 64. A node gives it to the process that it starts.
    #[arg(long, hide = true, requires = "table")]
    pub job: Option<String>,

    #[command(flatten)]
    pub common: BackupCommonArgs,

    #[command(flatten)]
    pub cluster: ConnectionArgs,
}

/// Accepts the values of `--for`.
fn dialect_parser() -> impl TypedValueParser<Value = RdbDialect> {
    let all = [
        ("redis-6.2", RdbDialect::Redis6_2),
        ("redis-7.0", RdbDialect::Redis7_0),
        ("redis-7.2", RdbDialect::Redis7_2),
        ("redis-7.4", RdbDialect::Redis7_4),
        ("redis-8.8", RdbDialect::Redis8_8),
        ("valkey-9", RdbDialect::Valkey9),
    ];
    let alias = |dialect| (dialect == RdbDialect::Redis7_2).then_some("valkey-8");
    let values = all.map(|(name, dialect)| PossibleValue::new(name).aliases(alias(dialect)));
    PossibleValuesParser::new(values).map(move |name| {
        let found = all.iter().find(|it| it.0 == name);
        found.map_or(RdbDialect::Redis7_2, |it| it.1)
    })
}
