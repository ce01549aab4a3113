//! Reads a node's certificates, tokens and revocations at its start, and again every second and on SIGHUP.
//!
//! At the start, any fault in the files ends the process. Later, a fault fails a health check and harms nothing else: the node
//! keeps its certificates until the new ones are whole, and a faulty token does not keep a removed one valid.

use super::SecureOptions;
use super::access::{AccessControl, AuthTokenTable};
use super::dir::{PemFiles, REVOKED, SecureDir, TOKEN, stem};
use anyhow::{Context, Error, anyhow, bail, ensure};
use rangekv_net::tls::{Certificates, Principal, Role, TlsContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const EVERY: Duration = Duration::from_secs(1);
/// The node warns once an hour if its certificate ends within this time.
const WARN_BEFORE: Duration = Duration::from_secs(30 * 86_400);
const POLLS_PER_HOUR: u64 = 3_600;
/// A shorter token could be guessed.
const TOKEN_BYTES_MIN: usize = 20;

/// Reloads a node's certificates, tokens and revocations.
pub struct CredentialWatcher {
    /// What the files say.
    pub access: Arc<AccessControl>,
    tls: Arc<TlsContext>,
    dir: SecureDir,
    me: Principal,
    /// The files of the certificates in use.
    pem: PemFiles,
}

impl CredentialWatcher {
    /// Reads the files of the node `me`.
    pub fn open(options: &SecureOptions, me: Principal) -> anyhow::Result<Self> {
        let pem = options.dir.pem(Some(&stem(&me)))?;
        let tls = TlsContext::new(certificates_of(&me, &pem)?, options.allow_plain);
        let access = Arc::new(AccessControl {
            tls: Some(tls.clone()),
            public: options.public.clone(),
            certificate: pem.describe().into(),
            ..AccessControl::default()
        });
        let mut watch = CredentialWatcher {
            access,
            tls,
            dir: options.dir.clone(),
            me,
            pem,
        };
        match watch.poll().into_iter().next() {
            Some(fault) => Err(fault),
            None => Ok(watch),
        }
    }

    /// Runs until it is dropped.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut hangup = signal(SignalKind::hangup())?;
        let mut logged = Vec::new();
        for poll in 0u64.. {
            if poll.is_multiple_of(POLLS_PER_HOUR) {
                logged.clear();
                if self.tls.certificates().check_in(WARN_BEFORE).is_err() {
                    tracing::warn!(
                        "this node's certificate has less than 30 days left: renew it with `rangekv cert create-node`"
                    );
                }
            }
            let is_asked = tokio::time::timeout(EVERY, hangup.recv()).await.is_ok();
            let faults;
            (faults, self) = tokio::task::spawn_blocking(move || (self.poll(), self)).await?;
            if is_asked {
                logged.clear();
                tracing::info!(
                    faults = faults.len(),
                    "SIGHUP: the directory of --secure was read again"
                );
            }
            // Causes may name the time, and so differ at each check.
            for fault in faults.iter().filter(|it| !logged.contains(&it.to_string())) {
                let error = format!("{fault:#}");
                tracing::warn!(error, "a change in the directory of --secure is not used");
            }
            logged = faults.iter().map(Error::to_string).collect();
        }
        Ok(())
    }

    /// Uses all that is right in the files, and returns the faults. Blocks on the disk.
    pub(super) fn poll(&mut self) -> Vec<Error> {
        let mut faults = Vec::new();
        let parts = [
            self.read_certificates(),
            self.read_tokens(&mut faults),
            self.read_revoked(&mut faults),
        ];
        faults.extend(parts.into_iter().filter_map(Result::err));
        *self.access.faults.write() = faults.iter().map(crate::with_causes).collect();
        faults
    }

    fn read_certificates(&mut self) -> anyhow::Result<()> {
        let pem = self.dir.pem(Some(&stem(&self.me)))?;
        if pem != self.pem {
            self.tls.replace(certificates_of(&self.me, &pem)?);
            *self.access.certificate.write() = pem.describe();
            self.pem = pem;
            tracing::info!("new certificates are in use");
        }
        Ok(())
    }

    fn read_tokens(&self, faults: &mut Vec<Error>) -> anyhow::Result<()> {
        let mut tokens = AuthTokenTable::default();
        for file in self.dir.list(TOKEN)? {
            let added = self.read_token(&file, &mut tokens);
            let path = || self.dir.path(&file).display().to_string();
            faults.extend(added.with_context(path).err());
        }
        *self.access.tokens.write() = tokens;
        Ok(())
    }

    fn read_token(&self, file: &str, tokens: &mut AuthTokenTable) -> anyhow::Result<()> {
        let (role, name) = file[TOKEN.len()..]
            .split_once('.')
            .context("expected the name token.ROLE.NAME")?;
        let principal = role.parse().and_then(|role| Principal::new(role, name));
        let principal = principal.map_err(Error::msg)?;
        ensure!(
            principal.role != Role::Store,
            "a store needs a certificate, and can have no token"
        );
        let text = self.dir.read(file)?;
        let token = text.trim();
        ensure!(
            token.len() >= TOKEN_BYTES_MIN && token.bytes().all(|byte| byte.is_ascii_graphic()),
            "expected one word of at least {TOKEN_BYTES_MIN} ASCII characters"
        );
        match tokens.insert(token, principal) {
            Some(other) => bail!("{other} has the same token"),
            None => Ok(()),
        }
    }

    fn read_revoked(&self, faults: &mut Vec<Error>) -> anyhow::Result<()> {
        let mut revoked = Vec::new();
        if self.dir.has(REVOKED)? {
            for (line, number) in self.dir.read(REVOKED)?.lines().map(str::trim).zip(1..) {
                match line.parse() {
                    Ok(principal) => revoked.push(principal),
                    Err(_) if line.is_empty() || line.starts_with('#') => {}
                    // The line is not quoted: it may be a token.
                    Err(_) => faults.push(anyhow!(
                        "{}, line {number}: expected ROLE/NAME, such as operator/alice",
                        self.dir.path(REVOKED).display()
                    )),
                }
            }
        }
        self.tls.set_revoked(revoked);
        Ok(())
    }
}

fn certificates_of(me: &Principal, pem: &PemFiles) -> anyhow::Result<Certificates> {
    let certificates = pem.parse()?;
    let named = certificates
        .principal()
        .context("a node needs a certificate")?;
    ensure!(
        named == *me,
        "{}.crt is the certificate of {named}; expected the subject alternative name URI:{}",
        stem(me),
        me.uri()
    );
    Ok(certificates)
}
