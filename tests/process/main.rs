//! Runs clusters of real `rangekv` processes on this machine. Nodes are killed, paused, lose power
//! and restart; in the end every acknowledged write is read back.
//!
//! The tests, by what happens to the nodes: [`starting`], [`crashing`], [`pausing`], [`broken_links`], [`long`], [`bank`],
//! [`limping`], [`drill`], [`reshaping`], [`placing`], [`steering`], [`recovering`], [`power`], [`memory`], [`full_disk`],
//! [`clocks`], [`logging`]. By interface:
//! [`grpc`], [`dynamo`], [`vault`], [`pubsub`], [`redis`], [`functions`], [`users`], [`events`], [`sdk`], [`kv`], [`web_pages`]. [`status`] tests
//! status over HTTP, [`traces`] the spans that a [`collector`] receives, and [`security`] TLS and roles. [`acceptance`] types
//! the guides into containers, and [`release`] installs the package.
//!
//! Shared code: [`process`] and [`cluster`] run nodes, [`operator`] runs `rangekv ctl`, [`disk`]
//! simulates power cuts, [`resp`] is a Redis client, [`writers`] write and keep a [`ledger`], and
//! [`stale`] looks for stale reads.
//!
//! No test asserts speed: a test waits for an event, for up to [`cluster::PATIENCE`], and prints the time that it took.
//! A test that fails keeps its nodes' logs and stacks ([`diagnostics`]).

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]

mod starting;

mod crashing;

mod pausing;

mod logging;

mod quarantine;

mod broken_links;

mod limping;

mod drill;

mod long;

mod bank;

mod reshaping;

mod placing;

mod gathering;

mod steering;

mod recovering;

mod grpc;

mod dynamo;

mod vault;

mod pubsub;

mod indexes;
mod kv;

mod web_pages;

mod security;

mod redis;

mod functions;

mod users;

mod events;

mod sdk;

mod power;

mod memory;

mod full_disk;

mod clocks;

mod status;

mod traces;

mod acceptance;

mod release;

mod diagnostics;

mod access_keys;
mod browser;
mod cluster;
mod collector;
mod disk;
mod doors;
mod ledger;
mod operator;
mod process;
mod resp;
mod stale;
mod writers;
