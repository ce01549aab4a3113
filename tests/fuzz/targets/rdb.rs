//! Gives libFuzzer's inputs to `../rdb.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    rangekv_fuzz::rdb::check(input);
});
