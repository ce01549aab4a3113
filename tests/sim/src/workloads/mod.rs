//! What simulated clients do. Each workload checks the replies that it gets.

pub mod cross_range;
pub mod groups;
pub mod items;
pub mod jobs;
pub mod keyspace_scans;
pub mod lease;
pub mod queues;
pub mod transactions;
pub mod workload;
