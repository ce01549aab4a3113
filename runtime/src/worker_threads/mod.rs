//! The thread that owns all replicas of this store, and what works for it.
//!
//! [`storage`] opens the data, and the worker over it. [`mailbox`] is how other threads reach the worker,
//! [`driver`] its loop, and [`round`] one turn of that. The [`pool`] shares its work under load, in a [`lockstep`]. [`syncers`] make the log
//! durable beside it, [`disk_reads`] reads the disk for it, [`evaluations`] run slow commands, [`catch_up`] serves replicas that lag,
//! [`store_latency`] measures how quick the store is, and
//! [`watchdog`] stands in for a worker that is stuck. [`disk`] and its [`ballast`] keep space for deletions.
//! `directory_watch` ends the process if its files are taken away.
//! [`damaged_files`] keeps those of a store that was replaced.
//! [`mean`] averages the times of rounds and syncs.

pub mod damaged_files;
pub mod storage;

pub mod driver;
pub mod mailbox;
pub mod round;

pub mod catch_up;
pub mod disk_reads;
pub mod evaluations;
pub mod lockstep;
pub mod mean;
pub mod pool;
pub mod store_latency;
pub mod syncers;
pub mod watchdog;

pub mod ballast;
mod directory_watch;
pub mod disk;
