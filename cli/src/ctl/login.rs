//! How `rangekv ctl` and `rangekv probe` show who they are.

use anyhow::{Context, ensure};
use clap::Args;
use rangekv_net::dial::Dialer;
use rangekv_net::tls::TlsContext;
use rangekv_runtime::secure::dir::SecureDir;
use rangekv_runtime::secure::login::ClientCredentials;
use std::path::PathBuf;
use tonic::metadata::AsciiMetadataValue;

/// Holds a token. No flag does: everybody on a machine can read command lines.
const TOKEN: &str = "RANGEKV_TOKEN";

/// The flags with which a command authenticates itself to a cluster.
#[derive(Args, Debug, Clone)]
pub struct LoginArgs {
    /// Use TLS, with ca.crt and a certificate from this directory.
    #[arg(
        long,
        value_name = "DIR",
        env = "RANGEKV_SECURE",
        hide_env_values = true,
        global = true
    )]
    pub secure: Option<PathBuf>,

    /// Show the certificate client.NAME.crt [default: admin's, else the only client's, else a node's].
    #[arg(long, value_name = "NAME", global = true)]
    client: Option<String>,

    /// Show the token in this file in place of a certificate [default: the token in RANGEKV_TOKEN, if any].
    #[arg(long, value_name = "FILE", conflicts_with = "client", global = true)]
    token_file: Option<PathBuf>,

    /// Show the certificate of this node. A node gives it to the processes that it starts.
    #[arg(long, value_name = "NAME", global = true, hide = true)]
    pub of_node: Option<String>,
}

impl LoginArgs {
    /// Reads the files. Refuses to send a token without TLS.
    pub fn read(&self) -> anyhow::Result<ClientCredentials> {
        let authorization = self.authorization()?;
        let Some(dir) = self.secure.clone().map(SecureDir) else {
            ensure!(
                authorization.is_none() && self.client.is_none(),
                "--client, --token-file and {TOKEN} need TLS: add --secure with a directory that holds ca.crt"
            );
            return Ok(ClientCredentials {
                dialer: Dialer::default(),
                authorization,
            });
        };
        let stem = match (&self.client, &self.of_node) {
            (Some(name), _) => Some(format!("client.{name}")),
            (_, Some(name)) => Some(format!("node.{name}")),
            _ if authorization.is_some() => None,
            _ => dir.usual_stem()?,
        };
        let tls = TlsContext::new(dir.pem(stem.as_deref())?.parse()?, false);
        Ok(ClientCredentials {
            dialer: Dialer::new(Some(tls)),
            authorization,
        })
    }

    fn authorization(&self) -> anyhow::Result<Option<AsciiMetadataValue>> {
        let token = match (&self.token_file, std::env::var(TOKEN)) {
            (Some(file), _) => std::fs::read_to_string(file)
                .with_context(|| format!("--token-file '{}'", file.display()))?,
            (None, Ok(token)) if !token.is_empty() && self.client.is_none() => token,
            (None, _) => return Ok(None),
        };
        let value = format!("Bearer {}", token.trim()).parse();
        let mut value: AsciiMetadataValue = value.context("expected a token of one line")?;
        value.set_sensitive(true);
        Ok(Some(value))
    }
}
