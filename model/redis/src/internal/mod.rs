//! Commands that only the router and the store send: pages of keyspace scans, chunks of large values, values on their
//! way between ranges, and garbage collection.

pub(crate) mod accesses;
mod command;
pub mod download;
pub mod dry_run;
pub(crate) mod flush;
pub mod gc;
pub mod migrate;
pub mod paging;
pub mod records;
pub mod serialized_value;
pub mod sub_request;
pub mod upload;

pub use command::InternalCommand;
