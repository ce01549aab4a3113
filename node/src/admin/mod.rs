//! Everything that people and programs can ask of a cluster, or order it to do, through any frontend.
//!
//! A frontend makes a [`ClusterAdmin`] from its own store, and calls its methods. The answers are the types of [`wire`].
//! Any store can be asked: [`forward`] passes a request on if only the placement driver's leader can answer it.
//!
//! - To ask: [`overview`] shows the whole cluster, [`placement`] what the placement driver does and why,
//!   [`raft_state`] one range as its replicas see it, [`catalog`] the table of all ranges and its version,
//!   [`history`] the load of the last hours, [`hot_keys`] the keys that cause it, [`clients`] the clients that do.
//! - To order: [`ranges`] splits and merges ranges and moves their leaders, [`members`] changes who holds
//!   them, [`stores`] empties and removes stores, [`settings`] configures the cluster. [`versioned_changes`] makes
//!   changes that were decided by a version of the catalog. [`backups`] carries out the orders of a restore.
//!   [`jobs`] lists and cancels background jobs. [`tenants`] shows and configures databases and users. [`upgrade`] finalizes an upgrade.
//!
//! [`commands`] maps the commands of `rangekv ctl` to all of these. An [`AdminError`] says why something was not done, and what would help.

pub mod failure;
pub mod wire;

pub mod commands;
pub mod forward;

pub mod access_keys;
pub mod backups;
pub mod catalog;
pub mod clients;
pub mod history;
pub mod hot_keys;
mod key_names;
pub mod overview;
pub mod placement;
pub mod raft_state;

mod direct_orders;
pub mod jobs;
pub mod members;
mod metadata;
pub mod ranges;
pub mod settings;
pub mod stores;
pub mod tenants;
pub mod upgrade;
pub mod versioned_changes;

use crate::Node;
use failure::AdminError;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::internal::placement_command::{Kind, ReadState};
use std::time::Duration;

/// A call to a range's leader takes no longer.
pub const CALL_TIME_MAX: Duration = Duration::from_secs(5);

/// How often a change is looked for that is under way.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The cluster, as administrators reach it through one of its stores.
#[derive(Clone, Copy)]
pub struct ClusterAdmin<'a> {
    node: &'a Node,
    /// Another store has passed the request on to this one, which does not pass it on again.
    passed_on: bool,
}

impl<'a> ClusterAdmin<'a> {
    /// For a request that has come to `node` from outside the cluster.
    pub fn of(node: &'a Node) -> Self {
        ClusterAdmin::asked_by(node, false)
    }

    /// For a request that another store may have passed on to `node`.
    pub fn asked_by(node: &'a Node, passed_on: bool) -> Self {
        ClusterAdmin { node, passed_on }
    }
}

/// The placement state after `kind`.
pub async fn placement_state(node: &Node, kind: Kind) -> Result<PlacementState, AdminError> {
    let reply = node.client.placement(kind, CALL_TIME_MAX).await?;
    let state = reply.state.filter(|_| reply.error.is_empty());
    state.ok_or(AdminError::Refused(reply.error))
}

/// The placement state as it is now.
pub async fn read_state(node: &Node) -> Result<PlacementState, AdminError> {
    placement_state(node, Kind::ReadState(ReadState {})).await
}
