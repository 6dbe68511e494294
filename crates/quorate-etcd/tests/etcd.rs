//! All integration tests of the crate. They are one program, which compiles the clients only once.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test may panic, and uses files and threads"
)]

mod grpc;
mod program;
