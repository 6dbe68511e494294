//! The metadata of a job: pairs of texts, which are stored in front of its value.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use crate::base::codec::{ByteReader, Encode, decode_all};
use crate::error::{Error, ErrorKind, Result};

/// The maximum length of all names and values together.
const MAX_METADATA_BYTES: usize = 1024;

pub(super) type JobMetadata = BTreeMap<String, String>;

/// Returns the bytes to store for a job, and how many of them are metadata.
pub(super) fn join(metadata: &JobMetadata, value: &Bytes) -> Result<(Bytes, u16)> {
    if metadata.is_empty() {
        return Ok((value.clone(), 0));
    }
    let len: usize = metadata.iter().map(|(name, text)| name.len() + text.len()).sum();
    if len > MAX_METADATA_BYTES {
        let text = format!(
            "the metadata of a job has {len} bytes (limit {MAX_METADATA_BYTES}): move the large \
             parts into the value"
        );
        return Err(Error::new(ErrorKind::TooLarge, text));
    }
    let mut stored = BytesMut::new();
    metadata.encode_to(&mut stored);
    let metadata_bytes = u16::try_from(stored.len()).expect("each pair adds only a few bytes");
    stored.extend_from_slice(value);
    Ok((stored.freeze(), metadata_bytes))
}

/// Reverses [`join`].
pub(super) fn split(stored: &[u8], metadata_bytes: u16) -> Result<(JobMetadata, &[u8])> {
    if metadata_bytes == 0 {
        return Ok((JobMetadata::new(), stored));
    }
    let malformed = || Error::new(ErrorKind::Undecodable, "the metadata of the job is malformed");
    let (encoded, value) = stored.split_at_checked(metadata_bytes.into()).ok_or_else(malformed)?;
    let reader = ByteReader::new(Bytes::copy_from_slice(encoded));
    Ok((decode_all(reader, "metadata").map_err(|_| malformed())?, value))
}
