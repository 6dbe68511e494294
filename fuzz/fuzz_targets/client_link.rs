//! The frames that a client receives from a member.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| quorate_fuzzing::client_link(data));
