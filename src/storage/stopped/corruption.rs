//! Turns the errors of the storage into a list of corrupt places.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::super::{corrupt_error, io_error, is_data_file};
use super::ReadOnlyVfs;
use crate::base::ids::Revision;
use crate::base::vfs::VfsFile;
use crate::error::{Error, ErrorKind, Result};
use crate::storage::identity::IDENTITY_FILE;

/// A corrupt place in a data directory or a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Corruption {
    /// The corrupt file, or the directory if the corruption concerns several files.
    pub path: PathBuf,
    /// The offset at which the corrupt sector, section or block begins, if there is one.
    pub offset: Option<u64>,
    /// What is wrong.
    pub cause: String,
    /// The key and the revision of each version in a corrupt block, compacted ones included.
    ///
    /// It is empty if the keys are unknown.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub keys: Vec<(Bytes, Revision)>,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is corrupt", self.path.display())?;
        if let Some(offset) = self.offset {
            write!(f, " at byte {offset}")?;
        }
        write!(f, ": {}", self.cause)
    }
}

/// An error cause that identifies the corrupt file and the offset in it.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(in crate::storage) struct CorruptBytes {
    pub(in crate::storage) path: PathBuf,
    pub(in crate::storage) offset: u64,
    pub(in crate::storage) cause: String,
}

/// Receives the corruption that an inspection finds.
pub struct CorruptionSink<'a> {
    pub vfs: &'a ReadOnlyVfs,
    pub found: &'a mut dyn FnMut(Corruption),
}

impl CorruptionSink<'_> {
    /// Reports an error that occurred in `path`. Returns the error instead if it is not corruption.
    pub fn report(&mut self, path: &Path, error: Error) -> Result<()> {
        self.report_keys(path, error, Vec::new())
    }

    pub(in crate::storage) fn report_keys(
        &mut self,
        path: &Path,
        error: Error,
        keys: Vec<(Bytes, Revision)>,
    ) -> Result<()> {
        if !is_corruption(&error) {
            return Err(error);
        }
        let (path, offset, cause) = match error.find_cause::<CorruptBytes>() {
            Some(place) => (&*place.path, Some(place.offset), place.cause.clone()),
            None => (path, None, error.to_string()),
        };
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_file = is_data_file(name) || name == IDENTITY_FILE;
        let path = if is_file { self.vfs.real_path(path) } else { path.to_owned() };
        (self.found)(Corruption { path, offset, cause, keys });
        Ok(())
    }

    /// Reads a part of a file. If that part is corrupt, this reports the corruption and returns
    /// `None`.
    pub(in crate::storage) fn read(
        &mut self,
        file: &dyn VfsFile,
        path: &Path,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<Option<usize>> {
        match file.read_at(offset, buf).map_err(|error| io_error("read", path, error)) {
            Ok(read) => Ok(Some(read)),
            Err(error) if is_corruption(&error) => {
                self.report(path, corrupt_error(path, offset, error))?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns whether `error` indicates corrupt files, rather than a problem of the reading process,
/// such as missing permissions or exhausted resources.
pub fn is_corruption(error: &Error) -> bool {
    let is_denied = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    let is_own_fault = error.is_exhausted() || error.find_cause().is_some_and(is_denied);
    (error.is_corrupt() || error.kind() == ErrorKind::Io) && !is_own_fault
}
