//! The libFuzzer entry point of the `rejoin` target. Its body is in `src/`, which the replay on
//! stable Rust shares.

#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| weft_fuzz::run("rejoin", bytes));
