//! A store's identity, and how the store finds its place in a cluster.
//!
//! [`data_dir`] keeps a store's identity on disk, with [`book`] (the other stores' addresses); both write
//! their small files through [`durable`]. An empty store gets its [`membership`] from the founder of a new
//! cluster ([`bootstrap`], [`peers`]) or from a running one ([`join`]). [`reunion`] finds the others again
//! after many have moved.

pub mod book;
pub mod data_dir;
pub mod durable;

pub mod bootstrap;
pub mod join;
pub mod membership;
pub mod peers;
pub mod reunion;

pub use crate::identity::Identity;
pub use data_dir::{DataDir, DataDirError, Versions, FORMAT};
