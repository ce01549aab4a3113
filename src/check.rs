//! `--check`: finds what would make the next start fail, or its backup.
//!
//! It changes no file, and takes no lock and none of the node's ports. So it can run beside the node.

use super::{password, security};
use anyhow::{ensure, Context};
use rangekv_cli::start::StartOptions;
use rangekv_cli::terminal::{exit_code, output};
use rangekv_frontend::dynamo::SignatureVerifier;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::DataDir;
use rangekv_pd::state::StoreRole;
use rangekv_proto::ClusterVersion;
use rangekv_runtime::backup_io::storage::BackupTarget;
use rangekv_runtime::backup_io::target::ArchiveLocation;
use rangekv_runtime::files::MemoryFiles;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::secure::marker;
use rangekv_runtime::with_causes;
use rustix::fs::{access, Access};
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

/// Prints all faults. Exit status 1: there is one.
pub fn check(start: StartOptions) -> ExitCode {
    let mut options = start.options;
    security::use_secrets(&mut options);
    let mut results = vec![marker::check(&options), identity_and_secrets(&options)];
    results.extend(addresses(&options));
    // `--user` gives the directories for data and backups to the node's user when the node starts.
    let is_given = start.user.is_some();
    let mut written = vec![
        (
            "--data-dir",
            Some(options.data_dir.clone()).filter(|_| !is_given),
        ),
        (
            "--audit-log",
            options.audit_log.clone().filter(|it| it != Path::new("-")),
        ),
        (
            "--redis-socket",
            options
                .redis_socket
                .as_deref()
                .and_then(Path::parent)
                .map(Path::to_owned),
        ),
    ];
    if let Some(backup) = &options.backup {
        results.push(BackupTarget::new(backup).map(drop));
        if let (Ok(ArchiveLocation::Directory(dir)), false) = (backup.target.parse(), is_given) {
            written.push(("--backup-to", Some(dir)));
        }
    }
    results.extend(
        written
            .iter()
            .filter_map(|(flag, path)| Some(writable(flag, path.as_deref()?))),
    );
    let faults = Vec::from_iter(
        results
            .iter()
            .filter_map(|it| Some(with_causes(it.as_ref().err()?))),
    );
    if !faults.is_empty() {
        return exit_code(Err(faults.join("\nrangekv: ")));
    }
    let uid = rustix::process::geteuid().as_raw();
    exit_code(output::print(format_args!(
        "the configuration is valid for the user with uid {uid}"
    )))
}

fn identity_and_secrets(options: &NodeOptions) -> anyhow::Result<()> {
    let data = match DataDir::open_read_only(&options.data_dir)? {
        Some(data) => data,
        None => DataDir::read(Arc::new(MemoryFiles::default()), ClusterVersion::CURRENT, 1)?,
    };
    options
        .name
        .iter()
        .try_for_each(|name| data.check_name(name))?;
    data.check_role(options.role)?;
    let book = AddressBook::open(data.files.clone())?;
    if let Some(secure) = &options.secure {
        if !security::check(options, secure, &data, &book)? {
            // The start makes all certificates and secrets.
            return writable("--secure", &secure.dir.0);
        }
    }
    password::required(options)?;
    SignatureVerifier::new(options.dynamo_credentials_file.as_deref()).map(drop)
}

/// Checks that this machine has the host of each address, by listening on a port that the system chooses.
fn addresses(options: &NodeOptions) -> Vec<anyhow::Result<()>> {
    let all = [
        &options.grpc,
        &options.http,
        &options.redis,
        &options.dynamo,
        &options.kv_http,
    ];
    let used = if options.role == StoreRole::Store {
        &all[..]
    } else {
        &all[..2]
    };
    let hosts = used
        .iter()
        .filter_map(|it| Some(it.bind.rsplit_once(':')?.0));
    let listen = |host| {
        let listened = TcpListener::bind(format!("{host}:0"));
        listened
            .map(drop)
            .with_context(|| format!("this machine can't listen on {host}"))
    };
    std::collections::BTreeSet::from_iter(hosts)
        .into_iter()
        .map(listen)
        .collect()
}

/// Checks that this process could write `path`, or make it.
fn writable(flag: &str, path: &Path) -> anyhow::Result<()> {
    let path = std::path::absolute(Path::new(".").join(path))?;
    let found = path.ancestors().find(|it| it.exists()).unwrap_or(&path);
    let failed = || {
        format!(
            "{flag} '{}': {} can't be written",
            path.display(),
            found.display()
        )
    };
    ensure!(
        found.is_dir() || flag == "--audit-log" && found == path,
        "{}: it is no directory",
        failed()
    );
    access(found, Access::WRITE_OK).with_context(failed)
}
