//! `rangekv ctl` and `rangekv probe`: the administrator's side.
//!
//! [`args`] is the command line, [`client`] asks the stores, [`table`] prints their answers for people.
//! What both sides say to each other is [`rangekv_node::admin::wire`]. [`recover`] asks nobody: it works on the
//! directories of stores that don't run.

mod access_keys;
pub mod args;
mod check;
mod client;
mod health_tables;
mod load_tables;
pub mod login;
mod report;
pub mod table;

pub mod recover;

pub use client::{ctl, probe};
