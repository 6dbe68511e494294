//! The encoding of [`SnapshotMetadata`], for the log and for the header of a snapshot file.

use bytes::{BufMut, BytesMut};

use crate::base::codec::{ByteReader, Malformed, put_conf, read_conf};
use crate::base::entry::SnapshotMetadata;
use crate::base::ids::{Index, Term};

/// Writes the index, the term and the configuration.
pub(super) fn put_metadata(out: &mut BytesMut, metadata: &SnapshotMetadata) {
    out.put_u64_le(metadata.index.get());
    out.put_u64_le(metadata.term.get());
    put_conf(out, &metadata.conf);
}

pub(super) fn read_metadata(reader: &mut ByteReader) -> Result<SnapshotMetadata, Malformed> {
    let index = Index::new(reader.u64("snapshot index")?);
    let term = Term::new(reader.u64("snapshot term")?);
    Ok(SnapshotMetadata { index, term, conf: read_conf(reader)? })
}

#[cfg(test)]
mod tests;
