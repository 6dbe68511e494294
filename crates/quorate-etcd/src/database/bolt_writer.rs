//! Writes a bbolt file sequentially, keeping only one page per tree level in memory.
//!
//! Each page is written after its children. The exception is the two meta pages: they start the
//! file, but record its root page and its size. So the caller writes the file twice. The first pass
//! goes to `io::sink` and only determines that layout.

use std::io::{self, Write};

use bytes::BufMut;

use super::bolt::{
    BRANCH_PAGE, BUCKET_FLAG, BoltLayout, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE, MAGIC, META_PAGE,
    PAGE_BYTES, VERSION, meta_checksum,
};

/// The number of children at which `add_child` treats a branch as full and writes it.
///
/// A page has room for 120 children. One slot stays free, because `write_tree` finally adds one
/// more child to each level.
const MAX_CHILDREN: usize = 119;

/// The freelist page id that means "this file has no list of free pages". etcd's files have none
/// either. bbolt then finds the free pages by scanning the trees.
const NO_FREELIST: u64 = u64::MAX;

/// A key and its value.
pub(super) type BoltPair = (Vec<u8>, Vec<u8>);

/// A file that is being written.
pub(super) struct BoltWriter<W> {
    out: W,
    next_page: u64,
    buckets: Vec<BoltPair>,
}

/// A page that has been written, with the data that its parent branch needs to refer to it.
struct BoltChild {
    first_key: Vec<u8>,
    page: u64,
}

impl<W: Write> BoltWriter<W> {
    /// Starts a file by writing its two meta pages, which record `layout`.
    pub(super) fn new(out: W, layout: BoltLayout) -> io::Result<Self> {
        let mut writer = Self { out, next_page: 0, buckets: Vec::new() };
        // bbolt writes even transactions to page 0, and odd transactions to page 1.
        for transaction in [2, 3] {
            let mut meta = Vec::new();
            for number in [MAGIC, VERSION, length(PAGE_BYTES), 0] {
                meta.put_u32_le(number);
            }
            for number in [layout.root, 0, NO_FREELIST, layout.pages, transaction] {
                meta.put_u64_le(number);
            }
            meta.put_u64_le(meta_checksum(&meta));
            writer.write_page(META_PAGE, 0, &[&meta])?;
        }
        Ok(writer)
    }

    /// Writes a bucket. `entries` must be in ascending key order.
    pub(super) fn write_bucket(
        &mut self,
        name: &str,
        entries: impl IntoIterator<Item = io::Result<BoltPair>>,
    ) -> io::Result<()> {
        let root = self.write_tree(0, entries)?;
        self.buckets.push((name.into(), [root.to_le_bytes(), [0; 8]].concat()));
        Ok(())
    }

    /// Writes the list of buckets, and returns the layout that the meta pages must record.
    pub(super) fn finish(mut self) -> io::Result<BoltLayout> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        let root = self.write_tree(BUCKET_FLAG, buckets.into_iter().map(Ok))?;
        self.out.flush()?;
        Ok(BoltLayout { root, pages: self.next_page })
    }

    /// Writes a tree, and returns its root page.
    fn write_tree(
        &mut self,
        flags: u32,
        entries: impl IntoIterator<Item = io::Result<BoltPair>>,
    ) -> io::Result<u64> {
        let mut leaf = Vec::new();
        let mut bytes = HEADER_BYTES;
        let mut levels = Vec::new();
        for entry in entries {
            let (key, value) = entry?;
            let entry_bytes = ELEMENT_BYTES + key.len() + value.len();
            // An entry that does not fit starts a new leaf. If that would waste more than an eighth
            // of the current leaf, the current leaf gets an overflow page instead.
            let room = bytes.next_multiple_of(PAGE_BYTES) - bytes;
            if entry_bytes > room && room * 8 <= bytes {
                let child = self.write_leaf(flags, &std::mem::take(&mut leaf))?;
                self.add_child(&mut levels, child)?;
                bytes = HEADER_BYTES;
            }
            bytes += entry_bytes;
            leaf.push((key, value));
        }

        // Write the last leaf, and then each level's unfinished branch. Every level already has a
        // child and gets another here. That matters, because bbolt panics on a branch with only one
        // child.
        let mut child = self.write_leaf(flags, &leaf)?;
        for mut children in levels {
            children.push(child);
            child = self.write_branch(&children)?;
        }
        Ok(child.page)
    }

    /// Adds `leaf` to the lowest unwritten branch, and writes the branches that are full.
    ///
    /// Each tree level has one unwritten branch. `levels` holds these branches' children, lowest
    /// level first.
    fn add_child(&mut self, levels: &mut Vec<Vec<BoltChild>>, leaf: BoltChild) -> io::Result<()> {
        let mut child = leaf;
        for children in &mut *levels {
            if children.len() < MAX_CHILDREN {
                children.push(child);
                return Ok(());
            }
            child = self.write_branch(&std::mem::replace(children, vec![child]))?;
        }
        levels.push(vec![child]);
        Ok(())
    }

    fn write_leaf(&mut self, flags: u32, entries: &[BoltPair]) -> io::Result<BoltChild> {
        let mut elements = Vec::new();
        let mut data_at = entries.len() * ELEMENT_BYTES;
        for (key, value) in entries {
            let offset = length(data_at - elements.len());
            for number in [flags, offset, length(key.len()), length(value.len())] {
                elements.put_u32_le(number);
            }
            data_at += key.len() + value.len();
        }
        let data = entries.iter().flat_map(|(key, value)| [&key[..], &value[..]]);
        let parts: Vec<_> = std::iter::once(&elements[..]).chain(data).collect();
        let first_key = entries.first().map_or_default(|(key, _)| key.clone());
        Ok(BoltChild { first_key, page: self.write_page(LEAF_PAGE, entries.len(), &parts)? })
    }

    fn write_branch(&mut self, children: &[BoltChild]) -> io::Result<BoltChild> {
        let mut elements = Vec::new();
        let mut keys = Vec::new();
        for child in children {
            let offset = children.len() * ELEMENT_BYTES + keys.len() - elements.len();
            elements.put_u32_le(length(offset));
            elements.put_u32_le(length(child.first_key.len()));
            elements.put_u64_le(child.page);
            keys.extend_from_slice(&child.first_key);
        }
        let page = self.write_page(BRANCH_PAGE, children.len(), &[&elements, &keys])?;
        Ok(BoltChild { first_key: children[0].first_key.clone(), page })
    }

    /// Writes a page with its overflow pages, and returns its id.
    fn write_page(&mut self, kind: u16, count: usize, parts: &[&[u8]]) -> io::Result<u64> {
        let bytes = HEADER_BYTES + parts.iter().map(|part| part.len()).sum::<usize>();
        let page = self.next_page;
        let pages = bytes.div_ceil(PAGE_BYTES);
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.put_u64_le(page);
        header.put_u16_le(kind);
        header.put_u16_le(count.try_into().expect("a page ends after a few thousand elements"));
        header.put_u32_le(length(pages - 1));
        self.out.write_all(&header)?;
        for part in parts {
            self.out.write_all(part)?;
        }
        self.out.write_all(&[0; PAGE_BYTES][..pages * PAGE_BYTES - bytes])?;
        self.next_page += pages as u64;
        Ok(page)
    }
}

fn length(bytes: usize) -> u32 {
    bytes.try_into().expect("a page is smaller than 4 GiB")
}
