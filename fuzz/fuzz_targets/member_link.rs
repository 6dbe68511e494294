//! The frames that a member receives from a client.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quorate_fuzzing::member_link(data));
