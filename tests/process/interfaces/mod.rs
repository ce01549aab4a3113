//! What clients and administrators see through each frontend.

mod access_keys;
mod dynamo;
mod events;
mod functions;
pub(crate) mod grpc;
mod health;
mod indexes;
mod kv;
mod pubsub;
mod redis;
mod sdk;
pub(crate) mod security;
pub(crate) mod status;
mod traces;
mod users;
mod vault;
mod web_pages;
