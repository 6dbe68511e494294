//! Reads that take several steps on the caller's thread, while the writer continues.

use super::index::IndexReplaced;
use super::pins::RevisionPin;
use super::query::{Query, RangePage};
use super::scan::{RangeScan, ReadPoint};
use super::view::{MvccView, ReadError};
use super::{KeyValue, KeyValues, MvccReader, Revision};
use crate::error::Result;

/// The number of keys that a read examines before it lets other tasks of its thread run.
///
/// This takes some 100 microseconds. An async runtime can run dozens of steps before it polls its
/// sockets again, and the transport may use the same runtime.
pub const STEP_KEYS: usize = 4096;

/// The number of attempts before a read fails. An attempt is lost if the read lags so far behind
/// that GC ignores its pin and frees records that the read needs.
const MAX_ATTEMPTS: u32 = 3;

/// A computation that compares values, and pauses when it needs values that are only on disk.
pub trait NeedsValues {
    /// Returns up to one batch of keys whose values must be read from disk for the next step.
    fn missing(&self) -> Vec<KeyValue>;

    /// Receives the keys that [`missing`](Self::missing) has returned, now with their values.
    fn provide(&mut self, whole: Vec<KeyValue>);
}

/// A read that can run in steps on one view of the store.
pub trait ReadInSteps {
    /// The state of the read between two steps. The default value is a read that has not started.
    type Progress: Default + NeedsValues;
    type Output: KeyValues;

    /// Returns the oldest revision that the read requests, or `None` if it reads only the newest.
    fn oldest_revision(&self) -> Option<Revision>;

    /// Continues the read until it is complete or `budget` is 0. Returns the result if complete.
    fn step(
        &self,
        progress: &mut Self::Progress,
        view: &MvccView<'_>,
        budget: &mut usize,
    ) -> Result<Option<Self::Output>, ReadError>;
}

impl ReadInSteps for Query {
    type Progress = RangeScan;
    type Output = RangePage;

    fn oldest_revision(&self) -> Option<Revision> {
        self.at.filter(|at| at.get() > 0)
    }

    fn step(
        &self,
        scan: &mut RangeScan,
        view: &MvccView<'_>,
        budget: &mut usize,
    ) -> Result<Option<RangePage>, ReadError> {
        let at = view.resolve_revision(self.at).map_err(ReadError::Unreadable)?;
        Ok(scan.step(view.index, self, at.into(), budget)?)
    }
}

/// The progress of a read of the published state.
///
/// Most reads need one step. A longer read pins its revision after the first step, so that GC keeps
/// the records it needs. If the pin falls too far behind, the read starts again. It makes up to
/// [`MAX_ATTEMPTS`] attempts.
pub struct LongRead<R: ReadInSteps> {
    started: Option<StartedRead<R::Progress>>,
    /// The number of attempts that have failed because GC ignored their pin.
    lost_pins: u32,
    /// See [`oldest_revision`](Self::oldest_revision).
    oldest: Revision,
}

/// The current attempt of a [`LongRead`].
struct StartedRead<P> {
    /// The newest revision when this attempt started. `compacted` is from the same moment.
    revision: Revision,
    compacted: Option<Revision>,
    /// The pin that protects the read's revisions from GC. `None` during the first step.
    pin: Option<RevisionPin>,
    progress: P,
}

impl<R: ReadInSteps> Default for LongRead<R> {
    fn default() -> Self {
        Self { started: None, lost_pins: 0, oldest: Revision::default() }
    }
}

impl<R: ReadInSteps> LongRead<R> {
    /// Returns the oldest revision that the current attempt has read.
    pub fn oldest_revision(&self) -> Revision {
        self.oldest
    }

    /// Examines about `budget` keys. Returns the result if the read is complete.
    pub fn step(
        &mut self,
        read: &R,
        reader: &MvccReader,
        mut budget: usize,
    ) -> Result<Option<R::Output>> {
        let mut started = self.started.take().unwrap_or_else(|| {
            // Load the compacted revision first, so that it cannot be after `revision`.
            let compacted = reader.compacted();
            let revision = reader.revision();
            StartedRead { revision, compacted, pin: None, progress: R::Progress::default() }
        });
        let view = MvccView::new(&reader.index, started.revision, started.compacted);
        let output = match read.step(&mut started.progress, &view, &mut budget) {
            Ok(output) => output,
            Err(ReadError::Unreadable(error)) => return Err(error),
            Err(ReadError::Replaced) => return Ok(None),
        };

        let oldest = || {
            let oldest = read.oldest_revision().unwrap_or(started.revision);
            oldest.min(started.revision).max(started.compacted.unwrap_or_default())
        };
        // The step's result is valid only if GC has not freed any record that the step needed.
        let is_intact = match &started.pin {
            Some(pin) => match pin.check(pin.revision()) {
                Ok(()) => true,
                Err(error) if self.lost_pins + 1 == MAX_ATTEMPTS => return Err(error),
                Err(_) => {
                    self.lost_pins += 1;
                    false
                }
            },
            None => reader.compacted() == started.compacted || reader.compacted() <= Some(oldest()),
        };
        if !is_intact {
            // `self.started` stays `None`, so the next step starts again.
            return Ok(None);
        }

        self.oldest = oldest();
        if output.is_none() {
            // If the revision is compacted before it can be pinned, the next step starts again.
            let pin = started.pin.or_else(|| reader.pin(Some(oldest())).ok());
            self.started = pin.map(|pin| StartedRead { pin: Some(pin), ..started });
        }
        Ok(output)
    }
}

impl<R: ReadInSteps> NeedsValues for LongRead<R> {
    fn missing(&self) -> Vec<KeyValue> {
        self.started.as_ref().map_or_default(|started| started.progress.missing())
    }

    fn provide(&mut self, whole: Vec<KeyValue>) {
        let started = self.started.as_mut().expect("a started read has requested the values");
        started.progress.provide(whole);
    }
}

/// A range read that is part of a write transaction, but runs later on the caller's thread.
///
/// The read sees the transaction's earlier changes, but not its later changes. A pin
/// keeps that state readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredRange {
    pub(super) query: Query,
    pub(super) at: ReadPoint,
    pub(super) pin: RevisionPin,
}

impl DeferredRange {
    /// Returns the revision that the read sees.
    pub fn revision(&self) -> Revision {
        self.at.revision
    }

    /// Continues the read until it is complete or `budget` is 0. Returns the result if complete.
    ///
    /// Fails if the pin has fallen too far behind.
    pub fn step(&self, scan: &mut RangeScan, budget: &mut usize) -> Result<Option<RangePage>> {
        let page = scan.step(self.pin.index(), &self.query, self.at, budget);
        // Check the read's own revision. The pinned revision can be older, because only published
        // revisions can be pinned.
        self.pin.check(self.at.revision)?;
        match page {
            Ok(page) => Ok(page),
            Err(IndexReplaced) => {
                *scan = RangeScan::default();
                Ok(None)
            }
        }
    }
}
