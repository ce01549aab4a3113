//! The placement driver's two ends. Every store reports by [`heartbeat`], and carries out the [`orders`]
//! that come back. The store that leads range 1 answers heartbeats ([`leader`]).

pub mod heartbeat;
pub(crate) mod majority;
pub mod orders;

pub mod leader;
pub mod notifying_model;

pub use leader::PlacementServer;
