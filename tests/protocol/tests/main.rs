//! The models of transactions across ranges, and of reads at followers.

mod batch;
mod commit;
mod follower_read;
mod forwarding;
mod group;
mod group_waits;
mod isolation;
mod snapshot_read;
