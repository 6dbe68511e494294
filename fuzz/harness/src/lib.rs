//! The fuzz targets: functions that process arbitrary bytes and panic if a guarantee is violated.
//!
//! Each *target* takes the bytes of one case. Its guarantees are listed at the start of its file.
//! The same functions run in two ways:
//!
//! ```text
//!   fuzz/fuzz_targets/NAME.rs   libFuzzer generates cases until it is stopped
//!   bounded.rs                  `cargo test` runs every case in fuzz/corpus/NAME, and some small
//!                               changes of each case, which are always the same
//! ```
//!
//! A target that only detects panics finds few bugs. Each target therefore also checks the result:
//!
//! - Decoded data encodes to the same bytes again.
//! - Invalid input is rejected with the right error.
//! - An opened log contains what was written.
//! - A store returns the same results as a reference model.
//!
//! Random bytes almost never contain a valid checksum. If a checksum protects some data, the case
//! therefore only describes the data, and the target adds the right checksum (`wal/crafted.rs`,
//! `snapshot.rs`, `deliver/forge.rs`, `search/forge.rs`).
//!
//! Invariants:
//! - A target depends only on its bytes, and uses no clock, no random numbers and no files. A case
//!   that fails once therefore always fails, and can be added to the corpus.
//! - Every byte string is a valid case. Reads past the end of a case return zeros (`input.rs`).
//! - The cost of a case is bounded, whatever it contains.
//!
//! The targets do not check how much memory a case uses. The fuzzer limits it (`-rss_limit_mb`).
//!
//! This crate is not published. Only tests and the fuzzer use it.
#![allow(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a target reports a violation with a panic"
)]

mod admin_request;
mod command;
mod config;
mod corruption;
mod deliver;
mod disk;
mod envelope;
mod etcd_database;
mod etcd_http2;
mod etcd_json;
mod etcd_v2;
mod frames;
mod input;
mod inspect;
mod link;
mod members;
mod search;
mod snapshot;
mod store;
mod wal;

#[cfg(test)]
mod bounded;

pub use admin_request::admin_request;
pub use command::command_decode;
pub use config::config;
pub use deliver::deliver;
pub use envelope::envelope;
pub use etcd_database::etcd_database;
pub use etcd_http2::etcd_http2;
pub use etcd_json::etcd_json;
pub use etcd_v2::etcd_v2;
pub use frames::frames;
pub use link::{client_link, member_link};
pub use snapshot::snapshot_read;
pub use store::store_model;
pub use wal::wal_scan;
