//! The keys and values that store the files and directories of the v2 API.
//!
//! | key | value |
//! |---|---|
//! | `PREFIX/nodes/a/b/` | the file or directory `/a/b`: a line of metadata, then its value |
//! | `PREFIX/deadlines/a/b/` | when `/a/b` expires, if it has a TTL |
//! | `PREFIX/counters/a/b/` | the name of the last in-order key of the directory `/a/b` |
//! | `PREFIX/deletion` | the action, the time and the path of the last deletion |
//!
//! The final slash makes a directory with its contents one range, which one watcher reads in order.
//! Clients of v3 can write anything to these keys, so reading accepts any key and any value.
//!
//! These keys count for the quota, and snapshots contain them. etcd's `--experimental-enable-v2v3`
//! has a different layout, so copy such data with a v2 client.

use std::fmt;

use bytes::Bytes;

use crate::proto::mvccpb::KeyValue;

/// The maximum number of components in a path. It is limited because a write reads all parents in
/// one transaction.
pub(super) const MAX_PATH_DEPTH: usize = 64;

/// The start of the stored value of a file.
///
/// `DIRECTORY_MARK` sorts before this prefix. So a transaction can test for a file by checking that
/// the stored value is greater than `FILE_MARK`.
pub(super) const FILE_MARK: &str = "v2 file";
const DIRECTORY_MARK: &str = "v2 directory";

/// The action that is stored for a write that must not be reported to waiting clients.
const NO_ACTION: &str = "none";

/// The names from the root to a file or a directory. A parent sorts directly before its contents.
#[derive(Clone, Debug, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct V2Path(Vec<Bytes>);

impl V2Path {
    /// Splits a path at its slashes, and resolves `.` and `..`.
    pub(super) fn new(path: &Bytes) -> Self {
        let mut names = Vec::new();
        for name in path.split(|byte| *byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => {
                    names.pop();
                }
                name => names.push(path.slice_ref(name)),
            }
        }
        Self(names)
    }

    /// Returns the number of names, which is 0 for the root.
    pub(super) fn depth(&self) -> usize {
        self.0.len()
    }

    /// Returns the path of the first `depth` names.
    pub(super) fn ancestor(&self, depth: usize) -> Self {
        Self(self.0.iter().take(depth).cloned().collect())
    }

    pub(super) fn child(&self, name: Bytes) -> Self {
        Self([&self.0[..], &[name]].concat())
    }

    /// Returns whether this is `other` or a path below it.
    pub(super) fn starts_with(&self, other: &Self) -> bool {
        self.0.starts_with(&other.0)
    }

    /// Returns whether this path is hidden in `directory`, which is the case if a component below
    /// `directory` begins with an underscore.
    pub(super) fn is_hidden_in(&self, directory: &Self) -> bool {
        self.0.iter().skip(directory.depth()).any(|name| name.starts_with(b"_"))
    }

    fn append_to(&self, start: &[u8]) -> Bytes {
        let mut key = start.to_vec();
        for name in &self.0 {
            key.extend_from_slice(name);
            key.push(b'/');
        }
        key.into()
    }
}

/// Formats the path as `/a/b`. The root is the empty string, as in etcd's responses.
impl fmt::Display for V2Path {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|name| write!(formatter, "/{}", String::from_utf8_lossy(name)))
    }
}

/// A range of keys with at most one key for each path.
#[derive(Clone)]
pub(super) struct PathTable(String);

impl PathTable {
    pub(super) fn key(&self, path: &V2Path) -> Bytes {
        path.append_to(self.0.as_bytes())
    }

    /// Returns the path that `key` stands for, or `None` if no valid path maps to this key.
    pub(super) fn path(&self, key: &Bytes) -> Option<V2Path> {
        let names = key.slice_ref(key.strip_prefix(self.0.as_bytes())?);
        let slashes = names.iter().filter(|byte| **byte == b'/').count();
        let path = (1..=MAX_PATH_DEPTH).contains(&slashes).then(|| V2Path::new(&names))?;
        (self.key(&path) == key).then_some(path)
    }
}

/// The keys below one prefix.
pub(super) struct KeyLayout {
    pub(super) nodes: PathTable,
    pub(super) deadlines: PathTable,
    pub(super) counters: PathTable,
    pub(super) deletion: Bytes,
}

impl KeyLayout {
    pub(super) fn new(prefix: &str) -> Self {
        let prefix = prefix.trim_end_matches('/');
        let table = |name| PathTable(format!("{prefix}/{name}/"));
        Self {
            nodes: table("nodes"),
            deadlines: table("deadlines"),
            counters: table("counters"),
            deletion: format!("{prefix}/deletion").into(),
        }
    }
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum V2Action {
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

impl V2Action {
    const WRITES: [Self; 4] = [Self::Set, Self::Create, Self::Update, Self::CompareAndSwap];
    const DELETIONS: [Self; 3] = [Self::Delete, Self::CompareAndDelete, Self::Expire];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::Create => "create",
            Self::Update => "update",
            Self::CompareAndSwap => "compareAndSwap",
            Self::Delete => "delete",
            Self::CompareAndDelete => "compareAndDelete",
            Self::Expire => "expire",
        }
    }

    pub(super) fn is_deletion(self) -> bool {
        Self::DELETIONS.contains(&self)
    }
}

/// A file or a directory. Times are nanoseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct V2Node {
    /// `None` for a directory.
    pub(super) value: Option<Bytes>,
    /// The action to report to waiting clients. `None` after a TTL refresh, and for a parent
    /// directory that was created implicitly.
    pub(super) action: Option<V2Action>,
    /// The revision that created the node. The creating write cannot know its own revision, so it
    /// stores 0, and `written_at` fills in the real value.
    pub(super) created: i64,
    /// The revision of the last write. It is not stored.
    pub(super) modified: i64,
    pub(super) written_ns: i64,
    pub(super) deadline_ns: Option<i64>,
}

impl V2Node {
    /// Decodes a stored node. A value in an unknown format is treated as the content of a file.
    pub(super) fn decode(kv: &KeyValue) -> Self {
        let node = Self::parse(&kv.value).unwrap_or_else(|| Self {
            value: Some(kv.value.clone()),
            action: Some(V2Action::Set),
            created: 0,
            modified: 0,
            written_ns: 0,
            deadline_ns: None,
        });
        node.written_at(kv.mod_revision)
    }

    fn parse(stored: &Bytes) -> Option<Self> {
        let (line, value) = split_line(stored)?;
        let (fields, value) = match line.strip_prefix(FILE_MARK) {
            Some(fields) => (fields, Some(value)),
            None => (line.strip_prefix(DIRECTORY_MARK)?, None),
        };
        let mut fields = fields.strip_prefix(' ')?.split(' ');
        let action = fields.next()?;
        let action = V2Action::WRITES.into_iter().find(|known| known.name() == action);
        let mut number = || parse_number(fields.next()?.as_bytes());
        let created = number()?;
        let written_ns = number()?;
        let deadline_ns = number();
        Some(Self { value, action, created, modified: 0, written_ns, deadline_ns })
    }

    /// Sets `modified` to `revision`. Also sets `created`, if that is still 0.
    pub(super) fn written_at(self, revision: i64) -> Self {
        let created = if self.created == 0 { revision } else { self.created };
        Self { created, modified: revision, ..self }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mark = if self.is_directory() { DIRECTORY_MARK } else { FILE_MARK };
        let action = self.action.map_or(NO_ACTION, V2Action::name);
        let deadline = self.deadline_ns.map_or_default(|time| format!(" {time}"));
        let line = format!("{mark} {action} {} {}{deadline}\n", self.created, self.written_ns);
        [line.as_bytes(), self.value.as_deref().unwrap_or_default()].concat().into()
    }

    pub(super) fn is_directory(&self) -> bool {
        self.value.is_none()
    }

    /// Returns the `modifiedIndex` that reads report. For a directory, etcd never changes it.
    pub(super) fn modified_index(&self) -> i64 {
        if self.is_directory() { self.created } else { self.modified }
    }
}

/// The action, time and path of a deletion. They are stored in a separate key, because the store's
/// deletion events do not carry them.
pub(super) struct DeletionNote {
    pub(super) action: V2Action,
    pub(super) time_ns: i64,
    pub(super) path: V2Path,
}

impl DeletionNote {
    pub(super) fn decode(stored: &Bytes) -> Option<Self> {
        let (line, path) = split_line(stored)?;
        let (action, time) = line.split_once(' ')?;
        let action = V2Action::DELETIONS.into_iter().find(|known| known.name() == action)?;
        Some(Self { action, time_ns: parse_number(time.as_bytes())?, path: V2Path::new(&path) })
    }

    pub(super) fn encode(&self) -> Bytes {
        self.path.append_to(format!("{} {}\n/", self.action.name(), self.time_ns).as_bytes())
    }
}

fn split_line(stored: &Bytes) -> Option<(&str, Bytes)> {
    let end = stored.iter().position(|byte| *byte == b'\n')?;
    Some((str::from_utf8(&stored[..end]).ok()?, stored.slice(end + 1..)))
}

/// Returns a number in 20 digits, so that the bytes sort in the order of the numbers.
pub(super) fn sortable(number: i64) -> Bytes {
    format!("{number:020}").into()
}

/// Parses a number that is not negative.
pub(super) fn parse_number(digits: &[u8]) -> Option<i64> {
    str::from_utf8(digits).ok()?.parse().ok().filter(|number| *number >= 0)
}
