//! The gRPC port ([`port`]) and its services.
//!
//! [`stores`] is for other stores. Administrators have [`raft_admin`], for one Raft group at a time, and
//! [`distribution`], for the table of all ranges; proto/proto/{raft_admin,distribution}.proto describe each
//! call. [`backup`] is for backups and restores. The services convert, and call [`rangekv_node::admin`].

mod backup;
pub mod distribution;
mod memory_budget;
pub mod port;
pub mod raft_admin;
pub mod stores;

mod group;
mod guard;
mod operations;

use rangekv_node::admin::failure::AdminError;
use tonic::Status;

type Answer<T> = Result<tonic::Response<T>, Status>;

/// A failure in gRPC's words.
fn status(failure: AdminError) -> Status {
    let message = failure.message().to_owned();
    match failure {
        AdminError::Invalid(_) => Status::invalid_argument(message),
        AdminError::NotFound(_) => Status::not_found(message),
        AdminError::Stale(_) => Status::aborted(message),
        AdminError::Refused(_) => Status::failed_precondition(message),
        AdminError::Unavailable(_) => Status::unavailable(message),
        AdminError::Unknown(_) => Status::unknown(message),
    }
}
