//! Reads and writes the database file of etcd, which is the content of its snapshots.
//!
//! The file is a bbolt database (module `bolt`) with etcd's buckets. Both directions stream
//! the versions. The fuzz targets include this folder, so it uses no other module of its crate.

mod bolt;
mod bolt_reader;
mod bolt_writer;
mod load;
mod save;
mod schema;
mod users;

use std::io;

pub use self::bolt::{BoltLayout, is_database, meta_checksum};
pub use self::load::DatabaseReader;
pub use self::save::DatabaseContent;
pub use self::users::{
    AUTH_ATTRIBUTE, AuthMode, PASSWORD_ATTRIBUTES, ROLE_ATTRIBUTES, SECRET_ATTRIBUTE,
    USER_ATTRIBUTES,
};

/// Returns the error for a damaged page.
fn damaged(page: u64, problem: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("page {page} is damaged: {problem}"))
}
