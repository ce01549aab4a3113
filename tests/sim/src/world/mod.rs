//! What the simulation puts in the place of machines: time, chance, clocks, disks and the network.

pub mod clock;
pub mod log;
pub mod net;
pub mod random;
pub mod schedule;
pub mod streams;
