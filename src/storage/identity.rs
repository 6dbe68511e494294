//! The identity file: the owner of a data directory.
//!
//! The first sector contains the cluster, node, incarnation and boot count. If the cluster was
//! started from a backup, it also contains the cluster id that is computed from the configuration.
//! A text follows, which names the member and its cluster, for error messages.
//!
//! The identity is the first file that is written to a new directory. Every open replaces it and
//! increases the boot count. Proposals are numbered from the start again after each open, so the
//! boot count distinguishes them from older proposals.
//!
//! Boot count 0 means that the creation of the directory was interrupted. No write was acknowledged
//! until then, so the next open starts the creation again.

use std::io::ErrorKind;
use std::path::Path;

use bytes::BufMut;

use super::file_header::{self, Magic};
use super::sector::{self, SECTOR_BYTES, SectorOwner};
use super::{corrupt_error, io_context, io_error};
use crate::codec::{ByteReader, Malformed, checksum, put_len};
use crate::error::Result;
use crate::ids::{ClusterId, Incarnation, NodeId};
use crate::storage::vfs::{OpenMode, Vfs};

pub(super) const IDENTITY_FILE: &str = "identity";
pub(super) const IDENTITY_TMP: &str = "identity.tmp";
const MAGIC: Magic = *b"QUORID\r\n";

/// The maximum size of the description that is read. The longest valid configuration needs less.
const MAX_DESCRIPTION_BYTES: usize = 64 << 10;

/// The owner of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// A random id, chosen when the directory is created.
    pub incarnation: Incarnation,
    /// The number of times the directory was opened, including this time.
    pub boot: u64,
}

/// The contents of the identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFile {
    pub owner: Identity,
    /// The cluster id that is computed from the configured initial members. It differs from
    /// `owner.cluster` if the cluster was started from a backup.
    pub configured_cluster: ClusterId,
    /// Names the member and its cluster in error messages. `None` if the text is missing or
    /// damaged.
    pub description: Option<String>,
}

impl IdentityFile {
    /// Returns whether `description` names another member than the one that owns the directory.
    ///
    /// The id of a founder depends on its address, so a founder with another name can have it too.
    pub fn has_other_name(&self, description: &str) -> bool {
        self.description.as_deref().is_some_and(|own| member_of(own) != member_of(description))
    }

    /// Returns the cluster token with which a founder was created. `None` for other members.
    pub fn token(&self) -> Option<&str> {
        Some(self.description.as_ref()?.split_once(" with the token ")?.1)
    }

    /// Returns the text that names the owner in error messages.
    pub fn describe(&self) -> String {
        let unknown =
            || format!("member {} of cluster {}", self.owner.node, self.configured_cluster);
        self.description.clone().unwrap_or_else(unknown)
    }
}

/// Returns the part of a description that names the member: see `Config::describe_member`.
fn member_of(description: &str) -> &str {
    description.split_once(" of the cluster ").map_or(description, |(member, _)| member)
}

/// Reads the identity file. Returns `None` if it does not exist.
pub(super) fn read(vfs: &dyn Vfs, data_dir: &Path) -> Result<Option<IdentityFile>> {
    let path = data_dir.join(IDENTITY_FILE);
    let file = match vfs.open(&path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("open", &path, error)),
    };
    let header = file_header::read(&*file, &path, MAGIC)?;
    let mut text = vec![0; MAX_DESCRIPTION_BYTES];
    let read = file.read_at(SECTOR_BYTES as u64, &mut text).map_err(io_context("read", &path))?;
    text.truncate(read);
    decode(header, &text).map(Some).map_err(|error| corrupt_error(&path, 0, error))
}

/// Returns the identity file of a complete data directory.
///
/// `None` if there is none, or if it cannot be used: [`open`](super::open) then reports the reason.
pub fn stored_identity(vfs: &dyn Vfs, data_dir: &Path) -> Result<Option<IdentityFile>> {
    match read(vfs, data_dir) {
        Ok(found) => Ok(found.filter(|found| found.owner.boot > 0)),
        Err(error) if error.io_error().is_some_and(|it| it.kind() != ErrorKind::NotADirectory) => {
            Err(error)
        }
        Err(_) => Ok(None),
    }
}

/// Records durably that the data of the member `id` is an old copy.
pub fn mark_outdated(vfs: &dyn Vfs, data_dir: &Path, id: NodeId) -> Result<()> {
    let path = data_dir.join(outdated_file(id));
    let file = vfs.open(&path, OpenMode::Create).map_err(io_context("create", &path))?;
    file.sync().map_err(io_context("sync", &path))?;
    vfs.sync_dir(data_dir).map_err(io_context("sync", data_dir))
}

/// Returns whether [`mark_outdated`] was called for the member `id`.
pub fn is_outdated(vfs: &dyn Vfs, data_dir: &Path, id: NodeId) -> Result<bool> {
    Ok(super::list(vfs, data_dir)?.contains(&outdated_file(id)))
}

/// The name contains the id, so the mark no longer applies after the directory has rejoined.
fn outdated_file(id: NodeId) -> String {
    format!("outdated-{id}")
}

/// Replaces the identity file durably and atomically.
pub(super) fn write(vfs: &dyn Vfs, data_dir: &Path, identity: &IdentityFile) -> Result<()> {
    let (path, tmp) = (data_dir.join(IDENTITY_FILE), data_dir.join(IDENTITY_TMP));
    let file = vfs.open(&tmp, OpenMode::Create).map_err(io_context("create", &tmp))?;
    file.write_at(0, &encode(identity)).map_err(io_context("write", &tmp))?;
    file.sync().map_err(io_context("sync", &tmp))?;
    drop(file);
    vfs.rename(&tmp, &path).map_err(io_context("rename", &tmp))?;
    vfs.sync_dir(data_dir).map_err(io_context("sync", data_dir))
}

fn encode(identity: &IdentityFile) -> Vec<u8> {
    let IdentityFile { owner, configured_cluster, description } = identity;
    let text = description.as_deref().unwrap_or_default().as_bytes();
    let differs = *configured_cluster != owner.cluster;
    let mut out = file_header::encode(MAGIC);
    out.put_u32_le(0);
    out.put_u64_le(owner.cluster.get());
    out.put_u64_le(owner.node.get());
    out.put_u64_le(owner.incarnation.get());
    out.put_u64_le(owner.boot);
    out.put_u64_le(if differs { configured_cluster.get() } else { 0 });
    put_len(&mut out, text.len());
    out.put_u32_le(checksum(0, text));
    [&sector::encode(&out, 0, SectorOwner::default(), 0), text].concat()
}

/// Decodes the first sector, from the end of the format version, and the text after the sector.
fn decode(mut header: ByteReader, text: &[u8]) -> Result<IdentityFile, Malformed> {
    header.u32("reserved")?;
    let owner = Identity {
        cluster: ClusterId::new(header.u64("cluster")?),
        node: NodeId::new(header.u64("node")?),
        incarnation: Incarnation::new(header.u64("incarnation")?),
        boot: header.u64("boot")?,
    };
    let configured_cluster = match header.u64("configured cluster")? {
        0 => owner.cluster,
        other => ClusterId::new(other),
    };
    let text_bytes = header.u32("description")? as usize;
    let text_checksum = header.u32("description")?;
    let description = text
        .get(..text_bytes)
        .filter(|text| !text.is_empty() && checksum(0, text) == text_checksum)
        .and_then(|text| String::from_utf8(text.to_vec()).ok());
    Ok(IdentityFile { owner, configured_cluster, description })
}

#[cfg(test)]
mod tests;
