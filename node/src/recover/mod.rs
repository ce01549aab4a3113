//! The decisions of `rangekv ctl recover`, for ranges that have lost their majority for good: a [`plan`] from a [`survey`] of each
//! surviving store. `cli/src/ctl/recover/` reads and changes the disks.

mod election;
pub mod plan;
pub mod survey;
