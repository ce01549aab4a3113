//! The thread that owns all replicas of this store, and what works for it.
//!
//! [`open_store`] opens the data, and the worker over it. [`mailbox`] is how other threads reach the worker,
//! [`driver`] its loop, and [`round`] one turn of that. The [`pool`] shares its work under load, in a [`lockstep`]. [`log_sync`] make the log
//! durable beside it, [`disk_reads`] reads the disk for it, [`evaluation_pool`] run slow commands, [`catch_up`] serves replicas that lag,
//! [`store_latency`] measures how quick the store is, and
//! [`watchdog`] stands in for a worker that is stuck. [`disk_space`] and its [`ballast`] keep space for deletions.
//! `directory_watch` ends the process if its files are taken away.
//! [`damaged_files`] keeps those of a store that was replaced.
//! [`moving_average`] averages the times of rounds and syncs.

pub mod damaged_files;
pub mod open_store;

pub mod driver;
pub mod mailbox;
pub mod round;

pub mod catch_up;
pub mod disk_reads;
pub mod evaluation_pool;
pub mod lockstep;
pub mod log_sync;
pub mod moving_average;
pub mod pool;
pub mod store_latency;
pub mod watchdog;

pub mod ballast;
mod directory_watch;
pub mod disk_space;
