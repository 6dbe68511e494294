//! Tests that a store returns the memory of deleted keys to the system.
//!
//! Each case of `src/bin/memory.rs` runs in its own process, so that it does not measure the
//! memory of another case. The resident memory is measured after the allocator has returned its
//! free memory to the system. The allocator cannot return small gaps between used records, so the
//! result includes those gaps.
#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test prints its result, and may panic"
)]

use std::process::Command;

/// Runs a case of `src/bin/memory.rs`, and returns the resident memory of the store in bytes.
///
/// The cases have up to a million keys of 32 bytes, with values of 256 bytes.
fn resident(case: &str) -> u64 {
    let out = Command::new(env!("CARGO_BIN_EXE_memory")).arg(case).output().unwrap();
    let (stdout, stderr) =
        (String::from_utf8(out.stdout).unwrap(), String::from_utf8(out.stderr).unwrap());
    assert!(out.status.success(), "{case}: {stderr}");
    print!("{stdout}");
    let (_, after) = stdout.split_once("\"resident_bytes\":").unwrap();
    after.split(',').next().unwrap().parse().unwrap()
}

/// CMP-8: a compaction frees the memory of deleted keys.
#[test]
#[cfg_attr(
    not(all(target_os = "linux", target_env = "gnu")),
    ignore = "requires Linux with glibc, which returns free memory on request"
)]
/// CMP-8
fn nine_tenths_deleted_and_compacted_are_given_back() {
    let (fresh, left) = (resident("tenth"), resident("deleted"));
    assert!(fresh > 28_800_000, "{fresh} bytes are less than the keys and values");
    assert!(left * 4 <= fresh * 5, "{left} bytes, but a new store needs {fresh}");
}
