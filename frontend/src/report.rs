//! A node's part in `rangekv ctl report`.

use rangekv_node::admin::wire::NodeDiagnostics;
use rangekv_runtime::running_node::RunningNode;

/// The report about this node.
pub async fn of(node: &RunningNode) -> NodeDiagnostics {
    let about = format!(
        "rangekv {}\nsystem: {} {}\ncores: {}\nmemory: {} bytes\n",
        env!("CARGO_PKG_VERSION"),
        rangekv_runtime::procfs::system().unwrap_or_default(),
        std::env::consts::ARCH,
        std::thread::available_parallelism().map_or(1, usize::from),
        rangekv_runtime::procfs::machine_memory().unwrap_or(0),
    );
    let metrics = futures::future::OptionFuture::from(node.metrics.get().map(|gather| gather()));
    NodeDiagnostics {
        about,
        log: rangekv_runtime::recent_log::text(),
        metrics: metrics.await.unwrap_or_default(),
    }
}
