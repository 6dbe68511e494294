//! Checks the observers of elections against the reference model.
//!
//! ```text
//!   candidates    2 put a    5 put b    7 delete a    8 put b = "y"    9 delete b
//!   leader        a "x"                 b "-"         b "y"            none
//!   an observer                  ^ starts, and returns for example: b "-", b "y"
//! ```
//!
//! An observer reports when it has skipped changes. Between two such reports, it must return
//! consecutive states that the election really had. The first state is not older than the
//! observer's start, and an observer never goes back to an older state (`REC-23`).
//! `selftest/run/holders/` checks that the observer reaches the final state. That check runs after
//! the faults end, because the observer's member may lag until then.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::model::Model;
use crate::checker::CheckOutcome;
use quorate::Revision;

/// The fencing token of the leader and the value that it proclaims, or `None` without a leader.
pub type ObservedLeader = Option<(Revision, Bytes)>;

/// The states of an election that one observer has returned.
#[derive(Debug)]
pub struct ObserverHistory {
    directory: Bytes,
    /// The store's newest revision when the observer started.
    ///
    /// The first state that the observer returns must not be older than this revision.
    since: Revision,
    /// The states, in the order in which the observer returned them. `None` means that the observer
    /// reported that the leader is unknown.
    states: Vec<Option<ObservedLeader>>,
}

impl ObserverHistory {
    pub fn new(directory: Bytes, since: Revision) -> Self {
        Self { directory, since, states: Vec::new() }
    }

    /// Adds a state, or `None` if the leader is unknown.
    pub fn push(&mut self, state: Option<ObservedLeader>) {
        self.states.push(state);
    }

    /// Returns whether the observer watches `directory`, but its latest state is not `leader`.
    pub fn missing(&self, directory: &[u8], leader: &ObservedLeader) -> bool {
        self.directory == directory && self.states.last() != Some(&Some(leader.clone()))
    }

    /// Checks that the returned states match the history in the reference model.
    pub fn check(&self, model: &Model) -> CheckOutcome {
        let all = leader_changes(model, &self.directory);
        let mut from = all.partition_point(|(at, _)| *at <= self.since).saturating_sub(1);
        // The history may end before the observer knows the leader again.
        let states = self.states.strip_suffix(&[None]).unwrap_or(&self.states);
        for segment in states.split(Option::is_none) {
            let seen: Vec<&ObservedLeader> = segment.iter().flatten().collect();
            let later = all.get(from..).unwrap_or_default();
            let matches = |part: &[(Revision, ObservedLeader)]| {
                part.iter().map(|(_, leader)| leader).eq(seen.iter().copied())
            };
            // Take the earliest match, which leaves the most states for the later segments.
            let found = later.windows(seen.len().max(1)).position(matches);
            let Some(position) = found else {
                let since = self.since;
                return Err(format!(
                    "REC-23: an observer that started at revision {since} returned {seen:?}, \
                     which is not a consecutive part of {later:?}"
                ));
            };
            // After a gap, the observer may return the same state again.
            from += position + seen.len() - 1;
        }
        Ok(())
    }
}

/// Returns the states of an election with their revisions. At first, there is no leader.
fn leader_changes(model: &Model, directory: &[u8]) -> Vec<(Revision, ObservedLeader)> {
    let mut all: Vec<(Revision, ObservedLeader)> = vec![(Revision::new(0), None)];
    let mut candidates: BTreeMap<(Revision, &Bytes), &Bytes> = BTreeMap::new();
    let mut at = Revision::new(0);
    let mut add_state = |at: Revision, candidates: &BTreeMap<(Revision, &Bytes), &Bytes>| {
        let first = candidates.first_key_value();
        let now = first.map(|((token, _), value)| (*token, (*value).clone()));
        if all.last().is_none_or(|(_, last)| *last != now) {
            all.push((at, now));
        }
    };

    for change in model.between(at..=model.revision()) {
        if !change.key.starts_with(directory) {
            continue;
        }
        if change.at.0 > at {
            add_state(at, &candidates);
            at = change.at.0;
        }
        match &change.kv {
            Some(kv) => {
                candidates.insert((kv.create, &change.key), &kv.value);
            }
            None => candidates.retain(|(_, key), _| **key != change.key),
        }
    }
    add_state(at, &candidates);
    all
}
