//! The files in the directory of `--secure`. docs/guides/tls.md lists them.
//!
//! The directory is flat, so that it can be a secret of Kubernetes or the credentials of a systemd unit.

use super::certificate_info::CertificateInfo;
use anyhow::{Context, bail};
use rangekv_net::tls::{Certificates, Principal, Role};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

/// The certificates of the authorities that are trusted, the newest first.
pub const CA: &str = "ca.crt";
/// The newest authority's key. No node needs it.
pub const CA_KEY: &str = "ca.key";
/// The first password of Redis's user `default`.
pub const REDIS_PASSWORD: &str = "redis-password";
/// The first access key for DynamoDB, in the format of AWS's tools.
pub const DYNAMO_CREDENTIALS: &str = "dynamo-credentials";
/// One `ROLE/NAME` per line.
pub const REVOKED: &str = "revoked";
/// `ROLE.NAME` follows.
pub const TOKEN: &str = "token.";
/// The name of the first administrator.
pub const ADMIN: &str = "admin";

/// The directory of `--secure`, with certificates and secrets. All errors name the file, and none quotes a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecureDir(pub PathBuf);

/// The contents of the files that make up [`Certificates`].
#[derive(Clone, PartialEq, Eq)]
pub struct PemFiles {
    authorities: String,
    own: Option<(String, String)>,
    /// The files, for errors.
    source: String,
}

impl PemFiles {
    /// Fails as [`Certificates::from_pem`] does.
    pub fn parse(&self) -> anyhow::Result<Certificates> {
        let own = self
            .own
            .as_ref()
            .map(|(chain, key)| (chain.as_bytes(), key.as_bytes()));
        Certificates::from_pem(self.authorities.as_bytes(), own).context(self.source.clone())
    }

    /// Describes the own certificate; `None` = there is none.
    pub fn describe(&self) -> Option<CertificateInfo> {
        CertificateInfo::of(&self.own.as_ref()?.0, &self.authorities)
    }
}

/// The name of the files of `principal`'s certificate and key, without `.crt` and `.key`.
pub fn stem(principal: &Principal) -> String {
    match principal.role {
        Role::Store => format!("node.{}", principal.name),
        _ => format!("client.{}", principal.name),
    }
}

impl SecureDir {
    /// Where the file `name` is or would be.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Whether the file `name` exists. Fails if that can't be found out.
    pub fn has(&self, name: &str) -> anyhow::Result<bool> {
        let path = self.path(name);
        path.try_exists().with_context(|| unreadable(&path))
    }

    /// The text of the file `name`.
    pub fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.path(name);
        fs::read_to_string(&path).with_context(|| unreadable(&path))
    }

    /// The names of the files that begin with `prefix`, in order. A directory that does not exist has none.
    pub fn list(&self, prefix: &str) -> anyhow::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.0).and_then(Iterator::collect::<io::Result<Vec<_>>>)
        {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.with_context(|| unreadable(&self.0))?,
        };
        let names = entries
            .iter()
            .filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| name.starts_with(prefix)).collect();
        names.sort();
        Ok(names)
    }

    /// Replaces the file `name` in one step, durably. Only the owner can read a new one, unless it is a certificate. When root replaces
    /// a file, it keeps its owner and mode, so that a node can read its renewed key.
    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.path(name);
        let write = || {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.0)?;
            let draft = self.path(&format!(".{name}.{:08x}", rand::random::<u32>()));
            let mode = if name.ends_with(".crt") { 0o644 } else { 0o600 };
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(&draft)?;
            if let (true, Ok(old)) = (rustix::process::geteuid().is_root(), fs::metadata(&path)) {
                fchown(&file, Some(old.uid()), Some(old.gid()))?;
                file.set_permissions(old.permissions())?;
            }
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, &path)?;
            File::open(&self.0)?.sync_all()
        };
        write().with_context(|| format!("{} can't be written", path.display()))
    }

    /// The authorities, and the certificate and key of `stem`.
    pub fn pem(&self, stem: Option<&str>) -> anyhow::Result<PemFiles> {
        let mut pem = PemFiles {
            authorities: self.read(CA)?,
            own: None,
            source: self.path(CA).display().to_string(),
        };
        if let Some(stem) = stem {
            pem.own = Some((
                self.read(&format!("{stem}.crt"))?,
                self.read(&format!("{stem}.key"))?,
            ));
            pem.source += &format!(", {stem}.crt and {stem}.key");
        }
        Ok(pem)
    }

    /// The certificate that a command line tool shows if it is told none: the administrator's, else the only client's,
    /// else a node's.
    pub fn usual_stem(&self) -> anyhow::Result<Option<String>> {
        let stems = |prefix| -> anyhow::Result<Vec<String>> {
            let names = self.list(prefix)?;
            Ok(names
                .iter()
                .filter_map(|name| Some(name.strip_suffix(".key")?.to_owned()))
                .collect())
        };
        let (clients, admin) = (stems("client.")?, format!("client.{ADMIN}"));
        Ok(match &clients[..] {
            [] => stems("node.")?.into_iter().next(),
            [only] => Some(only.clone()),
            _ if clients.contains(&admin) => Some(admin),
            _ => bail!(
                "{} holds {}: choose one with --client NAME",
                self.0.display(),
                clients.join(", ")
            ),
        })
    }
}

fn unreadable(path: &Path) -> String {
    let uid = rustix::process::geteuid().as_raw();
    format!("{} can't be read by uid {uid}", path.display())
}
