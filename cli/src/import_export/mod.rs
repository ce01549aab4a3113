//! Imports and exports in a real process. The crate `rangekv-transfer` has the logic.
//!
//! [`args`] is the command line of `rangekv import` and `rangekv export`. [`mod@import`] and [`mod@export`] carry it out, and [`terminal`]
//! gives them signals, a scratch directory and the screen.

pub mod args;
mod export;
mod import;
pub(super) mod terminal;

pub use export::export;
pub use import::import;
