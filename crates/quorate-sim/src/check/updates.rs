//! Checks the calls of `update` against the reference model (`HLP-35` to `HLP-37`).
//!
//! The records are numbers, and different calls often write the same number. So the checker
//! compares what each function has seen with the version before its write, and requires one call
//! for each version.

use std::collections::BTreeSet;

use super::model::Model;
use crate::checker::CheckOutcome;
use quorate::Revision;

/// The latest run of the function of a call. A missing key counts as 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateRun {
    pub seen: u64,
    /// `None` if the function has refused, or has changed nothing.
    pub written: Option<u64>,
}

/// How a call has ended.
#[derive(Clone, Copy, Debug)]
pub enum UpdateEnd {
    Done { revision: Revision, value: Option<u64> },
    Refused,
    NotApplied,
}

/// The calls on one key.
#[derive(Debug)]
pub struct UpdateCalls {
    key: &'static str,
    calls: Vec<UpdateCall>,
    /// The revisions whose writes the calls have reported as their own.
    claimed: BTreeSet<Revision>,
    /// The newest revision of any response.
    acknowledged: Revision,
}

#[derive(Clone, Copy, Debug)]
struct UpdateCall {
    /// The value of `acknowledged` at the start of the call.
    start: Revision,
    run: Option<UpdateRun>,
    /// False while the call runs, and if its outcome stays unknown.
    has_ended: bool,
}

impl UpdateCalls {
    pub fn new(key: &'static str) -> Self {
        Self { key, calls: Vec::new(), claimed: BTreeSet::new(), acknowledged: Revision::default() }
    }

    /// Records a new call, and returns its number.
    pub fn begin(&mut self) -> usize {
        self.calls.push(UpdateCall { start: self.acknowledged, run: None, has_ended: false });
        self.calls.len() - 1
    }

    pub fn on_run(&mut self, number: usize, run: UpdateRun) {
        self.calls[number].run = Some(run);
    }

    pub fn on_end(&mut self, model: &Model, number: usize, end: UpdateEnd) -> CheckOutcome {
        self.calls[number].has_ended = true;
        let call = self.calls[number];
        let written = call.run.and_then(|run| run.written);
        let (rule, is_right) = match end {
            UpdateEnd::NotApplied => return Ok(()),
            // A function does not run if the key is missing, so an earlier run is outdated then.
            UpdateEnd::Done { revision, value } if written.is_none() || value.is_none() => {
                ("HLP-37", revision >= call.start && self.value(model, revision) == value)
            }
            UpdateEnd::Done { revision, value } => {
                let is_first = self.claimed.insert(revision);
                let is_own = value == written && self.write_at(model, revision) == call.run;
                ("HLP-35", is_first && is_own && revision > call.start)
            }
            UpdateEnd::Refused => {
                let changes = model.changes_of(self.key.as_bytes()).map(|change| change.at.0);
                let mut revisions = changes.filter(|at| *at > call.start).chain([call.start]);
                let seen = call.run.map(|run| run.seen);
                ("HLP-37", revisions.any(|at| Some(self.value(model, at).unwrap_or(0)) == seen))
            }
        };
        if let UpdateEnd::Done { revision, .. } = end {
            self.acknowledged = self.acknowledged.max(revision);
        }
        if is_right {
            return Ok(());
        }
        Err(format!("{rule}: no version of {} explains {end:?} of {call:?}", self.key))
    }

    /// Checks that each version keeps the lease, and has its own call.
    pub fn check_end(&self, model: &Model) -> CheckOutcome {
        let key = self.key;
        let mut unknown = Vec::from_iter(self.calls.iter().filter(|call| !call.has_ended));
        let mut previous = None;
        for change in model.changes_of(key.as_bytes()) {
            let revision = change.at.0;
            let lease = change.kv.as_ref().map(|kv| kv.lease);
            if previous.zip(lease).is_some_and(|(previous, lease)| previous != lease) {
                return Err(format!("HLP-35: the lease of {key} changes at revision {revision}"));
            }
            previous = lease;
            if change.kv.is_none() || self.claimed.contains(&revision) {
                continue;
            }
            let run = self.write_at(model, revision);
            let is_cause = |call: &&UpdateCall| call.run == run && call.start < revision;
            let Some(position) = unknown.iter().position(is_cause) else {
                return Err(format!("HLP-36: no call explains {run:?} of {key} at {revision}"));
            };
            unknown.remove(position);
        }
        Ok(())
    }

    /// Returns the run that a write at `revision` must come from, if there is such a write.
    fn write_at(&self, model: &Model, revision: Revision) -> Option<UpdateRun> {
        model.find(self.key.as_bytes(), revision).next()?;
        let seen = self.value(model, Revision::new(revision.get() - 1)).unwrap_or(0);
        Some(UpdateRun { seen, written: self.value(model, revision) })
    }

    fn value(&self, model: &Model, at: Revision) -> Option<u64> {
        str::from_utf8(&model.get(self.key.as_bytes(), at)?.value).ok()?.parse().ok()
    }
}
