//! Connects the Redis door to the node. The door itself is `router/redis/src/server/`.
//!
//! [`info`] answers `INFO` and `CLUSTER`, [`errands`] does what takes other stores, and [`waiting`]
//! answers clients of a store that has no seat yet.

pub mod errands;
pub mod info;
pub mod waiting;
