//! What a store measures of its ranges: their [`size`], their [`load`] by key, their rates ([`meter`]), and the recent [`activity`] of
//! all of them. The placement driver and the status page live on it.

pub mod activity;
pub mod load;
pub mod meter;
pub mod size;
