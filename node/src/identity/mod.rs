//! A store's identity, and how the store finds its place in a cluster.
//!
//! [`data_dir`] keeps a store's identity on disk, with [`address_book`] (the other stores' addresses); both write
//! their small files through [`atomic_file`]. An empty store gets its [`membership`] from the founder of a new
//! cluster ([`bootstrap`], [`discovery`]) or from a running one ([`join`]). [`rejoin`] finds the others again
//! after many have moved. [`witness`] shuts out copies of a data directory. A store whose files are damaged or set back gets a [`replacement`].

pub mod address_book;
pub mod atomic_file;
pub mod data_dir;
mod disk_files;
mod store;

pub mod bootstrap;
pub mod discovery;
pub mod join;
pub mod membership;
pub mod rejoin;
pub mod replacement;
pub mod witness;

pub use data_dir::{DataDir, DataDirError, DataDirVersions, FORMAT};
pub use rangekv_pd::bootstrap::InitialMember;
pub use store::{Identity, wiped};

use crate::world::World;
use membership::Membership;
use rangekv_pd::bootstrap::{DATA_RANGES_DEFAULT, InitialLayout};
use rangekv_pd::config::ReplicationMode;
use std::sync::Arc;
use std::time::Duration;

/// A founder's port is open for so long before it decides. The stores of a running cluster call a missing store at least once a second.
const LISTEN: Duration = Duration::from_millis(1_500);

/// The way in which an empty store finds its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirstStartMode {
    /// Makes a cluster of one.
    Single,
    /// Makes a cluster of these members, this store among them.
    Bootstrap(Vec<InitialMember>),
    /// Waits until the bootstrapping member, or a joining administrator, gives it its place.
    Wait,
    /// Asks these stores (`host:port`) for a place in their cluster.
    Join(Vec<String>),
    /// As `Join`, but if none of these stores belongs to a cluster, the first one makes a cluster of one.
    BootstrapOrJoin(Vec<String>),
    /// Makes a cluster of placement nodes with those whose status HTTP is at these addresses
    /// (`host:port`), or enters theirs.
    Peers(Vec<String>),
}

/// The addresses of other members, from the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeedAddresses {
    /// gRPC addresses, `host:port`.
    pub grpc: Vec<String>,
    /// Status addresses of placement nodes, `host:port`.
    pub http: Vec<String>,
}

/// Gets this empty store a membership, as it was told to. A new cluster gets `data_ranges` ranges. The error is final.
pub async fn obtain(
    world: &dyn World,
    membership: &Arc<Membership>,
    first_start: &FirstStartMode,
    data_ranges: Option<usize>,
) -> anyhow::Result<()> {
    tracing::info!(
        node = membership.name(),
        grpc = membership.addresses.grpc,
        redis = membership.addresses.redis,
        role = membership.role.name(),
        ?first_start,
        "the data directory is empty"
    );
    let address = &membership.addresses.grpc;
    let may_found_again = match first_start {
        FirstStartMode::Single => membership.asked_name.is_some() || !is_loopback(address),
        FirstStartMode::Bootstrap(_) | FirstStartMode::BootstrapOrJoin(_) => !is_loopback(address),
        FirstStartMode::Wait | FirstStartMode::Join(_) | FirstStartMode::Peers(_) => false,
    };
    if may_found_again {
        // The command line may name none of the stores that have joined this one's earlier directory.
        world.sleep(LISTEN).await;
    }
    let alone = [InitialMember {
        name: membership.name(),
        address: address.clone(),
    }];
    let ranges = data_ranges.unwrap_or(DATA_RANGES_DEFAULT);
    let plan = |members: &_| InitialLayout::plan(members, ranges, ReplicationMode::Auto);
    let found = |members| bootstrap::found(world, membership, members, plan);
    match first_start {
        FirstStartMode::Single => found(&alone[..]).await?,
        FirstStartMode::Bootstrap(members) => found(members).await?,
        FirstStartMode::BootstrapOrJoin(all)
            if bootstrap::is_founder(world, membership, all).await =>
        {
            found(&alone).await?
        }
        FirstStartMode::BootstrapOrJoin(all) => join::join(world, membership, all, None).await?,
        FirstStartMode::Join(all) => join::join(world, membership, all, data_ranges).await?,
        FirstStartMode::Peers(peers) => discovery::meet(world, membership, peers).await?,
        FirstStartMode::Wait => drop(membership.taken().await),
    }
    Ok(())
}

/// Whether `host:port` means something only on this machine.
pub fn is_loopback(address: &str) -> bool {
    ["127.", "localhost:", "[::1]:"]
        .iter()
        .any(|own| address.starts_with(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_by_any_name() {
        for (address, own) in [
            ("127.0.0.1:50051", true),
            ("localhost:1", true),
            ("[::1]:1", true),
            ("10.0.0.11:50051", false),
            ("node1:50051", false),
        ] {
            assert_eq!(is_loopback(address), own, "{address}");
        }
    }
}
