//! What simulated clients do. Each workload checks the replies that it gets.

pub mod apart;
pub mod groups;
pub mod items;
pub mod lease;
pub(crate) mod once;
pub mod queues;
pub mod transactions;
pub mod walks;
pub mod workload;
