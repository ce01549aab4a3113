//! The operations of the API, a file for each family.

pub(crate) mod backups;
pub(crate) mod batch;
pub(crate) mod encryption;
pub(crate) mod item_json;
pub(crate) mod item_parser;
pub(crate) mod items;
pub(crate) mod pages;
pub(crate) mod tables;
pub(crate) mod tags;
pub(crate) mod throughput;
pub(crate) mod transact;
pub mod transfers;
