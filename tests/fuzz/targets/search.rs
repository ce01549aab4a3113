//! Gives libFuzzer's inputs to `../search.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    rangekv_fuzz::search::check(input);
});
