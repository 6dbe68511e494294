//! Decides how many entries the leader keeps in flight to continue an unfinished command.
//!
//! All other changes wait for such a command (`state_machine/unfinished.rs`). With one entry in
//! flight, each step would cost a whole commit, in which no member works. So the leader proposes
//! steps ahead. An entry that finds no unfinished command has no effect.
//!
//! Renewals and reads wait for the steps before them. The window therefore grows only while commits
//! are slow, and the leader runs out of committed entries.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::ids::{Index, Term};
use crate::base::time::Instant;

/// The maximum number of steps in flight. Applying them takes about 80 milliseconds.
const MAX_STEPS_IN_FLIGHT: usize = 8;

/// A step is slow if it takes this long from its proposal: the time to apply about two steps.
const SLOW_COMMIT: Duration = Duration::from_millis(20);

/// The steps that this leader has proposed. See the module documentation.
#[derive(Debug, Default)]
pub struct StepWindow {
    term: Term,
    /// The entries of `term` that are not applied yet, in order.
    in_flight: VecDeque<ProposedStep>,
    /// The number of entries to keep in flight, or 0 before the first step of a command.
    size: usize,
}

#[derive(Debug)]
struct ProposedStep {
    index: Index,
    proposed_at: Instant,
}

impl StepWindow {
    /// Records that no command is unfinished. The entries in flight can continue the next one.
    pub fn reset(&mut self) {
        self.size = 0;
    }

    /// Returns the number of steps that the leader of `term` proposes now.
    ///
    /// `is_idle` says that the leader has applied all committed entries, up to `applied`.
    pub fn take_due(&mut self, now: Instant, term: Term, applied: Index, is_idle: bool) -> usize {
        if term != self.term {
            *self = Self { term, ..Self::default() };
        }
        let mut was_slow = false;
        while let Some(step) = self.in_flight.pop_front_if(|step| step.index <= applied) {
            was_slow = now.since(step.proposed_at) >= SLOW_COMMIT;
        }
        let factor = if was_slow && is_idle { 2 } else { 1 };
        self.size = (self.size * factor).clamp(1, MAX_STEPS_IN_FLIGHT);
        self.size.saturating_sub(self.in_flight.len())
    }

    /// Records that the log has accepted `count` steps after the entry at `after`.
    pub fn on_proposed(&mut self, now: Instant, after: Index, count: usize) {
        let indexes = (1..=count as u64).map(|step| Index::new(after.get() + step));
        self.in_flight.extend(indexes.map(|index| ProposedStep { index, proposed_at: now }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: Term = Term::new(2);

    /// Returns the number of steps in each commit, until at least `steps` are proposed.
    fn commits(window: &mut StepWindow, steps: u64, commit: Duration, is_idle: bool) -> Vec<usize> {
        let mut now = Instant::default();
        let mut applied = Index::default();
        let mut commits = Vec::new();
        while applied.get() < steps {
            let count = window.take_due(now, TERM, applied, is_idle);
            window.on_proposed(now, applied, count);
            now = now.after(commit);
            assert_eq!(window.take_due(now, TERM, applied, is_idle), 0, "no step was applied");
            applied = Index::new(applied.get() + count as u64);
            commits.push(count);
        }
        commits
    }

    /// SEL-14: a deletion of 300,000 keys has 60 further steps.
    #[test]
    fn the_window_grows_only_while_the_leader_waits_for_slow_commits() {
        let run = |commit, is_idle| commits(&mut StepWindow::default(), 60, commit, is_idle);
        assert_eq!(run(SLOW_COMMIT, true), [1, 2, 4, 8, 8, 8, 8, 8, 8, 8]);
        assert_eq!(run(SLOW_COMMIT, false), [1; 60]);
        assert_eq!(run(SLOW_COMMIT / 2, true), [1; 60]);
    }

    #[test]
    fn the_next_command_and_the_next_term_begin_with_one_step() {
        let mut window = StepWindow::default();
        commits(&mut window, 15, SLOW_COMMIT, true);
        window.reset();
        let now = Instant::default();
        let last = Index::new(15);
        assert_eq!(window.take_due(now, TERM, Index::new(14), true), 0, "a step is in flight");
        assert_eq!(window.take_due(now, TERM, last, true), 1);
        window.on_proposed(now, last, 1);
        assert_eq!(window.take_due(now, Term::new(3), last, true), 1, "the step can be lost");
    }
}
