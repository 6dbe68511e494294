//! Checks the jobs with ordering keys: the syncs of each object follow its changes.

use crate::ledger::StoredWrite;

pub(crate) const OBJECTS: usize = 12;

/// Returns whether the syncs of an object coalesce. Otherwise each change has its own sync.
pub(crate) fn coalesces(object: usize) -> bool {
    object % 2 == 1
}

/// Checks the writes of all objects, which are sorted by revision.
pub(crate) fn check_syncs(changes: &[StoredWrite], syncs: &[StoredWrite]) -> Result<(), String> {
    (0..OBJECTS).try_for_each(|object| {
        let name = object.to_string();
        let is_own = |write: &&StoredWrite| write.key.split('/').nth(1) == Some(&name);
        let changes: Vec<_> = changes.iter().filter(is_own).map(|change| &change.detail).collect();
        let syncs: Vec<_> = syncs.iter().filter(is_own).collect();
        check_object(object, &changes, &syncs)
    })
}

fn check_object(object: usize, changes: &[&String], syncs: &[&StoredWrite]) -> Result<(), String> {
    let position = |sync: &StoredWrite| changes.iter().position(|number| **number == sync.detail);
    for (before, after) in syncs.iter().zip(syncs.iter().skip(1)) {
        // A token is the revision of its claim, which must follow all writes of the other claim.
        if before.token != after.token && after.token < before.revision {
            return Err(format!("two claims overlap: {before:?} and {after:?}"));
        }
        if position(after) < position(before) {
            return Err(format!("{after:?} is out of order after {before:?}"));
        }
    }

    let ends = syncs.iter().filter(|sync| sync.key.ends_with("/end"));
    let synced: Vec<_> = ends.map(|sync| &sync.detail).collect();
    if synced.last() != changes.last() {
        return Err(format!("the last change of object {object} is lost: {:?}", changes.last()));
    }
    if !coalesces(object) && synced != changes {
        return Err(format!("object {object} has the syncs {synced:?}, expected {changes:?}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::tests::stored;

    /// Checks the changes "a" and "b" against syncs, each with a token, a change and a revision.
    fn check(object: usize, syncs: &[(u64, &str, u64)]) -> Result<(), String> {
        let changes =
            ["a", "b"].map(|name| stored(&format!("changes/{object}/{name}"), 0, name, 0));
        let syncs = syncs.iter().map(|&(token, name, revision)| {
            stored(&format!("syncs/{object}/{token}/end"), token, name, revision)
        });
        check_syncs(&changes, &syncs.collect::<Vec<_>>())
    }

    #[test]
    fn wrong_syncs_are_detected() {
        assert_eq!(check(0, &[(1, "a", 2), (3, "b", 4)]), Ok(()));
        assert_eq!(check(1, &[(3, "b", 4)]), Ok(()));
        for (result, reason) in [
            (check(0, &[(1, "a", 3), (2, "b", 4)]), "overlap"),
            (check(1, &[(1, "b", 2), (3, "a", 4)]), "out of order"),
            (check(1, &[(1, "a", 2)]), "is lost"),
            (check(0, &[(3, "b", 4)]), "has the syncs"),
        ] {
            let error = result.unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
