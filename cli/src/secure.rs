//! The flags for a node's security, which `rangekv start` and `rangekv pd` share.

use clap::Args;
use rangekv_runtime::secure::SecureOptions;
use rangekv_runtime::secure::access::PublicEndpoint;
use rangekv_runtime::secure::dir::SecureDir;
use std::path::PathBuf;

const HEADING: &str = "Security";

/// The flags for a node's security, which `rangekv start` and `rangekv pd` share.
#[derive(Args, Debug, Clone, Default)]
pub struct SecureArgs {
    /// Ask for TLS and credentials on every port, with the certificates and secrets in this directory.
    /// `rangekv cert` makes them; a cluster of one makes them itself.
    #[arg(long, value_name = "DIR", env = "RANGEKV_SECURE", help_heading = HEADING)]
    secure: Option<PathBuf>,

    /// Go on serving stores and clients without TLS or credentials. For a running cluster: restart each node with
    /// this flag, move the clients to TLS, then restart each node without it.
    #[arg(long, requires = "secure", help_heading = HEADING)]
    allow_plain: bool,

    /// Serve these to everybody, with or without TLS.
    #[arg(long, value_name = "WHAT,…", value_delimiter = ',', requires = "secure", help_heading = HEADING)]
    open: Vec<PublicEndpoint>,

    /// Redis and DynamoDB clients must show a certificate, besides their password or signature.
    #[arg(long, requires = "secure", conflicts_with = "allow_plain", help_heading = HEADING)]
    require_client_certificates: bool,
}

impl SecureArgs {
    /// `None` = the node has no TLS.
    pub fn plan(&self) -> Option<SecureOptions> {
        Some(SecureOptions {
            dir: SecureDir(self.secure.clone()?),
            allow_plain: self.allow_plain,
            public: self.open.clone(),
            client_certificates: self.require_client_certificates,
        })
    }
}
