//! Sets up what `--secure` asks for, or says what is open without it.

use super::ports::OpenPorts;
use anyhow::{bail, ensure};
use rangekv_net::tls::{Principal, Role};
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::{DataDir, FirstStartMode};
use rangekv_pd::state::StoreRole;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::secure::dir::{CA, CA_KEY, DYNAMO_CREDENTIALS, REDIS_PASSWORD, stem};
use rangekv_runtime::secure::reload::CredentialWatcher;
use rangekv_runtime::secure::{SecureOptions, issue_certs};

/// Makes a store ask for the password and the access key in its directory, unless it was given others.
pub fn use_secrets(options: &mut NodeOptions) {
    let is_store = options.role == StoreRole::Store;
    let secure = options.secure.as_ref();
    let Some(secure) = secure.filter(|secure| is_store && !secure.allow_plain) else {
        return;
    };
    if std::env::var_os(super::password::VARIABLE).is_none() {
        options
            .requirepass_file
            .get_or_insert(secure.dir.path(REDIS_PASSWORD));
    }
    options
        .dynamo_credentials_file
        .get_or_insert(secure.dir.path(DYNAMO_CREDENTIALS));
}

/// Reads the node's certificates and tokens; `None` = it has no `--secure`.
///
/// A cluster of one makes an authority if there is none. A node that has the authority's key makes its own
/// certificate if there is none.
pub fn open(
    options: &NodeOptions,
    data: &DataDir,
    book: &AddressBook,
) -> anyhow::Result<Option<CredentialWatcher>> {
    let Some(secure) = &options.secure else {
        return Ok(None);
    };
    let (dir, shown) = (&secure.dir, secure.dir.0.display());
    let (me, is_missing) = plan(options, secure, data, book)?;
    if !dir.has(CA)? {
        issue_certs::create_authority(dir)?;
        tracing::info!(dir = %shown, "made a certificate authority and the first administrator's secrets");
    }
    if is_missing {
        let hosts = hosts(options);
        issue_certs::create_certificate(dir, dir, &me, &hosts, issue_certs::DAYS)?;
        tracing::info!(dir = %shown, ?hosts, "made this node's certificate");
    }
    CredentialWatcher::open(secure, me).map(Some)
}

/// Fails as [`open`] would, and writes nothing. Returns whether the directory has an authority yet, and so its secrets.
pub fn check(
    options: &NodeOptions,
    secure: &SecureOptions,
    data: &DataDir,
    book: &AddressBook,
) -> anyhow::Result<bool> {
    if let (me, false) = plan(options, secure, data, book)? {
        CredentialWatcher::open(secure, me)?;
    }
    secure.dir.has(CA)
}

/// Returns the name in the node's certificate, and whether the node has to make that certificate. Fails if it can't.
fn plan(
    options: &NodeOptions,
    secure: &SecureOptions,
    data: &DataDir,
    book: &AddressBook,
) -> anyhow::Result<(Principal, bool)> {
    let (dir, shown) = (&secure.dir, secure.dir.0.display());
    let is_alone = options.first_start == FirstStartMode::Single && book.all().len() <= 1;
    let name = match data.identity().map(|me| &me.name).or(options.name.as_ref()) {
        Some(name) => name,
        None if is_alone => super::process::SINGLE_NAME,
        None => bail!("--secure needs --id: a node's certificate is bound to its name"),
    };
    let me = Principal::new(Role::Store, name).map_err(anyhow::Error::msg)?;
    if !dir.has(CA)? {
        ensure!(
            is_alone,
            "--secure '{shown}' holds no {CA}, and all nodes need the same one. On one machine, run `rangekv cert \
             create-ca DIR` once, then `rangekv cert create-node DIR {name} HOST --out OTHER`, and copy OTHER here"
        );
        return Ok((me, true));
    }
    let file = format!("{}.crt", stem(&me));
    let is_missing = !dir.has(&file)?;
    ensure!(
        !is_missing || dir.has(CA_KEY)?,
        "--secure '{shown}' holds no {file}: `rangekv cert create-node DIR {name} HOST` makes it"
    );
    Ok((me, is_missing))
}

/// The hosts at which clients are told to reach this node.
fn hosts(options: &NodeOptions) -> Vec<String> {
    let ports = [
        &options.grpc,
        &options.redis,
        &options.dynamo,
        &options.http,
        &options.kv_http,
    ];
    let addresses = ports.iter().flat_map(|listen| listen.advertised(0, false));
    let host = |address: String| Some(address.rsplit_once(':')?.0.to_owned());
    let mut hosts = Vec::from_iter(addresses.filter_map(host));
    hosts.dedup();
    hosts
}

/// Logs what is open to whom, unless nothing is.
pub fn warn_if_open(options: &NodeOptions, ports: &OpenPorts) -> std::io::Result<()> {
    let remedy = match &options.secure {
        None => "Nothing is encrypted. --secure DIR closes all ports (docs/guides/tls.md)",
        Some(secure) if secure.allow_plain => {
            "Restart without --allow-plain when all nodes and clients use TLS"
        }
        Some(_) => return Ok(()),
    };
    let mut open = Vec::new();
    let [redis, dynamo, kv] = [&ports.redis, &ports.dynamo, &ports.kv].map(Option::as_ref);
    for (port, what) in [
        (Some(&ports.grpc), "control the cluster and all its data"),
        (ports.http.as_ref(), "change settings"),
        (kv, "read and write all keys, unless Redis has a password"),
        (redis, "use Redis, unless it has a password"),
        (dynamo, "use DynamoDB, unless it has access keys"),
    ] {
        let Some(port) = port else { continue };
        let address = port.local_addr()?;
        let who = if address.ip().is_loopback() {
            "any user of this machine"
        } else {
            "anybody on the network"
        };
        open.push(format!("at {address} {who} can {what}"));
    }
    tracing::warn!("this node is open: {}. {remedy}", open.join("; "));
    Ok(())
}
