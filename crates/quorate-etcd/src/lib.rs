//! Serves the APIs of etcd from a quorate node.
//!
//! This library is the inside of the program `quorate-etcd`. Its items change in any release.
//! It is not compiled with `cfg(test)`, so all its tests are integration tests.

pub mod database;
pub mod grpc;
pub mod json;
pub mod proto;
mod request_body;
pub mod v2;
