//! Commands that only the router and the store send: pages of keyspace scans, chunks of large values, values on their
//! way between ranges, and garbage collection.

mod command;
pub mod download;
pub mod dry_run;
pub(crate) mod flush;
pub mod gc;
pub(crate) mod hot_keys;
pub mod migrate;
pub mod paging;
mod random_key;
pub mod raw_reads;
pub mod serialized_value;
pub mod sub_request;
pub mod upload;

pub use command::InternalCommand;
