//! Readers beside the worker, in every order of their steps, and with every value that the memory orderings allow.
//!
//! `loom` runs files of `src/`, which are modules here. Their `crate::sync` is [`sync`], with loom's locks and atomics.

#![allow(dead_code, reason = "the files have more than the tests use")]

#[path = "../../src/consistent_read.rs"]
pub mod consistent_read;
#[path = "../../src/reader.rs"]
pub mod reader;
#[path = "../../src/shared.rs"]
pub mod shared;
pub mod sync;

mod cache;
mod reads;
mod scans;
mod write_buffer;
