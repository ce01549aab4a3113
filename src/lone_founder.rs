//! A store that founds a cluster of one has nobody to ask whether there is a cluster already. It may have lost its directory, after
//! others had joined it. Those keep calling its address, so it listens for them.
//!
//! Invariant lone-founder-yields: a store that has just founded a cluster, and is still alone in it, stops for good when another cluster
//! proves that one of its stores had this address. Its data stays as it is.
//!
//! This must not stop a store that only has inherited an address. So it holds for [`PROBATION`], and at the address of the founding.
//! The file `FOUNDED` has both. A store without that file never yields.

use rangekv_node::identity::membership::Membership;
use rangekv_node::identity::{self, FORMAT, FirstStartMode, atomic_file, is_loopback};
use rangekv_node::world::DataDirFiles;
use rangekv_runtime::clock::wall_ms;
use rangekv_runtime::network_status::is_network_up;
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::world::RealWorld;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The other stores may be down for long, as after a power cut.
const PROBATION: Duration = Duration::from_secs(24 * 3600);
/// A machine may have no network at all.
const NETWORK_WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The name of the file.
const KIND: &str = "founded";

/// The contents of the file `FOUNDED`.
#[derive(Serialize, Deserialize)]
struct FoundingRecord {
    address: String,
    /// Ms since the Unix epoch.
    time_ms: u64,
    /// The id of a cluster that has expected one of its stores here, and the id of that store.
    yielded_to: Option<(u64, u64)>,
}

/// Fails if this store has yielded. Otherwise returns a task that ends, with an error, when it must.
pub fn watch(
    membership: &Arc<Membership>,
) -> anyhow::Result<impl Future<Output = anyhow::Result<()>> + use<>> {
    let membership = membership.clone();
    let files = membership.with_data(|it| it.files.clone());
    let read = atomic_file::read_expendable::<FoundingRecord>;
    if let Some(earlier) = read(&*files, KIND, FORMAT)?.and_then(|it| it.yielded_to) {
        return Err(second_cluster(&*files, earlier));
    }
    // The wall clock of a machine that has started without its network may yet jump.
    let founded_now = membership.identity().is_none().then(Instant::now);
    Ok(async move {
        let call = membership.foreign_call().await;
        let record = tokio::task::block_in_place(|| read(&*files, KIND, FORMAT))?;
        let is_alone = membership.book.all().len() <= 1;
        let address = &membership.addresses.grpc;
        let is_new = |record: &FoundingRecord| match founded_now {
            Some(founded) => founded.elapsed() < PROBATION,
            None => record.is_on_probation(address, wall_ms()),
        };
        let Some(mut record) = record.filter(|it| is_alone && is_new(it)) else {
            tracing::warn!(
                cluster = format!("{:016x}", call.cluster),
                store = %call.to,
                "another cluster expects one of its stores at this address"
            );
            return std::future::pending().await;
        };
        let earlier = *record.yielded_to.insert((call.cluster, call.to.0));
        let error = second_cluster(&*files, earlier);
        let write = || atomic_file::write(&*files, KIND, FORMAT, &record);
        if let Err(error) = tokio::task::block_in_place(write) {
            tracing::error!(%error, "the next start will serve until it is called again");
        }
        Err(error)
    })
}

/// As [`identity::obtain`]. A store that may found a cluster first waits for its network, and writes the file `FOUNDED`.
pub async fn obtain(
    world: &RealWorld,
    membership: &Arc<Membership>,
    options: &NodeOptions,
) -> anyhow::Result<()> {
    let mode = &options.first_start;
    if *mode != FirstStartMode::Single {
        rangekv_runtime::service_manager::notify_ready("waiting for its cluster");
    }
    if !matches!(mode, FirstStartMode::Wait | FirstStartMode::Join(_)) {
        let address = membership.addresses.grpc.clone();
        if !is_loopback(&address) {
            wait_for_network(&address).await;
        }
        let record = FoundingRecord {
            address,
            time_ms: wall_ms(),
            yielded_to: None,
        };
        membership.with_data(|data| atomic_file::write(&*data.files, KIND, FORMAT, &record))?;
    }
    identity::obtain(world, membership, mode, options.data_ranges).await
}

/// Nobody can call while the network is down (silence-founds-nothing).
async fn wait_for_network(address: &str) {
    let is_up = || {
        is_network_up(address).unwrap_or_else(|error| {
            tracing::warn!(%error, "the state of the network is unknown");
            true
        })
    };
    if is_up() {
        return;
    }
    tracing::info!(address, at_most = ?NETWORK_WAIT_MAX, "waiting for the network before founding a cluster");
    let began = Instant::now();
    while !is_up() && began.elapsed() < NETWORK_WAIT_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // A call that began earlier must fail before the next one is made.
    tokio::time::sleep(rangekv_net::dial::CONNECT_TIME_MAX).await;
}

impl FoundingRecord {
    /// For a later start. A clock that was wrong at the founding may end the probation early.
    fn is_on_probation(&self, address: &str, now_ms: u64) -> bool {
        self.address == address && Duration::from_millis(now_ms.abs_diff(self.time_ms)) < PROBATION
    }
}

fn second_cluster(files: &dyn DataDirFiles, (cluster, store): (u64, u64)) -> anyhow::Error {
    anyhow::anyhow!(
        "this node has founded a new cluster in {}, but cluster {cluster:016x} has its store {store} at the same address: the earlier data \
         directory was wiped, or is not mounted, or --data-dir names the wrong one. Start with the right directory. If that is lost, run \
         `rangekv ctl store remove {store}` on another store, and start this node with --join and an empty directory. What clients have \
         written here since is not in that cluster. To keep the new cluster instead, delete {}",
        files.path().display(),
        atomic_file::path(files, KIND).display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_cluster_and_one_that_has_moved_do_not_yield() {
        const DAY_MS: u64 = 86_400_000;
        let record = FoundingRecord {
            address: "a:1".into(),
            time_ms: 5 * DAY_MS,
            yielded_to: None,
        };
        for (address, now_ms, yields) in [
            ("a:1", 6 * DAY_MS - 1, true),
            ("a:1", 5 * DAY_MS - 1, true),
            ("a:1", 6 * DAY_MS, false),
            ("a:1", DAY_MS, false),
            ("b:1", 5 * DAY_MS, false),
        ] {
            assert_eq!(
                record.is_on_probation(address, now_ms),
                yields,
                "{address} {now_ms}"
            );
        }
    }
}
