//! Search through its door, over ranges in memory. The simulation has it over Raft.

mod cluster;
mod commands;
mod model;
mod vectors;
