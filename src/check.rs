//! `--check`: finds what would make the next start fail, or its backup.
//!
//! It changes no file, and takes no lock and none of the node's ports. So it can run beside the node.

use super::{password, security};
use anyhow::{Context, ensure};
use rangekv_cli::start::StartOptions;
use rangekv_cli::terminal::{exit_code, output};
use rangekv_frontend::dynamo::SignatureVerifier;
use rangekv_net::listen::ListenAddress;
use rangekv_node::identity::DataDir;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_pd::state::StoreRole;
use rangekv_proto::ClusterVersion;
use rangekv_runtime::backup_io::storage::BackupTarget;
use rangekv_runtime::backup_io::target::ArchiveLocation;
use rangekv_runtime::files::MemoryFiles;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::secure::marker;
use rangekv_runtime::with_causes;
use rustix::fs::{Access, access};
use rustix::net::SocketAddrUnix;
use std::fs::FileType;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use tokio::net::TcpSocket;

/// Prints all faults. Exit status 1: there is one.
pub fn check(start: StartOptions) -> ExitCode {
    let mut options = start.options;
    security::use_secrets(&mut options);
    let mut results = vec![marker::check(&options), identity_and_secrets(&options)];
    results.extend(addresses(&options));
    // With `--user`, the start makes or hands over the directories for data and backups.
    let is_handed_over = start.user.is_some();
    if !is_handed_over {
        let inside = std::fs::read_dir(&options.data_dir)
            .into_iter()
            .flatten()
            .flatten();
        let inside = inside
            .filter(|it| it.file_name() != "lost+found")
            .map(|it| it.path());
        let mut dirs = inside
            .filter(|it| it.is_dir())
            .chain([options.data_dir.clone()]);
        results.push(dirs.try_for_each(|it| writable_dir("--data-dir", &it)));
    }
    if let Some(backup) = &options.backup {
        results.push(BackupTarget::new(backup).map(drop));
        if let (Ok(ArchiveLocation::Directory(dir)), false) =
            (backup.target.parse(), is_handed_over)
        {
            results.push(writable_dir("--backup-to", &dir));
        }
    }
    let audit_log = options.audit_log.iter().filter(|it| *it != Path::new("-"));
    results
        .extend(audit_log.map(|it| writable_file("--audit-log", it, &options, |it| !it.is_dir())));
    if let Some(path) = &options.redis_socket {
        results.push(writable_file("--redis-socket", path, &options, |it| {
            it.is_socket()
        }));
        let address = SocketAddrUnix::new(path).map(drop);
        results.push(address.with_context(|| format!("--redis-socket '{}'", path.display())));
    }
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
    let mut options = options.clone();
    if let Some(secure) = &options.secure
        && !security::check(&options, secure, &data, &book)?
    {
        // The start makes the certificates, and those secrets in the directory that are missing.
        writable_dir("--secure", &secure.dir.0)?;
        let is_made = |it: &mut PathBuf| it.parent() == Some(&secure.dir.0) && !it.exists();
        options.requirepass_file.take_if(is_made);
        options.dynamo_credentials_file.take_if(is_made);
    }
    password::required(&options)?;
    SignatureVerifier::new(options.dynamo_credentials_file.as_deref()).map(drop)
}

/// Checks the addresses that the node can't start without, in the order in which it opens them.
fn addresses(options: &NodeOptions) -> Vec<anyhow::Result<()>> {
    let is_store = options.role == StoreRole::Store;
    let all = [
        ("--address", &options.grpc, true),
        ("--redis-address", &options.redis, is_store),
        ("--http-address", &options.http, options.http_asked_for),
        (
            "--dynamo-address",
            &options.dynamo,
            is_store && options.dynamo_asked_for,
        ),
        (
            "--kv-http-address",
            &options.kv_http,
            is_store && options.kv_http_asked_for,
        ),
    ];
    let mut taken = Vec::<(&str, SocketAddr)>::new();
    let check = |(flag, listen, _): (_, &ListenAddress, _)| {
        let failed = || format!("{flag}: this machine can't listen on {}", listen.bind);
        let address = bindable(&listen.bind).with_context(failed)?;
        for (other, it) in taken.iter().filter(|it| it.1.port() == address.port()) {
            let hosts = [it.ip(), address.ip()];
            let overlaps = hosts[0] == hosts[1] || hosts.iter().any(IpAddr::is_unspecified);
            ensure!(
                !overlaps || it.port() == 0,
                "{flag} '{address}': {other} has that port"
            );
        }
        taken.push((flag, address));
        Ok(())
    };
    all.into_iter().filter(|it| it.2).map(check).collect()
}

/// Binds without listening, which keeps nobody from the port. It may be in use: by this very node.
fn bindable(address: &str) -> std::io::Result<SocketAddr> {
    let mut found = Err(ErrorKind::AddrNotAvailable.into());
    for address in address.to_socket_addrs()? {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        };
        match socket.and_then(|it| it.set_reuseaddr(true).and_then(|()| it.bind(address))) {
            Err(error) if error.kind() != ErrorKind::AddrInUse => found = Err(error),
            _ => return Ok(address),
        }
    }
    found
}

/// Checks that this process could write in the directory `path`, or make it.
fn writable_dir(flag: &str, path: &Path) -> anyhow::Result<()> {
    let path = std::path::absolute(Path::new(".").join(path))?;
    let found = path.ancestors().find(|it| it.exists()).unwrap_or(&path);
    let failed = format!(
        "{flag} '{}': {} can't be written",
        path.display(),
        found.display()
    );
    ensure!(found.is_dir(), "{failed}: it is no directory");
    access(found, Access::WRITE_OK).context(failed)
}

/// Checks that this process could write the file `path`, whose type `fits`, or make it. The start makes no directory for it but the data's.
fn writable_file(
    flag: &str,
    path: &Path,
    options: &NodeOptions,
    fits: fn(FileType) -> bool,
) -> anyhow::Result<()> {
    let failed = format!("{flag} '{}' can't be written", path.display());
    if let Ok(found) = path.metadata() {
        ensure!(
            fits(found.file_type()),
            "{failed}: it is another type of file"
        );
        return access(path, Access::WRITE_OK).context(failed);
    }
    let dir = path.parent().unwrap_or(path);
    let exists = Path::new(".").join(dir).exists() || options.data_dir.starts_with(dir);
    ensure!(exists, "{failed}: its directory does not exist");
    writable_dir(flag, dir)
}
