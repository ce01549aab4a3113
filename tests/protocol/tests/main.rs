//! The models of transactions across ranges.

mod commit;
mod isolation;
