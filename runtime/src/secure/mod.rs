//! `--secure DIR`: certificates, tokens and roles. docs/guides/tls.md describes them for administrators.
//!
//! [`dir`] names the files, [`issue_certs`] makes them, and [`reload`] keeps a node up to date with them. [`access`] decides
//! about requests. TLS itself is in `net/`.

pub mod access;
pub mod certificate_info;
pub mod dir;
pub mod issue_certs;
pub mod login;
pub mod marker;
pub mod reload;

use access::PublicEndpoint;
use dir::SecureDir;

/// The options for a node's security.
#[derive(Clone, Debug)]
pub struct SecureOptions {
    /// Holds the certificates and secrets.
    pub dir: SecureDir,
    /// The cluster is on its way to TLS: callers without TLS or credentials are still served.
    pub allow_plain: bool,
    /// What is served to everybody.
    pub public: Vec<PublicEndpoint>,
    /// Redis and DynamoDB clients must show a certificate, besides their password or signature.
    pub client_certificates: bool,
}

#[cfg(test)]
mod tests;
