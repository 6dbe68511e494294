//! Injects faults into a simulation and ends them.

use std::time::Duration;

use super::disk::Plan;
use super::faults::{Fault, Faults};
use super::node::Node;
use super::trace::Event;
use super::world::{Next, World};
use quorate::internals::nanos;

/// An action that ends a fault.
#[derive(Clone, Debug)]
pub(super) enum Undo {
    /// Restores links that were cut, unless `heal` has increased `World::healed` since.
    Mend(Fault, Vec<(usize, usize)>, u64),
    /// Removes the additional delay of a link.
    Hasten(usize, usize),
    /// Removes the additional delay of a disk.
    Faster(usize),
    /// Removes the limit on the size of a disk.
    Room(usize),
    /// Sets a new rate for a clock that was stopped.
    Rate(usize),
}

/// An injected disk failure affects one of the next operations, up to this number.
const FAILS_WITHIN: u64 = 40;

/// The maximum free space of a disk that becomes full, in bytes.
const LEFT_BYTES: u64 = 64 << 10;

impl World {
    /// Injects these faults from now on. Each fault plans its next occurrence.
    pub(super) fn inject_faults(&mut self, faults: Faults) {
        self.network.behave(&faults);
        self.unruly = true;
        self.wave += 1;
        let kinds: Vec<Fault> = faults.kinds().collect();
        self.faults = faults;
        for fault in kinds {
            self.plan_next(fault);
        }
        for place in 0..self.nodes.len() {
            self.set_rate(place);
        }
    }

    /// Ends all faults, injects no more, and starts the members that are down.
    ///
    /// Pauses of processes and stalls of disks last as long as planned.
    pub(super) fn end_faults(&mut self) {
        self.unruly = false;
        self.stranger = None;
        self.faults = Faults::none();
        self.network.behave(&self.faults);
        self.heal();
        for place in 0..self.nodes.len() {
            let Some(node) = self.nodes.get_mut(place) else { continue };
            node.slow = Duration::ZERO;
            node.disk.mend();
            node.excused = false;
            self.start_if_down(place);
            self.set_rate(place);
        }
    }

    /// Removes all cuts and delays of links.
    pub(super) fn heal(&mut self) {
        self.healed += 1;
        self.network.heal();
    }

    /// Returns whether all pauses and stalls have ended.
    pub(super) fn is_quiet(&self) -> bool {
        self.nodes.iter().all(|node| node.held_until() <= self.now)
    }

    fn plan_next(&mut self, fault: Fault) {
        if let Some(after) = self.faults.next(fault, &mut self.rng) {
            self.plan(after, Next::Begin(fault, self.wave));
        }
    }

    pub(super) fn begin(&mut self, fault: Fault, wave: u64) {
        if !self.unruly || wave != self.wave {
            return;
        }
        self.plan_next(fault);
        let lasts = self.faults.lasts(fault, &mut self.rng);
        let in_use = self.nodes.iter().enumerate().filter(|(_, node)| !node.is_retired());
        let places: Vec<_> = in_use.map(|(place, _)| place).collect();
        if let Some(&place) = self.rng.pick(&places)
            && !(self.keeps_processes && fault.ends_processes())
        {
            self.inject(fault, place, lasts);
        }
    }

    /// Injects a fault now. `place` is the affected member, if the fault concerns a single one.
    pub(super) fn inject(&mut self, fault: Fault, place: usize, lasts: Duration) {
        let what = match fault {
            Fault::Partition => self.split(lasts),
            Fault::OneWay => self.cut_one_way(place, lasts),
            Fault::SlowLink => self.slow_link(place, lasts),
            Fault::Crash | Fault::PowerLoss => {
                self.crash(place, fault == Fault::PowerLoss);
                self.open_after(place, lasts);
                Some(self.name(place))
            }
            Fault::Blackout => {
                for place in 0..self.nodes.len() {
                    self.crash(place, true);
                    self.open_after(place, lasts);
                }
                Some("all members".to_owned())
            }
            Fault::Pause => self.pause(place, lasts),
            Fault::ClockJump => self.jump(place, lasts),
            Fault::SlowDisk | Fault::StalledDisk => self.slow_disk(fault, place, lasts),
            Fault::FailedWrite | Fault::FailedRead | Fault::FullDisk => {
                self.fail_disk(fault, place, lasts)
            }
            Fault::Rot | Fault::RotAnywhere => self.rot(fault, place),
        };
        if let Some(what) = what {
            self.rare_paths.fault(fault);
            self.add(Event::Began { fault, what: format!("{what}, for {lasts:?}") });
        }
    }

    pub(super) fn undo(&mut self, undo: Undo) {
        let (fault, what) = match undo {
            Undo::Mend(fault, links, healed) => {
                // If `heal` was called since, these links may have been cut for another reason.
                if healed == self.healed {
                    for (from, to) in links {
                        self.network.mend(from, to);
                    }
                }
                (fault, "links restored".to_owned())
            }
            Undo::Hasten(from, to) => {
                self.network.slow(from, to, Duration::ZERO);
                (Fault::SlowLink, format!("{} → {}", self.name(from), self.name(to)))
            }
            Undo::Faster(place) => {
                if let Some(node) = self.nodes.get_mut(place) {
                    node.slow = Duration::ZERO;
                }
                (Fault::SlowDisk, self.name(place))
            }
            Undo::Room(place) => {
                if let Some(node) = self.nodes.get_mut(place) {
                    node.disk.set_capacity(None);
                }
                (Fault::FullDisk, self.name(place))
            }
            Undo::Rate(place) => {
                self.set_rate(place);
                (Fault::ClockJump, self.name(place))
            }
        };
        self.add(Event::Ended { fault, what });
    }

    // ---- links

    fn split(&mut self, lasts: Duration) -> Option<String> {
        let count = self.nodes.len();
        if count < 2 {
            return None;
        }
        // A random set of members that is neither empty nor complete.
        let chosen = 1 + self.rng.below((1 << count.min(16)) - 2);
        let side = |place: usize| chosen >> place & 1 == 1;
        let mut links = Vec::new();
        for from in 0..count {
            links.extend((0..count).filter(|to| side(from) != side(*to)).map(|to| (from, to)));
        }
        let names: Vec<String> =
            (0..count).filter(|place| side(*place)).map(|place| self.name(place)).collect();
        self.cut(Fault::Partition, links, lasts);
        Some(format!("{} separated from the others", names.join(" ")))
    }

    fn cut_one_way(&mut self, from: usize, lasts: Duration) -> Option<String> {
        let to = self.other(from)?;
        self.cut(Fault::OneWay, vec![(from, to)], lasts);
        Some(format!("{} → {}", self.name(from), self.name(to)))
    }

    fn cut(&mut self, fault: Fault, links: Vec<(usize, usize)>, lasts: Duration) {
        for (from, to) in &links {
            self.network.cut(*from, *to);
        }
        self.plan(lasts, Next::End(Undo::Mend(fault, links, self.healed)));
    }

    fn slow_link(&mut self, from: usize, lasts: Duration) -> Option<String> {
        let to = self.other(from)?;
        let by = self.rng.span(Duration::from_millis(5), Duration::from_millis(500));
        self.network.slow(from, to, by);
        self.plan(lasts, Next::End(Undo::Hasten(from, to)));
        Some(format!("{} → {} delayed by {by:?}", self.name(from), self.name(to)))
    }

    fn other(&mut self, than: usize) -> Option<usize> {
        let count = self.nodes.len();
        let step = 1 + self.rng.place(count.checked_sub(1).filter(|others| *others > 0)?);
        Some((than + step) % count)
    }

    // ---- processes and clocks

    pub(super) fn pause(&mut self, place: usize, lasts: Duration) -> Option<String> {
        let until = self.now.saturating_add(nanos(lasts));
        let node = self.nodes.get_mut(place)?;
        node.paused_until = node.paused_until.max(until);
        Some(node.name.clone())
    }

    fn jump(&mut self, place: usize, lasts: Duration) -> Option<String> {
        let (now, stands) = (self.now, self.rng.chance(500_000));
        let node = self.nodes.get_mut(place)?;
        if stands {
            node.clock.set_rate(now, -999_000);
            self.plan(lasts, Next::End(Undo::Rate(place)));
        } else {
            node.clock.jump(now, lasts);
        }
        self.turn_soon(place);
        let how = if stands { "stops" } else { "jumps ahead" };
        Some(format!("the clock of {} {how}", self.name(place)))
    }

    /// Sets a random rate for a clock, within the limits of the faults.
    fn set_rate(&mut self, place: usize) {
        let most = u64::from(self.faults.clock_rate);
        let drawn = i64::try_from(self.rng.below(2 * most + 1)).unwrap_or_default();
        let rate = drawn - i64::from(self.faults.clock_rate);
        let now = self.now;
        if let Some(node) = self.nodes.get_mut(place) {
            node.clock.set_rate(now, rate);
        }
        self.turn_soon(place);
    }

    // ---- disks

    fn slow_disk(&mut self, fault: Fault, place: usize, lasts: Duration) -> Option<String> {
        let by = self.rng.span(Duration::from_millis(1), Duration::from_millis(100));
        if fault == Fault::StalledDisk {
            self.stall(place, lasts);
            return Some(self.name(place));
        }
        self.nodes.get_mut(place)?.slow = by;
        self.plan(lasts, Next::End(Undo::Faster(place)));
        Some(format!("{} delayed by {by:?}", self.name(place)))
    }

    pub(super) fn stall(&mut self, place: usize, lasts: Duration) {
        let until = self.now.saturating_add(nanos(lasts));
        if let Some(node) = self.nodes.get_mut(place) {
            node.stalled_until = node.stalled_until.max(until);
        }
    }

    fn fail_disk(&mut self, fault: Fault, place: usize, lasts: Duration) -> Option<String> {
        let (at, sync) = (self.rng.below(FAILS_WITHIN), self.rng.chance(500_000));
        let node = self.nodes.get_mut(place)?;
        node.excused = true;
        match fault {
            Fault::FailedWrite if sync => node.disk.fail_sync(at / 4),
            Fault::FailedWrite => node.disk.plan(Plan::FailAt(at)),
            Fault::FailedRead => node.disk.fail_read(at),
            _ => {
                let left = at * LEFT_BYTES / FAILS_WITHIN;
                node.disk.set_capacity(Some(node.disk.used() + left));
                self.plan(lasts, Next::End(Undo::Room(place)));
            }
        }
        Some(self.name(place))
    }

    fn rot(&mut self, fault: Fault, place: usize) -> Option<String> {
        let node = self.nodes.get(place)?;
        let is_intact = |other: &Node| !other.rotten && other.id != node.id;
        if fault == Fault::Rot && !node.rotten && !self.has_quorum_of(is_intact) {
            return None;
        }
        let (path, offset) = node.disk.rot(&mut self.rng)?;
        self.tell_damaged(place);
        // The member detects the damage when it reads the file, so restart it.
        self.crash(place, false);
        self.open_after(place, Duration::from_millis(10));
        Some(format!("{} at byte {offset} of {}", self.name(place), path.display()))
    }
}
