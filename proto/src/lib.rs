//! The vocabulary that every crate shares: ids, range descriptors, requests and their errors ([`types`]), the formats
//! that all nodes understand ([`cluster_version`]), and the generated protobuf code ([`internal`]).
//!
//! Only [`convert`] and [`request_codec`] convert domain types to and from their wire form. All hand-written formats share one
//! encoding of numbers ([`varint`]). All crates reserve memory by one type ([`reservation`]).

mod bugs;
pub mod checked_codec;
pub mod cluster_version;
pub mod convert;
pub mod database_settings;
pub mod hex;
pub mod read_index;
mod rejected_streams;
pub mod request_codec;
pub mod reservation;
pub mod settings;
pub mod store_names;
pub mod types;
pub mod varint;
pub mod write_outcome;

/// Generated from `proto/internal.proto`.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod internal {
    tonic::include_proto!("rangekv.internal");
}

/// Generated from `proto/backup.proto`.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod backup {
    tonic::include_proto!("rangekv.backup");
}

/// Generated from `proto/raft_admin.proto` and `proto/distribution.proto`, which have no package.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod admin {
    tonic::include_proto!("_");
}

/// Generated from `proto/etcd.proto`. The load generator uses it to measure etcd.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod etcd {
    tonic::include_proto!("etcdserverpb");
}

/// Descriptors of the services that a store offers, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

pub use cluster_version::ClusterVersion;
pub use rejected_streams::RejectedStreams;
pub use types::*;
pub use write_outcome::{WriteId, WriteOutcome};
