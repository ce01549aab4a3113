//! Gives libFuzzer's inputs to `../lua.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    rangekv_fuzz::lua::check(input);
});
