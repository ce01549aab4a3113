//! What the simulation puts in the place of machines: time, chance, clocks, disks, the network and threads.

pub mod clock;
pub mod home;
pub mod log;
pub mod net;
pub mod random;
pub mod schedule;
pub mod streams;
