//! The tests of this crate that use its public interface alone. They are one program, because each program costs a link.

mod assignments;
mod hot_keys;
mod moments;
mod noting;
mod prefetch;
mod priorities;
mod record_cache;
mod scripts;
mod slow_writes;
mod span_cache;
mod statistics;
mod storage_disk;
mod storage_engine;
mod storage_log_model;
mod storage_scripts;
mod threads;
mod tombstone_spans;
mod transactions;
mod woken;

// Shared by the tests.
mod alone;
mod driven;
mod halting;
mod storage_support;
mod support;

// `threads` includes files of `src/`, which look for these modules in `crate`.
use rangekv_store::{
    bugs, checksum, clocks, engine, event, journal, measure, meta, metrics, notices, worker,
    write_observer,
};
use threads::{consistent_read, reader, shared, sync};
