//! The command line: definitions ([`start`] for the longest of them) and the checks that clap
//! can't make. [`config`] adds flags from a file.
//!
//! The commands that run no node are here, too: [`ctl`], [`backup_restore`], [`import_export`], [`cert`] and [`demo`].

// These macros panic at a closed pipe or a full disk.
#![warn(clippy::print_stdout, clippy::print_stderr)]
#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns sockets, disks, threads and clocks, see clippy.toml"
)]
#![allow(
    missing_docs,
    reason = "fields whose names say everything have no comment"
)]

pub mod cert;
pub mod config;
pub mod demo;
pub mod pd;
mod redis_flags;
pub mod redis_server;
pub mod secure;
pub mod start;
pub mod trace;

pub mod backup_restore;
pub mod ctl;
pub mod import_export;

mod container;
pub mod terminal;

use crate::backup_restore::args::{BackupArgs, RestoreArgs};
use crate::ctl::args::{CtlArgs, ProbeArgs};
use crate::import_export::args::{ExportArgs, ImportArgs};
use crate::terminal::UsageError;
use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use config::ConfigFile;
use rangekv_bench::BenchArgs;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The version and its commit. `./x` names the commit only for builds of the profile `release`. A build script that asked git
/// would make each commit compile the tests' binary again.
pub static VERSION: LazyLock<String> = LazyLock::new(|| {
    let commit = option_env!("RANGEKV_COMMIT").unwrap_or("unknown");
    format!("{} (commit {commit})", env!("CARGO_PKG_VERSION"))
});

/// A distributed key-value store that speaks Redis and DynamoDB.
#[derive(Parser, Debug)]
#[command(name = "rangekv", version = VERSION.as_str(), propagate_version = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: CliCommand,
}

/// What to do.
#[derive(Subcommand, Debug)]
pub enum CliCommand {
    /// Run a store; without flags, a cluster of one in ./rangekv-data
    Start(Box<start::StartArgs>),
    /// Run a placement node, which holds no data. Stores join it with --join
    Pd(Box<pd::PdArgs>),
    /// Run a whole cluster on this machine, and print commands to try
    Demo(DemoArgs),
    /// Run a throwaway node for tests, which keeps nothing. It takes the arguments of redis-server
    ///
    /// The program is this command if it is started under the name redis-server, such as through a symbolic link.
    RedisServer(redis_server::RedisServerArgs),
    /// Make certificates and tokens for --secure
    Cert(cert::CertArgs),
    /// Look at a running cluster and change it
    Ctl(CtlArgs),
    /// Back up a running cluster; list and check backups
    Backup(BackupArgs),
    /// Restore a cluster, a database or a table to a point in time, or keep a standby
    Restore(RestoreArgs),
    /// Move in from an RDB file, a live Redis or a live DynamoDB table
    Import(Box<ImportArgs>),
    /// Write an RDB file, or a table in DynamoDB's export format, from a cluster or from a backup
    Export(Box<ExportArgs>),
    /// Print a store's identity
    Probe(ProbeArgs),
    /// Measure a running cluster, or another server that speaks RESP, DynamoDB or etcd's gRPC
    Bench(Box<BenchArgs>),
    /// Print a shell completion script
    ///
    /// bash:  source <(rangekv completions bash)
    /// zsh:   source <(rangekv completions zsh)
    /// fish:  rangekv completions fish > ~/.config/fish/completions/rangekv.fish
    #[command(verbatim_doc_comment)]
    Completions {
        /// For which shell
        shell: Shell,
    },
    /// Write the manual pages, one for each command
    Man {
        /// The directory for the pages; it is created if it is missing
        directory: PathBuf,
    },
    /// Print the version and its commit
    Version,
}

/// What [`CliCommand::Completions`] asks for.
pub fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "rangekv", &mut script);
    String::from_utf8(script).expect("made of our own names and texts")
}

/// Writes `rangekv.1`, `rangekv-ctl-status.1` and so on. The error names the directory.
pub fn write_manual(directory: &Path) -> Result<(), String> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory))
        .map_err(|error| format!("{}: {error}", directory.display()))
}

/// Runs a whole cluster on this machine.
#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Stores to run.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: u16,

    /// Where the stores keep their data, one directory each; a later demo goes on with it
    /// [default: a temporary directory, removed at the end].
    #[arg(long)]
    pub data_dir: Option<PathBuf>,

    /// Use TLS and ask for credentials on every port. The demo makes all certificates and secrets.
    #[arg(long)]
    pub secure: bool,

    /// Redis port of the first store; the others follow. 0: the system chooses them all.
    #[arg(long, default_value_t = 6379)]
    pub redis_port: u16,

    /// gRPC port of the first store; the others follow. 0: the system chooses them all.
    #[arg(long, default_value_t = 50051)]
    pub grpc_port: u16,

    /// HTTP port (status page) of the first store; the others follow. 0: the system chooses
    /// them all.
    #[arg(long, default_value_t = 8080)]
    pub http_port: u16,

    /// DynamoDB port of the first store; the others follow. 0: the system chooses them all.
    #[arg(long, default_value_t = 8000)]
    pub dynamo_port: u16,

    /// Port for keys and values over HTTP of the first store; the others follow. 0: the system
    /// chooses them all.
    #[arg(long, default_value_t = 9080)]
    pub kv_http_port: u16,

    /// Data ranges to begin with [default: 1].
    #[arg(long, value_parser = start::ranges_parser())]
    pub initial_ranges: Option<u64>,

    /// Back the cluster up continuously to this directory, or to s3://BUCKET/PREFIX. Each demo with a new --data-dir needs a
    /// place of its own.
    #[arg(long, value_name = "TARGET")]
    pub backup_to: Option<String>,

    /// Let DynamoDB's ImportTable and ExportTableToPointInTime use this S3 bucket. NAME=TARGET lets the name stand for a directory.
    #[arg(long, value_name = "NAME[=TARGET]", value_parser = crate::backup_restore::args::bucket)]
    pub dynamo_bucket: Vec<(String, String)>,

    /// For applications that expect a single Redis.
    #[command(flatten)]
    pub single: redis_flags::RedisModeArgs,
}

impl Cli {
    /// Parses a process's arguments and its `--config` file. clap ends the process for `--help`, and for an error if there is no file.
    pub fn from_arguments(
        arguments: impl Iterator<Item = OsString>,
    ) -> Result<(CliCommand, Option<ConfigFile>), UsageError> {
        let mut arguments = with_command(arguments);
        let file = ConfigFile::apply(&mut arguments)?;
        match (Self::try_parse_from(arguments), file) {
            (Ok(cli), file) => Ok((cli.command, file)),
            (Err(error), Some(file)) if error.use_stderr() => {
                // The usage that follows the first paragraph names unrelated flags.
                let text = error.to_string();
                let first = text.split("\n\n").next().unwrap_or_default();
                Err(file.explain(first.trim_start_matches("error: ")))
            }
            (Err(error), _) => error.exit(),
        }
    }
}

/// `/app --address …` means `/app start --address …`: containers are given flags alone. `redis-server` means
/// `rangekv redis-server`.
fn with_command(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.collect();
    let program = arguments
        .first()
        .and_then(|it| Path::new(it).file_name()?.to_str());
    if program.is_some_and(|name| redis_server::PROGRAM_NAMES.contains(&name)) {
        arguments.splice(..1, ["rangekv".into(), "redis-server".into()]);
    }
    let first = arguments.get(1).and_then(|argument| argument.to_str());
    let about_itself = ["--help", "-h", "--version", "-V"];
    if first.is_some_and(|first| first.starts_with('-') && !about_itself.contains(&first)) {
        arguments.insert(1, "start".into());
    }
    arguments
}

#[cfg(test)]
mod tests {
    mod reference;

    use super::*;

    #[test]
    fn definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_shell_learns_every_command() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = completions(shell);
            for word in ["transfer-leader", "--endpoints", "placement", "drain"] {
                assert!(
                    script.contains(word.trim_start_matches('-')),
                    "{shell}: {word}"
                );
            }
        }
    }

    #[test]
    fn flags_alone_mean_start() {
        for (line, expected) in [
            ("/app --address a:1", "/app start --address a:1"),
            ("/app start --address a:1", "/app start --address a:1"),
            ("/app --help", "/app --help"),
            ("/app -V", "/app -V"),
            ("/app demo --nodes 3", "/app demo --nodes 3"),
            ("/app", "/app"),
            ("bin/redis-server --port 1", "rangekv redis-server --port 1"),
        ] {
            let arguments = with_command(line.split(' ').map(OsString::from));
            let words: Vec<_> = arguments
                .iter()
                .map(|word| word.to_str().unwrap())
                .collect();
            assert_eq!(words.join(" "), expected);
        }
    }
}
