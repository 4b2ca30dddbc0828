#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| folkmoot_server::read_any_body(bytes));
