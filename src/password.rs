//! The password that a node is started with, for Redis's user `default`.

use anyhow::{ensure, Context};
use rangekv_router_redis::users::PasswordHash;
use rangekv_runtime::options::NodeOptions;
use std::os::unix::ffi::OsStringExt;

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
