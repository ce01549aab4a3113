//! The `rangekv` binary: reads the command line, and hands over to a command of [`rangekv_cli`] or starts a node.
//!
//! [`entry`] gives a node's process a runtime, a log and signals. [`process`] runs the node from its start to its end: first its
//! [`ports`] are opened, last its [`frontends`] for clients, as many as the limit of open [`files`] allows.

#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns sockets, disks, threads and clocks, see clippy.toml"
)]

mod entry;
mod process;

mod audit;
mod frontends;
mod files;
mod password;
mod ports;
mod security;

use rangekv_cli::config::ConfigFile;
use rangekv_cli::start::Start;
use rangekv_cli::terminal::{exit_code, output, Invalid};
use rangekv_cli::{self as cli, backup_restore, ctl, import_export, Cli, Command};
use std::process::ExitCode;

fn main() -> ExitCode {
    let (command, file) = match Cli::from_arguments(std::env::args_os()) {
        Ok(parsed) => parsed,
        Err(invalid) => return invalid.exit(),
    };
    match command {
        Command::Start(args) => run(args.plan(args.is_member()), file),
        Command::Pd(args) => run(args.plan(), file),
        Command::Demo(args) => cli::demo::demo(&args),
        Command::Cert(args) => cli::cert::cert(args),
        Command::Ctl(args) => ctl::ctl(&args),
        Command::Backup(args) => backup_restore::backup(&args),
        Command::Restore(args) => backup_restore::restore(&args),
        Command::Import(args) => import_export::import(&args),
        Command::Export(args) => import_export::export(&args),
        Command::Probe(args) => ctl::probe(&args),
        Command::Bench(args) => rangekv_bench::main(&args, |metrics| output::print(metrics)),
        Command::Completions { shell } => exit_code(output::print(cli::completions(shell))),
        Command::Man { directory } => exit_code(cli::write_manual(&directory)),
        Command::Version => {
            println!("rangekv {}", *cli::VERSION);
            ExitCode::SUCCESS
        }
    }
}

/// Runs a node, if its command line makes sense.
fn run(plan: Result<Start, Invalid>, file: Option<ConfigFile>) -> ExitCode {
    let start = match (plan, file) {
        (Ok(start), _) => start,
        (Err(invalid), Some(file)) => return file.explain(&invalid.0).exit(),
        (Err(invalid), None) => return invalid.exit(),
    };
    match start.settle() {
        Ok(()) => entry::start(start.options, start.log_format),
        Err(why) => exit_code(Err(why)),
    }
}
