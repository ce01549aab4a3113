//! A file in the data directory which says that the node has run with `--secure`.
//!
//! A command line that has lost this flag would cut the node off from its cluster, and open its ports to everybody. With the
//! file, the node does not start.

use crate::options::NodeOptions;
use rangekv_node::world::DataDirFiles;

const NAME: &str = "SECURE";

/// Fails if the data directory belongs to a node with TLS, and `options` have none. Changes nothing.
pub fn check(options: &NodeOptions) -> anyhow::Result<()> {
    let has = |name| options.data_dir.join(name).exists();
    anyhow::ensure!(
        options.secure.is_some() || !has(NAME) || !has("IDENTITY"),
        "this node last ran with --secure, so it needs that flag and its certificates again. To turn TLS off on purpose, \
         first restart each node with --allow-plain, or delete {}",
        options.data_dir.join(NAME).display()
    );
    Ok(())
}

/// Records whether the node demands TLS. A failure is only logged, since a node must start on a full disk.
pub fn record(options: &NodeOptions, files: &dyn DataDirFiles) {
    let demands_tls = options.secure.as_ref().is_some_and(|it| !it.allow_plain);
    let recorded = match (demands_tls, options.data_dir.join(NAME).exists()) {
        (true, false) => files.write(NAME, b"This node does not start without --secure.\n"),
        (false, true) => files.remove(NAME),
        _ => Ok(()),
    };
    if let Err(error) = recorded {
        tracing::warn!(%error, "the file {NAME} in the data directory can't be updated");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secure::{SecureOptions, dir::SecureDir};
    use rangekv_node::identity::DataDir;

    #[test]
    fn a_member_leaves_tls_only_through_allow_plain() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        // The argument is `None` without --secure, and otherwise --allow-plain.
        let start = |allow_plain: Option<bool>| {
            let options = NodeOptions {
                data_dir: dir.path().into(),
                secure: allow_plain.map(|allow_plain| SecureOptions {
                    dir: SecureDir("certs".into()),
                    allow_plain,
                    public: Vec::new(),
                    client_certificates: false,
                }),
                ..NodeOptions::default()
            };
            check(&options).map(|()| record(&options, &*data.files))
        };
        start(Some(false)).unwrap();
        start(None).expect("a node that has never joined may change its mind");
        std::fs::write(dir.path().join("IDENTITY"), "").unwrap();
        start(None).unwrap();
        start(Some(false)).unwrap();
        let refusal = start(None).unwrap_err().to_string();
        assert!(refusal.contains("last ran with --secure"), "{refusal}");
        start(Some(true)).unwrap();
        start(None).unwrap();
    }
}
