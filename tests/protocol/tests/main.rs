//! The models of transactions across ranges.

mod commit;
mod forwarding;
mod isolation;
