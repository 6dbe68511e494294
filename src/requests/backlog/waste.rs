//! Detects that callers give up around their turns.
//!
//! A turn is *wasted* if it comes after its caller has given up, or if the caller's deadline cuts
//! it short. The second case ends with a dropped guard, but so does a handler that returns early.
//! So a short hold counts only once for each waiting caller that has certainly given up.
//!
//! If all requests have the same deadline, each of them can get its guard just before that
//! deadline, and no caller gives up while it waits. The guards are then dropped at the same age.
//! That can be chance, so a *probe* tests it: the next caller receives its guard only after that
//! age. A needless probe costs a part of one hold, but changes no order.

use std::time::Duration;

use crate::base::time::Instant;

/// A wasted turn adds this to the score, and any other turn takes one off. So the score rises if
/// more than a quarter of the turns are wasted.
const WASTE_WEIGHT: u32 = 3;

/// The score after two wasted turns in a row.
const OVERLOAD_SCORE: u32 = 2 * WASTE_WEIGHT;

/// Each turn takes this part off the highest age, so that a patient caller hides no deadline.
const PEAK_DECAY: u32 = 512;

/// The estimate of a hold can grow by this much even if it is zero.
const MIN_GROWTH: Duration = Duration::from_millis(10);

/// A turn that a caller has received.
#[derive(Clone, Copy, Debug)]
pub struct HeldTurn {
    pub ended_at: Instant,
    /// The time from the request until the end of the turn.
    pub age: Duration,
    /// The time from the grant until the end of the turn.
    pub hold: Duration,
    /// Whether the caller has waited for its release. Otherwise it has dropped the guard.
    pub is_released: bool,
}

#[derive(Debug, Default)]
pub(super) struct WasteDetector {
    score: u32,
    /// The duration of the last complete turn.
    complete_hold: Option<Duration>,
    /// The highest recent age of a complete turn.
    peak_age: Duration,
    /// The latest turn, if its guard was dropped, and it may have been the first that was cut.
    dropped: Option<HeldTurn>,
    /// An age just after the deadline that the latest turns suggest.
    probe_age: Option<Duration>,
    give_up: GiveUp,
}

/// What the latest give-up of a waiting caller has contributed. It may count only once.
#[derive(Debug, Default, PartialEq, Eq)]
enum GiveUp {
    #[default]
    None,
    Uncounted,
    /// A short hold has counted for it.
    Counted,
}

impl WasteDetector {
    pub(super) fn on_give_up(&mut self) {
        self.give_up = GiveUp::Uncounted;
    }

    pub(super) fn on_missed_turn(&mut self) {
        if std::mem::take(&mut self.give_up) != GiveUp::Counted {
            self.on_waste();
        }
    }

    fn on_waste(&mut self) {
        self.score = (self.score + WASTE_WEIGHT).min(OVERLOAD_SCORE);
    }

    /// Returns how long a caller that gets its turn at `age` must wait as a probe.
    pub(super) fn take_probe(&mut self, age: Duration) -> Option<Duration> {
        let probe_age = self.probe_age.take()?;
        let hold = self.complete_hold?;
        let span = probe_age.checked_sub(age).filter(|span| *span <= hold)?;
        // The probe makes the later callers older, which must not cause the next probe.
        self.peak_age = probe_age + hold * 2;
        Some(span)
    }

    /// Records that the caller of a probe has given up, as the earlier drops had suggested.
    pub(super) fn on_probe_dropped(&mut self) {
        self.score = OVERLOAD_SCORE;
    }

    /// Returns whether a deadline has cut the turn short.
    pub(super) fn on_turn_ended(&mut self, turn: HeldTurn) -> bool {
        self.probe_age = None;
        self.peak_age -= self.peak_age / PEAK_DECAY;
        let is_cut = if turn.is_released {
            self.on_complete(turn);
            self.dropped = None;
            false
        } else {
            self.on_drop(turn)
        };
        if is_cut {
            self.on_waste();
        } else {
            self.score = self.score.saturating_sub(1);
        }
        is_cut
    }

    fn on_complete(&mut self, turn: HeldTurn) {
        // One long hold says little about the next ones.
        let most = self.complete_hold.map_or(turn.hold, |hold| hold * 2 + MIN_GROWTH);
        self.complete_hold = Some(turn.hold.min(most));
        self.peak_age = self.peak_age.max(turn.age);
    }

    fn on_drop(&mut self, turn: HeldTurn) -> bool {
        let is_short = self.is_short(turn);
        if self.give_up == GiveUp::Uncounted {
            self.give_up = if is_short { GiveUp::Counted } else { GiveUp::None };
            if is_short {
                return true;
            }
        }
        let Some(previous) = self.dropped.replace(turn) else { return false };
        let shortfall = self.complete_hold.unwrap_or_default().saturating_sub(turn.hold);
        let difference = turn.age.abs_diff(previous.age);
        if !is_short || difference > shortfall / 2 {
            // Deadlines can differ slightly, so one short hold says little about the work.
            let least = self.complete_hold.map_or_default(|hold| hold - hold / 16);
            self.on_complete(HeldTurn { hold: previous.hold.max(least), ..previous });
            return false;
        }
        // The callers of a burst have arrived together, so their ages differ as their ends do.
        let tolerance = (shortfall / 2).min(turn.ended_at.since(previous.ended_at) / 4);
        if difference <= tolerance && turn.age + tolerance >= self.peak_age {
            self.probe_age = Some(turn.age + tolerance);
        }
        false
    }

    /// Returns whether a deadline may have cut the turn short.
    pub(super) fn is_short(&self, turn: HeldTurn) -> bool {
        !turn.is_released && self.complete_hold.is_some_and(|hold| turn.hold < hold - hold / 16)
    }

    pub(super) fn complete_hold(&self) -> Option<Duration> {
        self.complete_hold
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.score == OVERLOAD_SCORE
    }

    pub(super) fn forget_waste(&mut self) {
        self.score = 0;
        self.give_up = GiveUp::None;
    }
}
