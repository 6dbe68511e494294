//! A node without a cluster, for the tests of the public API.

pub mod fake;
mod quota;
