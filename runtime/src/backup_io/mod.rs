//! The connections of backups and restores in a real process. The crate `rangekv-backup` has the logic.
//!
//! [`remote`] reaches a cluster by gRPC, [`target`] a directory or S3, and [`world`] the clock. A node reaches archives and buckets
//! through [`storage`].

pub mod remote;
pub mod target;
pub mod world;

pub mod storage;
