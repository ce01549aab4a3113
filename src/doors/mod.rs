//! Where clients, operators and other stores come in. A door translates: what it is asked goes to
//! [`rangekv_node::operator`], or to the ranges, and the answer back into the door's own words.

pub mod ctl;
pub mod dynamo;
pub mod grpc;
pub mod http;
pub mod kv;
pub mod redis;
mod report;
