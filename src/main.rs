//! The `rangekv` binary: reads the command line, and hands over to a command of [`rangekv_cli`] or starts a node.
//!
//! [`start`] gives a node's process a runtime, a log and signals. [`process`] runs the node from its start to its end: first its
//! [`ports`] are opened, last its [`frontends`] for clients, as many as the [`fd_budget`] allows. [`throwaway`] runs a node
//! without a directory instead.

// These macros panic at a closed pipe or a full disk.
#![warn(clippy::print_stdout, clippy::print_stderr)]
#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns sockets, disks, threads and clocks, see clippy.toml"
)]

mod check;
mod process;
mod start;
mod throwaway;

mod audit;
mod fd_budget;
mod frontends;
mod lone_founder;
mod password;
mod ports;
mod replacement;
mod security;

use rangekv_cli::config::ConfigFile;
use rangekv_cli::start::StartOptions;
use rangekv_cli::terminal::{UsageError, exit_code, output};
use rangekv_cli::{self as cli, Cli, CliCommand, backup_restore, ctl, import_export};
use std::process::ExitCode;

fn main() -> ExitCode {
    let (command, file) = match Cli::from_arguments(std::env::args_os()) {
        Ok(parsed) => parsed,
        Err(invalid) => return invalid.exit(),
    };
    match command {
        CliCommand::Start(args) => run(args.plan(args.is_member()), file),
        CliCommand::Pd(args) => run(args.plan(), file),
        CliCommand::Demo(args) => cli::demo::demo(&args),
        CliCommand::RedisServer(args) => match args.version() {
            Some(version) => exit_code(output::print(version)),
            None => args.plan().map_or_else(|it| it.exit(), throwaway::start),
        },
        CliCommand::Cert(args) => cli::cert::cert(args),
        CliCommand::Ctl(args) => ctl::ctl(&args),
        CliCommand::Backup(args) => backup_restore::backup(&args),
        CliCommand::Restore(args) => backup_restore::restore(&args),
        CliCommand::Import(args) => import_export::import(&args),
        CliCommand::Export(args) => import_export::export(&args),
        CliCommand::Probe(args) => ctl::probe(&args),
        CliCommand::Bench(args) => rangekv_bench::main(&args, |metrics| output::print(metrics)),
        CliCommand::Completions { shell } => exit_code(output::print(cli::completions(shell))),
        CliCommand::Man { directory } => exit_code(cli::write_manual(&directory)),
        CliCommand::Version => exit_code(output::print(format!("rangekv {}", *cli::VERSION))),
    }
}

/// Runs a node, if its command line makes sense.
fn run(plan: Result<StartOptions, UsageError>, file: Option<ConfigFile>) -> ExitCode {
    let start = match (plan, file) {
        (Ok(start), _) => start,
        (Err(invalid), Some(file)) => return file.explain(&invalid.0).exit(),
        (Err(invalid), None) => return invalid.exit(),
    };
    match start.settle() {
        Ok(()) if start.is_check => check::check(start),
        Ok(()) => start::start(&start.options, start.log_format, |stop| {
            process::run(start.options.clone(), stop)
        }),
        Err(why) => exit_code(Err(why)),
    }
}
