//! Writes changes and listings as JSON, with the fields of etcd in its order.

use std::iter::Peekable;
use std::time::{Duration, UNIX_EPOCH};
use std::vec;

use bytes::Bytes;
use serde_json::Value;

use super::layout::{V2Action, V2Node, V2Path};

const NS_PER_SECOND: i64 = 1_000_000_000;

/// One change of a file or a directory, as its writer and waiting clients see it.
pub(super) struct V2Change {
    pub(super) action: V2Action,
    pub(super) path: V2Path,
    pub(super) revision: i64,
    /// The time of the change. Remaining TTLs are computed relative to this time.
    pub(super) time_ns: i64,
    /// `None` after a deletion.
    pub(super) node: Option<V2Node>,
    pub(super) prev: Option<V2Node>,
}

impl V2Change {
    pub(super) fn to_json(&self) -> Bytes {
        let mut json = NodeWriter::new(self.action.name(), self.time_ns);
        if let Some(node) = &self.node {
            json.begin(&self.path, node);
            json.end(self.revision, node.created);
        } else if let Some(prev) = &self.prev {
            json.text.push('{');
            json.field("key", self.path.to_string());
            if prev.is_directory() {
                json.field("dir", true);
            }
            json.end(self.revision, prev.created);
        }
        if let Some(prev) = &self.prev {
            json.name("prevNode");
            json.begin(&self.path, prev);
            json.end(prev.modified_index(), prev.created);
        }
        json.finish()
    }
}

/// Returns the response to a read. `node` is `None` for the root.
pub(super) fn listing_json(
    path: &V2Path,
    node: Option<&V2Node>,
    mut contents: Vec<(V2Path, V2Node)>,
    now_ns: i64,
) -> Bytes {
    // Sort by path. The keys have another order: the key `a-b/` sorts before `a/`.
    contents.sort_by(|(left, _), (right, _)| left.cmp(right));
    let mut json = NodeWriter::new("get", now_ns);
    let mut contents = contents.into_iter().peekable();
    if let Some(node) = node {
        json.tree(path, node, &mut contents);
    } else {
        json.text.push_str(r#"{"dir":true"#);
        json.children(path, &mut contents);
        json.text.push('}');
    }
    json.finish()
}

type SortedNodes = Peekable<vec::IntoIter<(V2Path, V2Node)>>;

/// Writes JSON directly as text, because a tree of `Value`s would take many times the memory.
struct NodeWriter {
    text: String,
    now_ns: i64,
}

impl NodeWriter {
    fn new(action: &str, now_ns: i64) -> Self {
        Self { text: format!(r#"{{"action":"{action}","node":"#), now_ns }
    }

    fn tree(&mut self, path: &V2Path, node: &V2Node, rest: &mut SortedNodes) {
        self.begin(path, node);
        if node.is_directory() {
            self.children(path, rest);
        }
        self.end(node.modified_index(), node.created);
    }

    /// Writes the contents of a directory. Skips orphans, whose parent a v3 client has deleted.
    fn children(&mut self, directory: &V2Path, rest: &mut SortedNodes) {
        let mut is_empty = true;
        while let Some((path, node)) = rest.next_if(|(path, _)| path.starts_with(directory)) {
            if path.depth() == directory.depth() + 1 {
                self.text.push_str(if is_empty { r#","nodes":["# } else { "," });
                self.tree(&path, &node, rest);
                is_empty = false;
            }
        }
        if !is_empty {
            self.text.push(']');
        }
    }

    fn begin(&mut self, path: &V2Path, node: &V2Node) {
        self.text.push('{');
        self.field("key", path.to_string());
        match &node.value {
            Some(value) => self.field("value", String::from_utf8_lossy(value)),
            None => self.field("dir", true),
        }
        if let Some(deadline_ns) = node.deadline_ns {
            let time = UNIX_EPOCH + Duration::from_nanos(deadline_ns.unsigned_abs());
            self.field("expiration", humantime::format_rfc3339_nanos(time).to_string());
            let left_ns = deadline_ns.saturating_sub(self.now_ns);
            let ttl = left_ns / NS_PER_SECOND + i64::from(left_ns % NS_PER_SECOND > 0);
            if ttl != 0 {
                self.field("ttl", ttl);
            }
        }
    }

    fn end(&mut self, modified: i64, created: i64) {
        self.field("modifiedIndex", modified);
        self.field("createdIndex", created);
        self.text.push('}');
    }

    fn field(&mut self, name: &str, value: impl Into<Value>) {
        self.name(name);
        self.text.push_str(&value.into().to_string());
    }

    fn name(&mut self, name: &str) {
        let separator = if self.text.ends_with('{') { "" } else { "," };
        self.text.extend([separator, "\"", name, "\":"]);
    }

    fn finish(mut self) -> Bytes {
        self.text.push_str("}\n");
        self.text.into()
    }
}
