//! Tests of the gRPC services, with nodes in this process and the generated clients.

mod bad_input;
mod budget;
mod cluster;
mod coordination;
mod harness;
mod hashes;
mod json;
mod jwt_keys;
mod kv;
mod maintenance;
mod metrics;
mod parts;
mod permissions;
mod users;
mod v2;
mod watch;
