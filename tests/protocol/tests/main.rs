//! The models of transactions across ranges.

mod batch;
mod commit;
mod forwarding;
mod isolation;
