//! Reads the buckets of a bbolt file that may be corrupt.
//!
//! A walk over a tree fails if it reaches a page twice, or if two elements overlap. The file size
//! therefore limits the walk's time and memory, whatever the file contains.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};

use super::bolt::{
    BRANCH_PAGE, BUCKET_BYTES, BUCKET_FLAG, BoltLayout, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE,
    MAGIC, META_BYTES, VERSION, meta_checksum,
};
use super::corrupt;

const PAGE_SIZES: std::ops::RangeInclusive<u64> = 512..=64 << 10;

/// An open file.
#[derive(Debug)]
pub(super) struct BoltReader<F> {
    file: F,
    page_bytes: u64,
    pages: u64,
    buckets: BTreeMap<Bytes, BoltEntry>,
}

/// A key with its value, and the page that contains them.
#[derive(Clone, Debug)]
pub(super) struct BoltEntry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) page: u64,
    is_bucket: bool,
}

struct BoltMeta {
    page_bytes: u64,
    layout: BoltLayout,
    transaction: u64,
}

impl<F: Read + Seek> BoltReader<F> {
    /// Opens a database by reading its two meta pages and its list of buckets.
    pub(super) fn open(mut file: F) -> io::Result<Self> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        let first = read_meta(&mut file, 0, 0)?;
        let second = read_meta(&mut file, 1, first.page_bytes)?;
        let BoltMeta { page_bytes, layout: BoltLayout { root, pages }, .. } =
            if second.transaction > first.transaction { second } else { first };
        if pages > file_bytes / page_bytes {
            let problem = format!("the file ends at byte {file_bytes}, but has {pages} pages");
            return Err(corrupt(file_bytes / page_bytes, problem));
        }
        let mut reader = Self { file, page_bytes, pages, buckets: BTreeMap::new() };
        let mut walk = BoltWalk::new(&mut reader);
        walk.pending.push(root);
        let buckets = walk.map(|entry| entry.map(|entry| (entry.key.clone(), entry)));
        reader.buckets = buckets.collect::<io::Result<_>>()?;
        Ok(reader)
    }

    pub(super) fn has_bucket(&self, name: &str) -> bool {
        self.buckets.contains_key(name.as_bytes())
    }

    /// Returns the entries of a bucket in order. A missing bucket has none.
    pub(super) fn entries(&mut self, name: &str) -> io::Result<BoltWalk<'_, F>> {
        let bucket = self.buckets.get(name.as_bytes()).cloned();
        let mut walk = BoltWalk::new(self);
        let Some(BoltEntry { value, page, is_bucket, .. }) = bucket else { return Ok(walk) };
        if !is_bucket || value.len() < BUCKET_BYTES {
            return Err(corrupt(page, format!("{name:?} is not a bucket")));
        }
        match (&value[..]).get_u64_le() {
            0 => walk.add_elements(page, &value.slice(BUCKET_BYTES..))?,
            root => walk.pending.push(root),
        }
        Ok(walk)
    }

    /// Returns the value of a key in a small bucket.
    pub(super) fn get(&mut self, bucket: &str, key: &str) -> io::Result<Option<BoltEntry>> {
        for entry in self.entries(bucket)? {
            let entry = entry?;
            if entry.key == key {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }
}

fn read_meta(file: &mut (impl Read + Seek), page: u64, offset: u64) -> io::Result<BoltMeta> {
    let mut bytes = [0; HEADER_BYTES + META_BYTES + 8];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => corrupt(page, "the file ends before its meta"),
        _ => error,
    })?;
    let (mut meta, mut checksum) = bytes[HEADER_BYTES..].split_at(META_BYTES);
    if checksum.get_u64_le() != meta_checksum(meta) {
        return Err(corrupt(page, "the checksum of its meta does not match"));
    }

    let magic = meta.get_u32_le();
    let version = meta.get_u32_le();
    let page_bytes = u64::from(meta.get_u32_le());
    let _flags = meta.get_u32_le();
    let root = meta.get_u64_le();
    let _sequence = meta.get_u64_le();
    let _freelist = meta.get_u64_le();
    let pages = meta.get_u64_le();
    let transaction = meta.get_u64_le();
    if magic != MAGIC || version != VERSION || !PAGE_SIZES.contains(&page_bytes) {
        let problem = format!("unknown format {version}, with pages of {page_bytes} bytes");
        return Err(corrupt(page, problem));
    }
    Ok(BoltMeta { page_bytes, layout: BoltLayout { root, pages }, transaction })
}

/// An iterator over the entries of a tree. The caller stops at the first error.
pub(super) struct BoltWalk<'a, F> {
    reader: &'a mut BoltReader<F>,
    /// The stack of the pages that the walk has yet to read.
    pending: Vec<u64>,
    /// The remaining entries of the current leaf.
    entries: std::vec::IntoIter<BoltEntry>,
    /// For each page id, whether the walk has read that page. Ids beyond this vector are unread.
    is_read: Vec<bool>,
    last_key: Option<Bytes>,
}

impl<'a, F: Read + Seek> BoltWalk<'a, F> {
    fn new(reader: &'a mut BoltReader<F>) -> Self {
        Self {
            reader,
            pending: Vec::new(),
            entries: Vec::new().into_iter(),
            is_read: Vec::new(),
            last_key: None,
        }
    }

    /// Reads a page with its overflow pages.
    fn read_page(&mut self, page: u64) -> io::Result<Bytes> {
        let BoltReader { ref mut file, page_bytes, pages, .. } = *self.reader;
        if !(2..pages).contains(&page) {
            return Err(corrupt(page, format!("it is in use, but the file has {pages} pages")));
        }

        let index = |number: u64| usize::try_from(number).map_err(|error| corrupt(page, error));
        let mut bytes = vec![0; index(page_bytes)?];
        file.seek(SeekFrom::Start(page * page_bytes))?;
        file.read_exact(&mut bytes)?;
        let id = (&bytes[..]).get_u64_le();
        let overflow = u64::from((&bytes[12..]).get_u32_le());
        if id != page || overflow >= pages - page {
            return Err(corrupt(page, format!("it has id {id} and {overflow} overflow pages")));
        }

        let range = index(page)?..index(page + overflow + 1)?;
        self.is_read.resize(self.is_read.len().max(range.end), false);
        let is_read = &mut self.is_read[range];
        if is_read.contains(&true) {
            return Err(corrupt(page, "the tree uses it twice"));
        }
        is_read.fill(true);
        bytes.resize(index((overflow + 1) * page_bytes)?, 0);
        file.read_exact(&mut bytes[index(page_bytes)?..])?;
        Ok(bytes.into())
    }

    /// Adds a page's elements to the walk: a branch's children to `pending`, or a leaf's entries to
    /// `entries`.
    fn add_elements(&mut self, page: u64, bytes: &Bytes) -> io::Result<()> {
        let too_short = || corrupt(page, "its elements exceed it");
        let mut header = bytes.get(8..HEADER_BYTES).ok_or_else(too_short)?;
        let kind = header.get_u16_le();
        let count = usize::from(header.get_u16_le());
        let mut used = HEADER_BYTES + count * ELEMENT_BYTES;
        let elements = bytes.get(HEADER_BYTES..used).ok_or_else(too_short)?.chunks(ELEMENT_BYTES);
        if kind == BRANCH_PAGE && count > 0 {
            self.pending.extend(elements.rev().map(|element| (&element[8..]).get_u64_le()));
            return Ok(());
        }
        if kind != LEAF_PAGE {
            return Err(corrupt(page, format!("it has kind {kind} and {count} elements")));
        }

        let mut entries = Vec::with_capacity(count);
        for (number, mut element) in elements.enumerate() {
            let is_bucket = element.get_u32_le() & BUCKET_FLAG != 0;
            let element_at = HEADER_BYTES + number * ELEMENT_BYTES;
            let key_at = element_at.saturating_add(element.get_u32_le() as usize);
            let value_at = key_at.saturating_add(element.get_u32_le() as usize);
            let end = value_at.saturating_add(element.get_u32_le() as usize);
            if key_at < used || end > bytes.len() {
                return Err(corrupt(page, format!("element {number} is outside of its space")));
            }
            used = end;
            let key = bytes.slice(key_at..value_at);
            let value = bytes.slice(value_at..end);
            let last_key = self.last_key.replace(key.clone());
            if last_key.is_some_and(|last| last >= key) {
                return Err(corrupt(page, format!("the key of element {number} is out of order")));
            }
            entries.push(BoltEntry { key, value, page, is_bucket });
        }
        self.entries = entries.into_iter();
        Ok(())
    }
}

impl<F: Read + Seek> Iterator for BoltWalk<'_, F> {
    type Item = io::Result<BoltEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.entries.len() == 0 {
            let page = self.pending.pop()?;
            let added = self.read_page(page).and_then(|bytes| self.add_elements(page, &bytes));
            if let Err(error) = added {
                return Some(Err(error));
            }
        }
        self.entries.next().map(Ok)
    }
}
