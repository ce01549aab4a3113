//! The models of transactions across ranges.

mod batch;
mod commit;
mod forwarding;
mod group;
mod group_waits;
mod isolation;
mod snapshot_read;
