//! The identity in a certificate or a token: a role and a name.
//!
//! A certificate says both in a subject alternative name, the URI `rangekv://ROLE/NAME`.

use rustls::pki_types::CertificateDer;
use std::fmt;
use std::str::FromStr;

const SCHEME: &str = "rangekv://";
const NAME_BYTES_MAX: usize = 128;

/// The role of a caller, which decides its rights. docs/reference/security.md has the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Has no rights of its own. It passes where any certificate of the authority is enough.
    Client,
    /// Reads and writes keys over HTTP.
    Kv,
    /// Sees the state of the cluster, and no values.
    Reader,
    /// Reads all data and all secrets, for a backup.
    Backup,
    /// Changes the cluster.
    Operator,
    /// A node of the cluster.
    Store,
}

impl Role {
    const ALL: [Role; 6] = [
        Role::Client,
        Role::Kv,
        Role::Reader,
        Role::Backup,
        Role::Operator,
        Role::Store,
    ];

    /// The role's word in certificates, file names and messages.
    pub fn name(self) -> &'static str {
        match self {
            Role::Client => "client",
            Role::Kv => "kv",
            Role::Reader => "reader",
            Role::Backup => "backup",
            Role::Operator => "operator",
            Role::Store => "store",
        }
    }

    /// Whether this role may do all that `other` may.
    pub fn includes(self, other: Role) -> bool {
        match self {
            Role::Store => true,
            Role::Operator => other != Role::Store,
            Role::Client | Role::Kv | Role::Reader | Role::Backup => {
                other == self || other == Role::Client
            }
        }
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Role::ALL.into_iter().find(|role| role.name() == text);
        found.ok_or_else(|| {
            let all = Role::ALL.map(Role::name).join(", ");
            format!("{text:?} is no role; there are {all}")
        })
    }
}

/// A role and a name, written `operator/alice`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// Decides what it may do.
    pub role: Role,
    /// For a store, its `--id`.
    pub name: String,
}

impl Principal {
    /// Fails if `name` can't be part of a file name and of a URI.
    pub fn new(role: Role, name: &str) -> Result<Self, String> {
        let fits = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(fits) {
            return Err(format!(
                "the name {name:?}: expected 1 to {NAME_BYTES_MAX} ASCII letters, digits or any of - _ . : @"
            ));
        }
        let name = name.to_owned();
        Ok(Principal { role, name })
    }

    /// The subject alternative name of its certificates.
    pub fn uri(&self) -> String {
        format!("{SCHEME}{self}")
    }

    /// Whom a certificate names. The caller has verified the certificate. One that does not have exactly one valid
    /// URI of ours stands for `client/unnamed`.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
        let named = || {
            let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
            let mut ours = parsed
                .valid_uri_names()
                .filter_map(|uri| uri.strip_prefix(SCHEME));
            let first = ours.next()?.parse().ok()?;
            ours.next().is_none().then_some(first)
        };
        named().unwrap_or_else(|| Principal {
            role: Role::Client,
            name: "unnamed".into(),
        })
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role.name(), self.name)
    }
}

impl FromStr for Principal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("{text:?}: expected ROLE/NAME, such as operator/alice");
        let (role, name) = text.split_once('/').ok_or_else(malformed)?;
        Principal::new(role.parse()?, name)
    }
}
