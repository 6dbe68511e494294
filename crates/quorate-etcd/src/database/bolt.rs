//! The format of a bbolt file, as a little-endian machine writes it.
//!
//! ```text
//!   page     id 8 | kind 2 | count 2 | overflow pages 4 | elements | their keys and values
//!   meta     magic 4 | version 4 | page size 4 | flags 4 | root page 8 | sequence 8 |
//!            freelist page 8 | pages 8 | transaction 8 | checksum 8
//!   branch   offset 4 | key length 4 | child page 8
//!   leaf     flags 4 | offset 4 | key length 4 | value length 4
//!   bucket   root page 8 | sequence 8 | its only page, if the root page is 0
//! ```
//!
//! Pages 0 and 1 each contain a meta (bbolt's file header) instead of elements. The meta with the
//! higher transaction number is the valid one. An offset is relative to the start of its element.
//! Each bucket is a B+ tree, and the root tree lists the buckets. Free pages contain old data, so a
//! reader must follow the trees.

pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const VERSION: u32 = 2;

pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
pub(super) const BUCKET_BYTES: usize = 16;

/// The size of a meta (bbolt's file header) without its checksum.
pub(super) const META_BYTES: usize = 56;

/// The page size of the files that this module writes. A reader takes the size from the meta.
pub(super) const PAGE_BYTES: usize = 4096;

pub(super) const BRANCH_PAGE: u16 = 1;
pub(super) const LEAF_PAGE: u16 = 2;
pub(super) const META_PAGE: u16 = 4;

/// The flag of a leaf element whose value is a bucket.
pub(super) const BUCKET_FLAG: u32 = 1;

/// The root page and the total number of pages. Both meta pages of a file record these values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BoltLayout {
    pub(super) root: u64,
    pub(super) pages: u64,
}

impl BoltLayout {
    /// Returns the size of the written file.
    pub fn file_bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Returns whether a file that starts with these bytes is a database.
pub fn is_database(start: &[u8]) -> bool {
    start.get(HEADER_BYTES..).is_some_and(|meta| meta.starts_with(&MAGIC.to_le_bytes()))
}

/// Returns the checksum of a meta, which is the 64-bit FNV-1a.
pub fn meta_checksum(meta: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    meta.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
