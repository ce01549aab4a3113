//! A store's identity, and how the store finds its place in a cluster.
//!
//! [`data_dir`] keeps a store's identity on disk, with [`book`] (the other stores' addresses); both write
//! their small files through [`durable`]. An empty store gets its [`membership`] from the founder of a new
//! cluster ([`bootstrap`], [`peers`]) or from a running one ([`join`]). [`reunion`] finds the others again
//! after many have moved.

pub mod book;
pub mod data_dir;
mod directory;
pub mod durable;
mod store;

pub mod bootstrap;
pub mod join;
pub mod membership;
pub mod peers;
pub mod reunion;

pub use data_dir::{DataDir, DataDirError, Versions, FORMAT};
pub use store::{wiped, Identity};

use crate::world::World;
use membership::Membership;
use std::sync::Arc;

/// How an empty store finds its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirstStart {
    /// Makes a cluster of one.
    Single,
    /// Makes a cluster of these members, this store among them.
    Bootstrap(Vec<Member>),
    /// Waits until the bootstrapping member, or a joining operator, gives it its place.
    Wait,
    /// Asks these stores (`host:port`) for a place in their cluster.
    Join(Vec<String>),
    /// Makes a cluster of placement nodes with those whose status HTTP is at these addresses
    /// (`host:port`), or enters theirs.
    Peers(Vec<String>),
}

/// Where the command line says that other members of the cluster are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contacts {
    /// gRPC addresses, `host:port`.
    pub grpc: Vec<String>,
    /// Status addresses of placement nodes, `host:port`.
    pub http: Vec<String>,
}

/// A member of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Unique name, such as `n1`.
    pub name: String,
    /// gRPC address, `host:port`, as others reach it.
    pub address: String,
}

/// Gets this empty store a membership, as it was told to. A new cluster gets `data_ranges` ranges. The error is final.
pub async fn obtain(
    world: &dyn World,
    membership: &Arc<Membership>,
    first_start: &FirstStart,
    data_ranges: Option<usize>,
) -> anyhow::Result<()> {
    tracing::info!(
        node = membership.name(),
        grpc = membership.addresses().grpc,
        redis = membership.addresses().redis,
        role = membership.role().name(),
        ?first_start,
        "the data directory is empty"
    );
    match first_start {
        FirstStart::Single => {
            let me = Member {
                name: membership.name(),
                address: membership.addresses().grpc.clone(),
            };
            bootstrap::found(world, membership, &[me], data_ranges).await?;
        }
        FirstStart::Bootstrap(members) => {
            bootstrap::found(world, membership, members, data_ranges).await?;
        }
        FirstStart::Join(addresses) => {
            join::join(world, membership, addresses, data_ranges)
                .await
                .map_err(anyhow::Error::msg)?;
        }
        FirstStart::Peers(peers) => peers::meet(world, membership, peers).await?,
        FirstStart::Wait => drop(membership.taken().await),
    }
    Ok(())
}
