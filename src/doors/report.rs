//! A node's part in `rangekv ctl report`.

use crate::node::running::Running;
use rangekv_node::operator::failure::Failure;
use rangekv_node::operator::wire::{CtlCommand, NodeReport};
use rangekv_node::operator::Cluster;
use rangekv_proto::StoreId;

/// The report of `store`, which may be this one.
pub async fn of(
    node: &Running,
    cluster: Cluster<'_>,
    store: StoreId,
) -> Result<NodeReport, Failure> {
    if store != node.identity.store_id() {
        return cluster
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
    let metrics = futures::future::OptionFuture::from(node.metrics.get().map(|gather| gather()));
    Ok(NodeReport {
        about,
        log: crate::recent_log::text(),
        metrics: metrics.await.unwrap_or_default(),
    })
}
