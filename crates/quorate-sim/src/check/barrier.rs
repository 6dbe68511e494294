//! Checks barriers against the reference model.
//!
//! ```text
//!   double barrier for 2   4 put a   6 put b   7 put ready   9 delete a   11 delete b
//!                                              a and b enter              both have left
//!   barrier                4 put               9 delete: a client waiting since 5 passes
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::model::{Change, Model};
use quorate::Revision;

/// One opening of a double barrier.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BarrierRound {
    pub name: Bytes,
    pub opened_at: Revision,
}

/// The clients that have entered double barriers.
#[derive(Debug, Default)]
pub struct BarrierRounds {
    /// For each round, the revisions at which the keys of its participants were created.
    entered: BTreeMap<BarrierRound, BTreeSet<Revision>>,
}

/// Returns whether `key` was absent at any revision in `when`.
pub fn was_absent(model: &Model, key: &[u8], when: RangeInclusive<Revision>) -> bool {
    let is_absent = |at| model.last(key, at).is_none_or(|change| change.kv.is_none());
    let mut changes = model.between(when.clone()).iter();
    is_absent(*when.start()) || changes.any(|change| change.key == key && change.kv.is_none())
}

impl BarrierRounds {
    /// Checks that a client was allowed to enter a double barrier, and returns the round.
    ///
    /// The barrier is for `count` participants. `since` is the revision at which the client's key
    /// was created.
    pub fn check_entered(
        &mut self,
        model: &Model,
        name: &Bytes,
        count: usize,
        since: Revision,
    ) -> Result<BarrierRound, String> {
        let Some((_, deleted_at)) =
            participants(model, name).find(|(created, _)| created.at.0 == since)
        else {
            return Err(format!("REC-38: no participant entered {name:?} at {since}"));
        };

        let ready = [&name[..], b"/ready"].concat().into();
        let mut opened = model.generations(ready).map(|(created, _)| created.at.0);
        let round =
            opened.find(|at| since < *at && deleted_at.is_none_or(|deleted_at| deleted_at > *at));
        let Some(round) = round else {
            return Err(format!("REC-38: {name:?} has not opened since {since}"));
        };

        let is_present = |created: &Change, deleted_at: Option<Revision>| {
            created.at.0 < round && deleted_at.is_none_or(|deleted_at| deleted_at > round)
        };
        let present = participants(model, name)
            .filter(|(created, deleted_at)| is_present(created, *deleted_at))
            .count();
        if present < count {
            return Err(format!(
                "REC-38: {name:?} opened at {round} with {present} of {count} participants"
            ));
        }

        let id = BarrierRound { name: name.clone(), opened_at: round };
        let entered = self.entered.entry(id.clone()).or_default();
        entered.insert(since);
        if entered.len() > count {
            return Err(format!("REC-38: more than {count} clients entered {id:?}: {entered:?}"));
        }
        Ok(id)
    }
}

/// Finds a participant of `round` that has not left, and returns the revision at which it entered.
pub fn remaining_participant(model: &Model, round: &BarrierRound) -> Option<Revision> {
    let mut all =
        participants(model, &round.name).filter(|(created, _)| created.at.0 < round.opened_at);
    all.find(|(_, deleted_at)| deleted_at.is_none()).map(|(created, _)| created.at.0)
}

/// Returns the creation of each participant's key, and the revision of its deletion.
fn participants<'a>(
    model: &'a Model,
    name: &Bytes,
) -> impl Iterator<Item = (&'a Change, Option<Revision>)> {
    model.generations([&name[..], b"/waiters/"].concat().into())
}
