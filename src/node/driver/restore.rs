//! Restores a state machine from a snapshot file or a backup. Every reader of a state begins here.
//!
//! The header, the lists and the state of a file repeat some values. They are compared before any
//! record is read, so that a file that contradicts itself is never blamed on the records.

use crate::base::entry::Section;
use crate::error::{Error, Result};
use crate::mvcc::{Mvcc, RecordPages};
use crate::state_machine::{SnapshotHead, StateMachine};
use crate::storage::{HistoryLists, HistoryStore, ListedHistory, SnapshotHeader};

/// Restores the state of a member's own snapshot, with up to `value_budget` bytes of values.
pub fn restore_snapshot(
    history: &HistoryStore,
    header: &SnapshotHeader,
    sections: &mut dyn Iterator<Item = Result<Section>>,
    value_budget: u64,
) -> Result<StateMachine> {
    let (listed, head) = read_snapshot(header, sections)?;
    head.restore(history.load(header, &listed, value_budget)?)
}

/// Reads the sections of a member's snapshot, and fails if the file contradicts itself.
pub(super) fn read_snapshot(
    header: &SnapshotHeader,
    sections: &mut dyn Iterator<Item = Result<Section>>,
) -> Result<(ListedHistory, SnapshotHead)> {
    let lists = HistoryLists::read(sections)?;
    let head = SnapshotHead::read(sections, &header.metadata)?;
    check_header(header, &head)?;
    Ok((lists.with_revisions(head.revision, head.compacted)?, head))
}

/// Restores the state of a backup, with stubs in place of the large values.
///
/// The values are readable only after the state has [history files](StateMachine::set_files) with
/// the same records.
pub fn restore_backup(
    header: &SnapshotHeader,
    sections: &mut dyn Iterator<Item = Result<Section>>,
) -> Result<StateMachine> {
    let (head, records) = SnapshotHead::read_with_records(sections, &header.metadata)?;
    check_header(header, &head)?;
    let mut pages = RecordPages::default();
    let stubs = records.map(|record| Ok(pages.copy_as_stub(&record?)));
    let mvcc = Mvcc::restore(head.compacted, head.revision, stubs)?;
    head.restore(mvcc)
}

fn check_header(header: &SnapshotHeader, head: &SnapshotHead) -> Result<()> {
    let fields = [
        ("format", u64::from(head.format().get()), u64::from(header.format.get())),
        ("cluster", head.cluster().get(), header.cluster.get()),
        ("revision", head.revision.get(), header.revision.get()),
        ("compacted revision", head.compacted.unwrap_or_default().get(), header.compacted.get()),
    ];
    for (name, found, expected) in fields {
        if found != expected {
            return Err(Error::corrupt(format!(
                "the snapshot contradicts its header: the {name} is {found} instead of {expected}"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::format::trial::TRIAL_FORMAT;
    use crate::base::ids::{ClusterId, Revision};
    use crate::node::driver::snapshot_head;
    use crate::state_machine::Genesis;
    use crate::storage::RecordList;
    use crate::testing::reload::empty_history;

    /// BST-32: the receiver of a snapshot calls this before it looks at its own records.
    #[test]
    fn a_snapshot_that_contradicts_itself_is_corrupt() {
        let snapshot = StateMachine::new(Genesis::default()).snapshot();
        let revision = snapshot.revision();
        let files = empty_history().import(std::iter::empty(), revision).unwrap();
        let read = |header: SnapshotHeader, collected| {
            let mvcc = Mvcc::restore(collected, revision, std::iter::empty()).unwrap();
            let lists = RecordList::new(&mvcc.pin_history()).sections(&files);
            read_snapshot(&header, &mut lists.chain(snapshot.head_sections())).map(drop)
        };
        let intact = || snapshot_head(&snapshot);
        read(intact(), None).unwrap();
        for result in [
            read(intact(), Some(Revision::new(0))),
            read(SnapshotHeader { format: TRIAL_FORMAT, ..intact() }, None),
            read(SnapshotHeader { cluster: ClusterId::new(7), ..intact() }, None),
            read(SnapshotHeader { revision: revision.next(), ..intact() }, None),
            read(SnapshotHeader { compacted: revision, ..intact() }, None),
        ] {
            assert!(result.unwrap_err().is_corrupt());
        }
    }
}
