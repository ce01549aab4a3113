//! Nodes are killed, paused, slowed down, cut off, and run out of memory and disk.

mod bank;
mod broken_links;
mod clocks;
mod crashing;
mod damage;
mod drill;
mod full_disk;
mod half_broken;
mod hung_disk;
mod limping;
mod long;
mod memory;
mod pausing;
mod power;
mod quarantine;
mod queues;
