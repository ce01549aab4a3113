//! A node's part in `rangekv ctl report`.

use super::failure::Failure;
use super::wire::CtlCommand;
use super::Cluster;
use rangekv_proto::StoreId;
use serde::{Deserialize, Serialize};

/// What one process says of itself. It has no flags and no environment, which may hold secrets.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    /// Its version, and its machine.
    pub about: String,
    /// The last lines of its log.
    pub log: String,
    /// As `/metrics` has them for Prometheus; empty while it starts.
    pub metrics: String,
}

impl Cluster<'_> {
    /// The report of `store`, which may be this one.
    pub async fn report(self, store: StoreId) -> Result<NodeReport, Failure> {
        if store != self.node.identity.store_id() {
            return self
                .ask_store(store, CtlCommand::NodeReport { store: store.0 })
                .await;
        }
        let about = format!(
            "rangekv {}\nsystem: {} {}\ncores: {}\nmemory: {} bytes\n",
            env!("CARGO_PKG_VERSION"),
            crate::procfs::system().unwrap_or_default(),
            std::env::consts::ARCH,
            std::thread::available_parallelism().map_or(1, usize::from),
            crate::procfs::machine_memory().unwrap_or(0),
        );
        let metrics =
            futures::future::OptionFuture::from(self.node.metrics.get().map(|gather| gather()));
        Ok(NodeReport {
            about,
            log: crate::recent_log::text(),
            metrics: metrics.await.unwrap_or_default(),
        })
    }
}
