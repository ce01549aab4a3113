//! The bytes between processes, below any meaning: sockets that threads poll, and links between stores.
//!
//! [`poll`] is epoll, and [`poll::ports`] lets a thread read sockets of others besides its own work. A
//! [`link`] is the TCP connection that one store opens to another. It begins with a [`greeting`], and carries
//! frames ([`frame`], [`checksum`], [`reader`]). [`send_queue`] sends requests on a link, and [`in_flight`] finds their callers again; [`reply_queue`]
//! sends the responses. Both write through a [`link_writer`]. [`dial`] opens gRPC connections, for rare calls.
//! Either kind goes through a [`relay`] while the direct way fails.
//! [`listen`] opens ports, and says who has one that is taken ([`port_owner`]). Frontends tell [`audit`] who did what.
//!
//! An [`acceptor`] accepts a port's connections, with or without [`tls`]. Tasks use a connection as a [`stream`], and threads
//! that poll use it as a [`socket`].

#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns sockets and clocks, see clippy.toml"
)]

pub mod poll;

pub mod link;

pub mod checksum;
pub mod frame;
pub mod greeting;
pub mod reader;

mod in_flight;
pub mod reply_queue;
pub mod send_queue;

mod link_writer;

pub mod dial;
pub mod relay;

pub mod acceptor;
pub mod socket;
pub mod stream;
pub mod tls;

pub mod listen;
pub mod port_owner;

pub mod audit;

#[cfg(test)]
mod tests;

use rangekv_proto::{PeerCall, ReplySink};
use std::sync::Arc;

/// A request, the sink for its response, and the sink's token for it.
pub type OutgoingRequest<T> = (T, Arc<dyn ReplySink>, u64);

/// A call on its way to another node.
pub type OutgoingCall = OutgoingRequest<PeerCall>;
