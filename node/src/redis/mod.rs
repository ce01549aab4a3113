//! Requests that a node carries out for its frontends: [`wait`] and [`metaraft`] for Redis, and [`strings`] for keys and values over HTTP.

pub mod metaraft;
pub mod strings;
pub mod wait;
