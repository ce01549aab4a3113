//! The simulation: a whole cluster of stores in one thread, from one seed, in virtual time.
//!
//! It runs the product's own workers, logs, state records, data models, route cache and retry policy over a simulated
//! network, disks and clocks. The seed decides which faults happen. At the end, the simulation checks that no data
//! was lost or invented, and that the cluster has recovered.
//!
//! In reading order:
//! - [`cluster`] is the event loop; [`stores`] and [`requests`] handle most of its events. [`node`] is one machine.
//! - [`faults`] draws the strength of each fault from the seed, and [`nemesis`] causes the faults.
//! - [`client`] and [`connection`] are the clients, [`workload`] chooses their operations, and [`items`] has those of
//!   DynamoDB clients. [`apart`], [`queues`] and [`groups`] are workloads of their own. [`door`] and [`streams`] connect
//!   the clients with the stores. `tables` is a DynamoDB table with indexes.
//! - [`placement`] is the placement driver. [`versions`] simulates rolling upgrades. [`admin`] changes ranges, too.
//! - [`checks`] has the invariants that hold at every moment, [`ending`] those that hold at the end. [`history`] and
//!   [`checker`] show whether clients got correct replies.
//! - [`failover`] measures how soon a lost leader is replaced, [`reshape`] how long clients wait while ranges change,
//!   and [`limp`] how soon a slow store leads no data. [`narrow`] gives snapshots little bandwidth. [`gather`] shows that
//!   the placement comes to rest, with transactions across ranges and without.
//! - [`run`] runs seeds, and reduces failing ones.
//!
//! Threads, sockets and RocksDB are left out. Tests with real processes cover them.

pub mod admin;
pub mod apart;
pub mod bugs;
pub mod checker;
pub mod checks;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod connection;
pub mod door;
pub mod ending;
pub mod failover;
pub mod faults;
mod finisher;
pub mod gather;
pub mod groups;
pub mod history;
pub mod items;
pub mod lease;
pub mod limp;
pub mod log;
pub mod narrow;
pub mod nemesis;
pub mod net;
pub mod node;
mod once;
pub mod placement;
pub mod queues;
pub mod random;
pub mod requests;
pub mod reshape;
pub mod run;
pub mod schedule;
pub mod snapshots;
pub mod stores;
pub mod streams;
mod tables;
pub mod transactions;
pub mod versions;
pub mod walks;
pub mod workload;
