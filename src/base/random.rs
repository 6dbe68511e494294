//! Random numbers from the operating system.

use crate::error::{Error, ErrorKind, Result};

pub fn random_number() -> Result<u64> {
    getrandom::u64().map_err(|error| {
        Error::new(ErrorKind::Io, format!("cannot get a random number from the system: {error}"))
    })
}
