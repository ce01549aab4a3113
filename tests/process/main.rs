//! Runs clusters of real `rangekv` processes on this machine. Nodes are killed, paused, lose power
//! and restart; in the end every acknowledged write is read back.
//!
//! The tests, by what happens to the nodes: [`starting`], [`crashing`](faults::crashing), [`pausing`](faults::pausing), [`broken_links`](faults::broken_links), [`long`](faults::long), [`bank`](faults::bank),
//! [`limping`](faults::limping), [`drill`](faults::drill), [`reshaping`], [`placing`], [`steering`], [`recovering`], [`backups`], [`power`](faults::power), [`memory`](faults::memory), [`full_disk`](faults::full_disk),
//! [`clocks`](faults::clocks), [`logging`]. By interface:
//! [`grpc`](interfaces::grpc), [`dynamo`](interfaces::dynamo), [`vault`](interfaces::vault), [`pubsub`](interfaces::pubsub), [`redis`](interfaces::redis), [`functions`](interfaces::functions), [`users`](interfaces::users), [`events`](interfaces::events), [`sdk`](interfaces::sdk), [`kv`](interfaces::kv), [`web_pages`](interfaces::web_pages). [`status`](interfaces::status) tests
//! status over HTTP, [`traces`](interfaces::traces) the spans that a [`collector`] receives, and [`security`](interfaces::security) TLS and roles. [`acceptance`] types
//! the guides into containers, and [`release`] installs the package.
//!
//! Shared code: [`process`] and [`cluster`] run nodes, [`admin`] runs `rangekv ctl`, [`disk`]
//! simulates power cuts, [`resp`] is a Redis client, [`writers`] write and keep a [`ledger`], and
//! [`stale`] looks for stale reads.
//!
//! No test asserts speed: a test waits for an event, for up to [`cluster::TIME_BUDGET`], and prints the time that it took.
//! A test that fails keeps its nodes' logs and stacks ([`diagnostics`]).

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]

mod faults;
mod interfaces;
mod starting;

mod logging;

mod reshaping;

mod placing;

mod colocation;

mod steering;

mod production;
mod recovering;

mod backups;

mod transfers;

mod acceptance;

mod release;

mod deployment;

mod diagnostics;

mod admin;
mod browser;
mod client_pool;
mod cluster;
mod collector;
mod disk;
mod ledger;
mod process;
mod resp;
mod stale;
mod writers;
