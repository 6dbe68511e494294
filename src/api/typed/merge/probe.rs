//! Probes: the type decodes an edited text, and the result reveals how it treats a member.
//!
//! Each entry of a map can need its own probes, because two entries can have different types. So a
//! probe uses an *excerpt* without the other entries, and the cost stays proportional to the value.

use std::cell::OnceCell;

use super::Recode;
use super::text::{Coverage, Edit, MAX_DEPTH, digest, replace, split};

/// The limit for the total size of the probes of one merge. They take about a second.
const MAX_PROBE_BYTES: usize = 128 << 20;

/// What each probe costs in addition to its size.
const PROBE_OVERHEAD_BYTES: usize = 64;

/// An object or an array with more entries than this is probably a collection.
const MAX_STRUCT_FIELDS: usize = 32;

/// A value that only a type which accepts everything can decode.
pub(super) const NONSENSE: &str = "[[[]],0.5,{}]";

/// A string that is the name of no field and of no variant.
pub(super) const NO_NAME: &str = "?0?0?";

/// The probes of one merge have exceeded [`MAX_PROBE_BYTES`].
pub(super) struct TooComplex;

/// Runs probes, within [`MAX_PROBE_BYTES`].
pub(super) struct Prober {
    recode: Recode,
    probed_bytes: usize,
}

impl Prober {
    pub(super) fn new(recode: Recode) -> Self {
        Self { recode, probed_bytes: 0 }
    }

    pub(super) fn recode(&mut self, json: &str) -> Result<serde_json::Result<String>, TooComplex> {
        self.probed_bytes += json.len() + PROBE_OVERHEAD_BYTES;
        if self.probed_bytes > MAX_PROBE_BYTES {
            return Err(TooComplex);
        }
        Ok((self.recode)(json.as_bytes()))
    }

    /// Returns `document` without the entries of collections that do not contain `focus`.
    ///
    /// Returns the whole document if the type needs those entries.
    pub(super) fn excerpt<'a>(
        &mut self,
        document: &Document<'a>,
        focus: &str,
    ) -> Result<Excerpt<'a>, TooComplex> {
        let collections = document.collections.get_or_init(|| find_collections(document.text, 0));
        let cuts = cuts_around(collections, focus);
        if !cuts.is_empty()
            && let Ok(read) = self.recode(&replace(document.text, cuts.clone()))?
        {
            let names = digest(&read, Coverage::Names, 0);
            return Ok(Excerpt { text: document.text, cuts, names });
        }
        Ok(document.whole())
    }

    /// Decodes `excerpt` after `edits`, and returns the type's encoding of the result.
    pub(super) fn run<'a>(
        &mut self,
        excerpt: &Excerpt<'a>,
        edits: Vec<Edit<'a>>,
    ) -> Result<serde_json::Result<String>, TooComplex> {
        self.recode(&replace(excerpt.text, [excerpt.cuts.clone(), edits].concat()))
    }

    /// Returns whether the type accepts `edits`, and writes the same names as without them.
    pub(super) fn ignores<'a>(
        &mut self,
        excerpt: &Excerpt<'a>,
        edits: Vec<Edit<'a>>,
    ) -> Result<bool, TooComplex> {
        let result = self.run(excerpt, edits)?;
        Ok(result.is_ok_and(|read| digest(&read, Coverage::Names, 0) == excerpt.names))
    }

    /// Returns whether the type refuses `edit` with an error that contains `text`.
    pub(super) fn fails_with<'a>(
        &mut self,
        excerpt: &Excerpt<'a>,
        edit: Edit<'a>,
        text: &str,
    ) -> Result<bool, TooComplex> {
        Ok(self.run(excerpt, vec![edit])?.is_err_and(|error| error.to_string().contains(text)))
    }
}

/// A text that the type can decode.
pub(super) struct Document<'a> {
    text: &'a str,
    names: u64,
    collections: OnceCell<Vec<Collection<'a>>>,
}

impl<'a> Document<'a> {
    /// `read` is the type's own encoding of `text`.
    pub(super) fn new(text: &'a str, read: &str) -> Self {
        Self { text, names: digest(read, Coverage::Names, 0), collections: OnceCell::new() }
    }

    pub(super) fn whole(&self) -> Excerpt<'a> {
        Excerpt { text: self.text, cuts: Vec::new(), names: self.names }
    }
}

/// A part of a [`Document`] that the type can decode.
pub(super) struct Excerpt<'a> {
    text: &'a str,
    cuts: Vec<Edit<'a>>,
    /// The digest of the names that the type writes for the excerpt. Values are left out, because a
    /// default can be a time or a random id.
    names: u64,
}

impl Excerpt<'_> {
    pub(super) fn is_whole(&self) -> bool {
        self.cuts.is_empty()
    }
}

struct Collection<'a> {
    /// The text between the brackets.
    contents: &'a str,
    entries: Vec<Entry<'a>>,
}

/// An element of an array, or a member of an object with its name.
struct Entry<'a> {
    /// The offsets in the contents of the collection.
    start: usize,
    end: usize,
    collections: Vec<Collection<'a>>,
}

/// Returns the outermost collections of `json`, which is nested in `depth` other values.
fn find_collections(json: &str, depth: usize) -> Vec<Collection<'_>> {
    let items_per_entry = match json.as_bytes().first() {
        Some(b'{') if depth < MAX_DEPTH => 2,
        Some(b'[') if depth < MAX_DEPTH => 1,
        _ => return Vec::new(),
    };
    let (_, rest) = json.split_at(1);
    let (contents, _) = rest.split_at(rest.len() - 1);
    let items = split(contents).unwrap_or_default();
    let offset = |item: &str| item.as_ptr().addr() - contents.as_ptr().addr();
    let entries = items.chunks_exact(items_per_entry).map(|items| {
        let value = items[items_per_entry - 1];
        let collections = find_collections(value, depth + 1);
        Entry { start: offset(items[0]), end: offset(value) + value.len(), collections }
    });
    if entries.len() > MAX_STRUCT_FIELDS {
        return vec![Collection { contents, entries: entries.collect() }];
    }
    entries.flat_map(|entry| entry.collections).collect()
}

/// Returns the edits that remove the entries which neither contain `focus` nor are a part of it.
fn cuts_around<'a>(collections: &[Collection<'a>], focus: &str) -> Vec<Edit<'a>> {
    let contains =
        |outer: &str, inner: &str| outer.as_bytes().as_ptr_range().contains(&inner.as_ptr());
    let mut cuts = Vec::new();
    for Collection { contents, entries } in collections {
        if contains(contents, focus) {
            let offset = focus.as_ptr().addr() - contents.as_ptr().addr();
            let entry = &entries[entries.partition_point(|entry| entry.end <= offset)];
            cuts.push((contents.split_at(entry.start).0, String::new()));
            cuts.push((contents.split_at(entry.end).1, String::new()));
            cuts.extend(cuts_around(&entry.collections, focus));
        } else if !contains(focus, contents) {
            cuts.push((*contents, String::new()));
        }
    }
    cuts
}
