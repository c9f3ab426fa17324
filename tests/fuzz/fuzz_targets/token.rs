//! The libFuzzer entry point of the `token` target. Its body is in `weft-cli`, whose unit tests
//! replay the corpus.

#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| weft_cli::fuzz_token(bytes));
