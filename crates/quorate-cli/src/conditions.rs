//! The options `--if-revision` and `--if-absent`: one transaction checks a key and changes it.

use std::fmt;

use anyhow::Result;
use quorate::txn::TxnResponse;
use quorate::{Compare, KeyRange, KeyValue, Op, Revision, Store};

use crate::cluster::Cluster;
use crate::output::Field::{Missing, Number};
use crate::output::Output;
use crate::text::escape;

/// What a command requires of its key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Condition {
    Absent,
    /// The key exists, and this revision has its last put.
    ModRevision(Revision),
}

impl Condition {
    /// Executes `change` if the condition is true for `key`. Otherwise fails with
    /// [`FalseCondition`].
    pub(crate) fn guard(
        self,
        cluster: &Cluster,
        store: &Store,
        key: &[u8],
        change: Op,
        out: &mut Output,
    ) -> Result<TxnResponse> {
        let range = KeyRange::key(key);
        let compare = match self {
            Self::Absent => Compare::absent(range.clone()),
            Self::ModRevision(revision) => Compare::mod_revision(range.clone()).equals(revision),
        };
        let read = Op::range(range).include_reserved().keys_only();
        let txn = store.txn().when(compare).then(change).or_else(read);
        let done = txn.timeout(cluster.timeout).wait()?;
        if done.succeeded() {
            return Ok(done);
        }

        let current = done.range(0)?.kvs.first().map(KeyValue::mod_revision);
        if out.is_json {
            let revision = current.map_or(Missing, |revision| Number(revision.get()));
            out.record(vec![("mod_revision", revision)]);
        }
        Err(FalseCondition { key: escape(key), condition: self, current }.into())
    }
}

/// The error of a command whose condition was false, and which has therefore changed nothing.
#[derive(Debug)]
pub(crate) struct FalseCondition {
    key: String,
    condition: Condition,
    /// The revision of the key's last put, or `None` if the key does not exist.
    current: Option<Revision>,
}

impl fmt::Display for FalseCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nothing was written: the key {} ", self.key)?;
        match (self.current, self.condition) {
            (None, _) => f.write_str("does not exist"),
            (Some(current), Condition::Absent) => write!(f, "exists, with mod_revision {current}"),
            (Some(current), Condition::ModRevision(expected)) => {
                write!(f, "has mod_revision {current}, and not {expected}: read it again")
            }
        }
    }
}

impl std::error::Error for FalseCondition {}
