//! The password that a node is started with, for Redis's user `default`.

use anyhow::{Context, ensure};
use rangekv_frontend::dynamo::SignatureVerifier;
use rangekv_node::secrets::{PasswordReader, SecretHashes};
use rangekv_router_redis::users::PasswordHash;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::with_causes;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

pub(super) const VARIABLE: &str = "RANGEKV_REQUIREPASS";

/// Reads the password from its file, or else from the environment. An empty password is an error: a secret that did not
/// arrive must not leave the node open.
pub fn required(options: &NodeOptions) -> anyhow::Result<Option<PasswordHash>> {
    let (text, source) = match (&options.requirepass_file, std::env::var_os(VARIABLE)) {
        (Some(path), _) => {
            let source = format!("--requirepass-file '{}'", path.display());
            (std::fs::read(path).context(source.clone())?, source)
        }
        (None, Some(value)) => (value.into_vec(), VARIABLE.to_owned()),
        (None, None) => return Ok(None),
    };
    let lines = text.split(|byte| matches!(byte, b'\r' | b'\n'));
    let lines: Vec<&[u8]> = lines.filter(|line| !line.is_empty()).collect();
    ensure!(
        lines.len() == 1,
        "{source} has {} lines; expected one line with the password",
        lines.len()
    );
    Ok(Some(PasswordHash::of(lines[0])))
}

/// The arguments of [`rangekv_node::secrets::run`]. There is a `verifier` if the node has a DynamoDB port.
pub fn secrets(
    options: &NodeOptions,
    password: Option<PasswordHash>,
    verifier: Option<&SignatureVerifier>,
) -> (SecretHashes, PasswordReader) {
    let hashes = SecretHashes {
        password: password.clone().map(Into::into),
        start_password: password.map(Into::into),
        keys: verifier.map(|it| it.hash_of_file().into()),
    };
    let (options, first) = (options.clone(), hashes.password.clone());
    // A variable never changes, and a pipe can be read only once.
    if !(options.requirepass_file.as_ref()).is_some_and(|it| it.is_file()) {
        return (hashes, Arc::new(move || Ok(first.clone())));
    }
    let read = move || match required(&options) {
        Ok(password) => Ok(password.map(Into::into)),
        Err(error) => Err(with_causes(&error)),
    };
    (hashes, Arc::new(read))
}
