//! The servers of the APIs, where clients, administrators and other stores come in. Each server translates: a request goes to
//! [`rangekv_node::admin`] or to the ranges, and the answer goes back in the API's own format.

// These macros panic at a closed pipe or a full disk.
#![warn(clippy::print_stdout, clippy::print_stderr)]
#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns sockets, disks, threads and clocks, see clippy.toml"
)]
#![allow(
    missing_docs,
    reason = "fields whose names say everything have no comment"
)]

mod ctl;
pub mod dynamo;
pub mod grpc;
pub mod http;
pub mod kv;
pub mod redis;
mod report;
