//! The state that all components of a simulation share.

use std::ops::Range;
use std::task::Waker;
use std::time::Duration;

use super::events::{EventQueue, SimEvent};
use crate::coverage::Coverage;
use crate::failure::Failure;
use crate::rng::{Seed, SimRng};
use crate::trace::{Trace, TraceEvent};
use quorate::internals::nanos;

/// The state that all components share: the time, the event queue, the rng, and the run's event
/// log, coverage and failure.
pub struct Context {
    pub(crate) seed: Seed,
    /// The simulation's global time, in nanoseconds. It never goes back.
    pub now: u64,
    pub queue: EventQueue,
    pub(crate) rng: SimRng,
    /// Whether a script controls the time. Operations then have no latency.
    pub is_manual: bool,
    pub trace: Trace,
    pub coverage: Coverage,
    /// The command that repeats the run, for the report of a failure.
    pub(crate) replay: Option<String>,
    failure: Option<Failure>,
}

impl Context {
    pub(super) fn new(seed: Seed) -> Self {
        Self {
            seed,
            now: 0,
            queue: EventQueue::default(),
            rng: SimRng::new(seed),
            is_manual: false,
            trace: Trace::new(),
            coverage: Coverage::default(),
            replay: None,
            failure: None,
        }
    }

    // ---- time

    /// Advances the time without processing an event.
    pub fn advance_to(&mut self, at: u64) {
        self.now = self.now.max(at);
    }

    /// Removes the next event from the queue, and advances the time to that event.
    pub(super) fn next_event(&mut self) -> Option<SimEvent> {
        let (at, event) = self.queue.pop()?;
        self.advance_to(at);
        Some(event)
    }

    pub(super) fn schedule(&mut self, delay: Duration, event: SimEvent) {
        self.queue.push(self.after(delay), event);
    }

    /// Wakes a task at the time `at`.
    pub(crate) fn wake_at(&mut self, at: u64, waker: Waker) {
        self.queue.push(at, SimEvent::Wake(waker));
    }

    /// Returns a random latency in `range`, or zero if a script controls the time.
    pub(super) fn draw_latency(&mut self, range: Range<Duration>) -> Duration {
        if self.is_manual { Duration::ZERO } else { self.rng.duration(range.start, range.end) }
    }

    /// Returns the time at which `delay` will have passed.
    pub(super) fn after(&self, delay: Duration) -> u64 {
        self.now.saturating_add(nanos(delay))
    }

    // ---- records

    /// Adds an event to the event log.
    pub(crate) fn record(&mut self, event: TraceEvent) {
        self.trace.add(self.now, event);
    }

    /// Adds a line of free text to the event log.
    pub(crate) fn note(&mut self, text: String) {
        self.record(TraceEvent::Note { text });
    }

    /// Records a violation, which stops the simulation. Only the first violation is kept.
    pub(crate) fn fail(&mut self, message: String) {
        if self.failure.is_none() {
            self.failure = Some(Failure {
                seed: self.seed,
                at: Duration::from_nanos(self.now),
                message,
                events: self.trace.kept_lines(),
                replay: self.replay.clone(),
            });
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }
}
