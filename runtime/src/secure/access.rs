//! Decides who a caller of the gRPC, status or key-value port is, and whether its role is enough.
//!
//! A token counts before a certificate: a proxy may have the certificate, and pass on the tokens of its users. A node
//! that serves plain connections lets a caller without either do everything. Every refusal goes to the audit log.

use super::certificate_info::CertificateInfo;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::RwLock;
use rangekv_net::acceptor::PeerInfo;
use rangekv_net::audit::AuditOutcome;
use rangekv_net::tls::{Principal, Role, TlsContext};
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An endpoint that `--open` can serve to everybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PublicEndpoint {
    /// /health, /ready and gRPC's health service
    Health,
    /// /metrics
    Metrics,
}

/// Principals by the hash of their token. The time of a look-up therefore says nothing about a token.
#[derive(Default)]
pub struct AuthTokenTable(BTreeMap<Vec<u8>, Principal>);

impl AuthTokenTable {
    /// Adds `principal`'s token. Returns who had the same token before.
    pub fn insert(&mut self, token: &str, principal: Principal) -> Option<Principal> {
        self.0.insert(
            digest(&SHA256, token.as_bytes()).as_ref().to_vec(),
            principal,
        )
    }

    /// Whose token is in an `Authorization` header: `Bearer TOKEN`, or `Basic` with the token as the password.
    fn find(&self, authorization: &[u8]) -> Option<Principal> {
        let (scheme, value) = std::str::from_utf8(authorization).ok()?.split_once(' ')?;
        let token = match scheme.to_ascii_lowercase().as_str() {
            "bearer" => value.trim().as_bytes().to_vec(),
            "basic" => {
                let pair = STANDARD.decode(value.trim()).ok()?;
                pair.splitn(2, |byte| *byte == b':').nth(1)?.to_vec()
            }
            _ => return None,
        };
        self.0.get(digest(&SHA256, &token).as_ref()).cloned()
    }
}

/// Authenticates callers, and checks their roles. The default is that of a node without `--secure`.
#[derive(Default)]
pub struct AccessControl {
    /// `None` = the node has no TLS, and knows no tokens.
    pub tls: Option<Arc<TlsContext>>,
    /// What needs neither TLS nor a role.
    pub public: Vec<PublicEndpoint>,
    /// The node's certificate in use; `None` = it has none.
    pub certificate: RwLock<Option<CertificateInfo>>,
    /// The faults that the last reading of the directory has found. None quotes a secret.
    pub faults: RwLock<Vec<String>>,
    pub(super) tokens: RwLock<AuthTokenTable>,
}

/// The reason why a caller is not served. The text is for the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum AccessRefusal {
    /// No credentials help on this connection. So a browser must not ask for a token, and send it unencrypted.
    Connection(String),
    /// The credentials are missing or wrong.
    Unknown(String),
    /// The caller is known, and may not do this.
    Denied(String),
}

impl From<AccessRefusal> for tonic::Status {
    fn from(refusal: AccessRefusal) -> Self {
        match refusal {
            AccessRefusal::Connection(why) | AccessRefusal::Unknown(why) => {
                Self::unauthenticated(why)
            }
            AccessRefusal::Denied(why) => Self::permission_denied(why),
        }
    }
}

/// Who makes a request.
#[derive(Clone)]
pub struct Caller {
    peer: Arc<PeerInfo>,
    /// `None` = anybody, on a node that is open.
    pub principal: Option<Principal>,
}

impl AccessControl {
    /// How the URLs of this node begin.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// The caller of `action`, if it has the role `needed`. `authorization` is the request's header of that name.
    pub fn admit(
        &self,
        peer: &Arc<PeerInfo>,
        authorization: Option<&[u8]>,
        action: &str,
        needed: Role,
    ) -> Result<Caller, AccessRefusal> {
        let refuse = |kind: fn(String) -> AccessRefusal, why: String| {
            peer.audit(None, action, "", AuditOutcome::Refused(&why));
            kind(why)
        };
        peer.check()
            .map_err(|why| refuse(AccessRefusal::Connection, why))?;
        let principal = self.identify(peer, authorization);
        let principal = principal.map_err(|why| refuse(AccessRefusal::Unknown, why))?;
        if principal
            .as_ref()
            .is_none_or(|who| who.role != Role::Client)
        {
            peer.trust();
        }
        let caller = Caller {
            peer: peer.clone(),
            principal,
        };
        caller.require(needed, action)?;
        Ok(caller)
    }

    fn identify(
        &self,
        peer: &PeerInfo,
        authorization: Option<&[u8]>,
    ) -> Result<Option<Principal>, String> {
        match (&self.tls, authorization) {
            (Some(tls), Some(authorization)) => {
                let principal = self.tokens.read().find(authorization);
                let principal = principal.ok_or("this node does not know the token")?;
                tls.check_revoked(&principal)?;
                Ok(Some(principal))
            }
            _ if peer.principal.is_some() || peer.is_at_open_port() => Ok(peer.principal.clone()),
            _ => Err("expected a client certificate, or a token in the header `Authorization: Bearer TOKEN`".into()),
        }
    }
}

impl Caller {
    /// Whether the caller has the role `needed`. At an open port everybody has.
    pub fn has(&self, needed: Role) -> bool {
        self.principal
            .as_ref()
            .is_none_or(|it| it.role.includes(needed))
    }

    /// Refuses `action` unless the caller has the role `needed`.
    pub fn require(&self, needed: Role, action: &str) -> Result<(), AccessRefusal> {
        match &self.principal {
            Some(principal) if !principal.role.includes(needed) => {
                let why = format!(
                    "{action} needs the role {}; the caller is {principal}",
                    needed.name()
                );
                Err(self.deny(action, why))
            }
            _ => Ok(()),
        }
    }

    /// Refuses `action` unless the caller is the store `name`.
    pub fn require_store(&self, name: &str, action: &str) -> Result<(), AccessRefusal> {
        self.require(Role::Store, action)?;
        match &self.principal {
            Some(principal) if principal.name != name => Err(self.deny(
                action,
                format!(
                    "the caller speaks for {name:?}, but its certificate is that of {principal}"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Writes a refusal to the audit log, and returns it.
    pub fn deny(&self, action: &str, why: String) -> AccessRefusal {
        let (who, outcome) = (self.principal.as_ref(), AuditOutcome::Refused(&why));
        self.peer.audit(who, action, "", outcome);
        AccessRefusal::Denied(why)
    }

    /// Audits a call that is one of many in a bulk transfer: the first on its connection, and then one in each hour.
    pub fn audit_bulk(&self, action: &'static str, object: &'static str) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let (who, hour) = (self.principal.as_ref(), now.as_secs() / 3_600);
        let kind = format!("{who:?} {action} {object}");
        if self.peer.audited.lock().insert(kind, hour) != Some(hour) {
            self.peer.audit(who, action, object, AuditOutcome::Done);
        }
    }

    /// Begins a change of the cluster. `object` says what is changed, and holds no secret.
    pub fn begin(&self, action: &str, object: String) -> AuditedChange {
        AuditedChange {
            caller: self.clone(),
            action: action.to_owned(),
            object,
            failure: Some("the caller did not wait; it may or may not have been done".into()),
        }
    }
}

/// A change that is under way. Dropping it writes the audit log, so a caller can't avoid that by hanging up.
pub struct AuditedChange {
    caller: Caller,
    action: String,
    object: String,
    failure: Option<String>,
}

impl AuditedChange {
    /// Ends the change; `None` = it is done.
    pub fn end(mut self, failure: Option<&str>) {
        self.failure = failure.map(str::to_owned);
    }
}

impl Drop for AuditedChange {
    fn drop(&mut self) {
        let Caller { peer, principal } = &self.caller;
        let outcome = self
            .failure
            .as_deref()
            .map_or(AuditOutcome::Done, AuditOutcome::Failed);
        peer.audit(principal.as_ref(), &self.action, &self.object, outcome);
    }
}
