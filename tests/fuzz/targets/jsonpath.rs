//! Gives libFuzzer's inputs to `../jsonpath.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    rangekv_fuzz::jsonpath::check(input);
});
