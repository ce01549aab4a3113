//! Runs that measure one thing in virtual time, such as how soon a lost leader is replaced.

pub mod colocate;
pub mod consistency;
pub mod copies;
pub mod dead_link;
pub mod failover;
pub mod full_disk;
pub mod harmed_disks;
pub mod health_history;
pub mod hung_disk;
pub mod limp;
pub mod maintenance;
pub mod narrow;
pub mod outage;
pub mod removals;
pub mod reshape;
pub mod scripted;
pub mod zones;
