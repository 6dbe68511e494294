//! Compares a received state with the history that it is about to replace.
//!
//! The received state normally continues that history. If it does not, the member may have the only
//! copy of some writes. A compaction removes much of the evidence, because a lost key then looks
//! like a deleted one. The create revisions and the versions of the remaining keys can still show
//! the difference.

use std::collections::BTreeSet;

use super::{Mvcc, PinnedHistory, Position, Record};

impl Mvcc {
    /// Returns why no sequence of writes and compactions leads from `earlier` to this store.
    ///
    /// This store has copied its records before `copied_end` from `earlier`, so their contents need
    /// no comparison. Reads no file.
    pub fn find_contradiction(
        &self,
        earlier: &PinnedHistory,
        copied_end: Position,
    ) -> Option<String> {
        let revision = earlier.revision();
        if self.revision < revision {
            return Some(format!(
                "the revision would go back from {revision} to {}",
                self.revision
            ));
        }

        // Collect the keys that must exist in `earlier`, according to their create revisions. This
        // store has freed the versions that they had there.
        let later = self.pin_history();
        let collected = later.collected().unwrap_or_default().max(revision);
        let mut inherited: BTreeSet<_> = later
            .records_in((revision.next(), 0)..(collected.next(), 0))
            .filter(|record| !record.is_tombstone() && record.create_revision() <= revision)
            .map(|record| (record.create_revision(), record.key()))
            .collect();

        let mut received = later.all_records().peekable();
        for own in earlier.all_records() {
            let position = own.position();
            while received.peek().is_some_and(|record| record.position() < position) {
                received.next();
            }
            let counterpart = received.next_if(|record| record.position() == position);
            let is_consistent = if let Some(counterpart) = counterpart {
                position < copied_end || counterpart.digest() == own.digest()
            } else {
                inherited.remove(&(own.create_revision(), own.key()));
                self.may_have_freed(own)
            };
            if !is_consistent {
                let key = own.key().escape_ascii();
                return Some(format!(
                    "the change of \"{key}\" at revision {} is missing",
                    own.main()
                ));
            }
        }
        let (created, key) = inherited.first()?;
        Some(format!("\"{}\" was not created at revision {created} here", key.escape_ascii()))
    }

    /// Returns whether a compaction can explain that this store lacks `record`.
    fn may_have_freed(&self, record: &Record) -> bool {
        if Some(record.main()) > self.compacted() {
            return false;
        }
        // If the key has been live since before the record, it must have a later version now.
        let live = self.index.newest(record.key()).filter(|newest| !newest.is_tombstone());
        live.filter(|live| live.create_revision() < record.main()).is_none_or(|live| {
            !record.is_tombstone()
                && live.create_revision() == record.create_revision()
                && live.position() > record.position()
                && live.version() > record.version()
        })
    }
}
