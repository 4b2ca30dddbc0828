#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| folkmoot_core::fuzz::message(bytes));
