//! A node's part in `rangekv ctl report`.

use crate::node::running::Running;
use rangekv_node::operator::wire::NodeReport;

/// The report about this node.
pub async fn of(node: &Running) -> NodeReport {
    let about = format!(
        "rangekv {}\nsystem: {} {}\ncores: {}\nmemory: {} bytes\n",
        env!("CARGO_PKG_VERSION"),
        crate::procfs::system().unwrap_or_default(),
        std::env::consts::ARCH,
        std::thread::available_parallelism().map_or(1, usize::from),
        crate::procfs::machine_memory().unwrap_or(0),
    );
    let metrics = futures::future::OptionFuture::from(node.metrics.get().map(|gather| gather()));
    NodeReport {
        about,
        log: crate::recent_log::text(),
        metrics: metrics.await.unwrap_or_default(),
    }
}
