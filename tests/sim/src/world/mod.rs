//! What the simulation puts in the place of machines: time, chance, clocks, disks, the network and threads.

pub mod clock;
pub mod log;
pub(crate) mod machine;
pub mod net;
pub mod random;
pub(crate) mod runtime;
pub mod schedule;
pub mod streams;
