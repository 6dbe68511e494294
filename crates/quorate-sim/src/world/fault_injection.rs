//! Injects faults into a simulation and ends them.

use std::path::Path;
use std::time::Duration;

use super::{SimEvent, World};
use crate::disk::Plan;
use crate::faults::{Fault, Faults};
use crate::node::{HISTORY, SimNode};
use crate::trace::TraceEvent;
use quorate::internals::{ClientHost, nanos};

/// A fault that lasts until its scheduled end.
#[derive(Clone, Debug)]
pub(crate) enum ActiveFault {
    /// Links are cut. The end of the fault restores them, unless `World::heal_count` has changed.
    CutLinks(Fault, Vec<(usize, usize)>, u64),
    /// The link from one member to another has an additional delay.
    SlowLink(usize, usize),
    /// A disk has an additional delay.
    SlowDisk(usize),
    /// The size of a disk is limited.
    FullDisk(usize),
    /// A clock runs extremely slowly. When the fault ends, the clock gets a new rate.
    StoppedClock(usize),
}

/// The maximum number of disk operations before an injected failure occurs.
const MAX_OPS_BEFORE_FAILURE: u64 = 40;

/// The maximum free space of a disk that becomes full, in bytes.
const MAX_FREE_BYTES: u64 = 64 << 10;

/// The maximum delay of a late report that a member is gone.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(3);

impl World {
    /// Injects these faults from now on. Each fault schedules its next occurrence.
    pub(crate) fn inject_faults(&mut self, faults: Faults) {
        self.network.set_faults(&faults);
        self.faults_enabled = true;
        self.fault_generation += 1;
        let kinds: Vec<Fault> = faults.kinds().collect();
        self.had_false_crashes |= faults.has(Fault::FalseCrash);
        self.faults = faults;
        for fault in kinds {
            self.schedule_next_fault(fault);
        }
        for position in (0..self.nodes.len()).chain(self.running_clients()) {
            self.set_rate(position);
        }
    }

    /// Ends all faults, injects no more, and starts the members that are down.
    ///
    /// Process pauses and disk stalls are not cut short: they end at their scheduled time.
    pub(crate) fn end_faults(&mut self) {
        self.faults_enabled = false;
        self.stranger = None;
        self.faults = Faults::none();
        self.network.set_faults(&self.faults);
        self.heal();
        for position in 0..self.nodes.len() {
            let Some(node) = self.nodes.get_mut(position) else { continue };
            node.slow = Duration::ZERO;
            node.disk.clear_faults();
            node.has_io_faults = false;
            self.start_if_down(position);
            self.set_rate(position);
        }
        self.running_clients().into_iter().for_each(|position| self.set_rate(position));
    }

    /// Restores all cut links and removes all added link delays.
    pub(crate) fn heal(&mut self) {
        self.heal_count += 1;
        self.network.heal();
    }

    /// Returns whether all pauses and stalls have ended.
    pub(crate) fn is_unblocked(&self) -> bool {
        self.nodes.iter().all(|node| node.blocked_until() <= self.now)
            && self.clients.iter().all(|client| client.paused_until <= self.now)
    }

    fn schedule_next_fault(&mut self, fault: Fault) {
        if let Some(after) = self.faults.next(fault, &mut self.rng) {
            self.schedule(after, SimEvent::BeginFault(fault, self.fault_generation));
        }
    }

    pub(crate) fn begin_fault(&mut self, fault: Fault, fault_generation: u64) {
        if !self.faults_enabled || fault_generation != self.fault_generation {
            return;
        }
        self.schedule_next_fault(fault);
        let duration = self.faults.draw_duration(fault, &mut self.rng);
        let in_use = self.nodes.iter().enumerate().filter(|(_, node)| !node.is_retired());
        let positions: Vec<_> = in_use.map(|(position, _)| position).collect();
        if let Some(&position) = self.rng.pick(&positions)
            && !(self.suspends_crashes && fault.ends_processes())
        {
            self.inject(fault, position, duration);
        }
    }

    /// Injects a fault now. `position` is the affected member, if the fault affects only one
    /// member.
    pub(crate) fn inject(&mut self, fault: Fault, position: usize, duration: Duration) {
        let message = match fault {
            Fault::Partition => self.partition(duration),
            Fault::OneWay => self.cut_one_way(position, duration),
            Fault::SlowLink => self.slow_link(position, duration),
            Fault::FalseCrash => {
                self.report_gone_at_random(position, 600_000);
                Some(self.name(position))
            }
            Fault::Crash | Fault::PowerLoss => {
                if fault == Fault::Crash && self.nodes[position].running().is_some() {
                    self.report_gone_at_random(position, 900_000);
                }
                self.crash(position, fault == Fault::PowerLoss);
                self.open_after(position, duration);
                Some(self.name(position))
            }
            Fault::Blackout => {
                for position in 0..self.nodes.len() {
                    self.crash(position, true);
                    self.open_after(position, duration);
                }
                Some("all members".to_owned())
            }
            Fault::Pause => self.pause(position, duration),
            Fault::ClientCrash | Fault::ClientPause | Fault::ConnectionReset | Fault::BlackHole => {
                self.inject_client_fault(fault, duration)
            }
            Fault::ClockJump if !self.clients.is_empty() && self.rng.chance(300_000) => {
                self.inject_client_fault(fault, duration)
            }
            Fault::ClockJump => self.inject_clock_fault(position, duration),
            Fault::SlowDisk | Fault::StalledDisk => self.slow_disk(fault, position, duration),
            Fault::FailedWrite | Fault::FailedRead | Fault::FullDisk => {
                self.fail_disk(fault, position, duration)
            }
            Fault::BitRot | Fault::BitRotAnywhere => self.flip_random_bit(fault, position),
            Fault::HistoryDamage => self.damage_history(position),
        };
        if let Some(message) = message {
            self.coverage.fault(fault);
            self.add(TraceEvent::FaultBegan {
                fault,
                message: format!("{message}, for {duration:?}"),
            });
        }
    }

    pub(crate) fn end_fault(&mut self, active: ActiveFault) {
        let (fault, message) = match active {
            ActiveFault::CutLinks(fault, links, heal_count) => {
                // Leave the links alone if `heal` was called after this fault began. They may have
                // been cut again for another reason.
                if heal_count == self.heal_count {
                    for (from, to) in links {
                        self.network.restore(from, to);
                    }
                }
                (fault, "links restored".to_owned())
            }
            ActiveFault::SlowLink(from, to) => {
                self.network.slow(from, to, Duration::ZERO);
                (Fault::SlowLink, format!("{} → {}", self.name(from), self.name(to)))
            }
            ActiveFault::SlowDisk(position) => {
                if let Some(node) = self.nodes.get_mut(position) {
                    node.slow = Duration::ZERO;
                }
                (Fault::SlowDisk, self.name(position))
            }
            ActiveFault::FullDisk(position) => {
                if let Some(node) = self.nodes.get_mut(position) {
                    node.disk.set_capacity(None);
                }
                (Fault::FullDisk, self.name(position))
            }
            ActiveFault::StoppedClock(position) => {
                self.set_rate(position);
                (Fault::ClockJump, self.name(position))
            }
        };
        self.add(TraceEvent::FaultEnded { fault, message });
    }

    // ---- links

    fn partition(&mut self, duration: Duration) -> Option<String> {
        let count = self.nodes.len();
        if count < 2 {
            return None;
        }
        // Choose a random subset that contains at least one member, but not all of them.
        let chosen = 1 + self.rng.below((1 << count.min(16)) - 2);
        let side = |position: usize| chosen >> position & 1 == 1;
        let mut links = Vec::new();
        for from in 0..count {
            links.extend((0..count).filter(|to| side(from) != side(*to)).map(|to| (from, to)));
        }
        let names: Vec<String> = (0..count)
            .filter(|position| side(*position))
            .map(|position| self.name(position))
            .collect();
        self.cut(Fault::Partition, links, duration);
        Some(format!("{} separated from the others", names.join(" ")))
    }

    fn cut_one_way(&mut self, from: usize, duration: Duration) -> Option<String> {
        let to = self.draw_other_position(from)?;
        self.cut(Fault::OneWay, vec![(from, to)], duration);
        Some(format!("{} → {}", self.name(from), self.name(to)))
    }

    fn cut(&mut self, fault: Fault, links: Vec<(usize, usize)>, duration: Duration) {
        for (from, to) in &links {
            self.network.cut(*from, *to);
        }
        self.schedule(
            duration,
            SimEvent::EndFault(ActiveFault::CutLinks(fault, links, self.heal_count)),
        );
    }

    fn slow_link(&mut self, from: usize, duration: Duration) -> Option<String> {
        let to = self.draw_other_position(from)?;
        let by = self.rng.duration(Duration::from_millis(5), Duration::from_millis(500));
        self.network.slow(from, to, by);
        self.schedule(duration, SimEvent::EndFault(ActiveFault::SlowLink(from, to)));
        Some(format!("{} → {} delayed by {by:?}", self.name(from), self.name(to)))
    }

    /// Lets each member report that a process is gone, with this chance in a million.
    fn report_gone_at_random(&mut self, position: usize, rate: u32) {
        let max_delay = if self.rng.chance(300_000) { MAX_REPORT_DELAY } else { Duration::ZERO };
        for witness in 0..self.nodes.len() {
            let delay = self.rng.duration(Duration::ZERO, max_delay + Duration::from_millis(1));
            if self.rng.chance(rate) {
                self.report_gone(position, witness, delay);
            }
        }
    }

    fn draw_other_position(&mut self, excluded: usize) -> Option<usize> {
        let count = self.nodes.len();
        let step = 1 + self.rng.position(count.checked_sub(1).filter(|others| *others > 0)?);
        Some((excluded + step) % count)
    }

    // ---- processes and clocks

    pub(crate) fn pause(&mut self, position: usize, duration: Duration) -> Option<String> {
        let until = self.now.saturating_add(nanos(duration));
        if let Some(client) = self.client_mut(position) {
            client.paused_until = client.paused_until.max(until);
            return Some(client.name.clone());
        }
        let node = self.nodes.get_mut(position)?;
        node.paused_until = node.paused_until.max(until);
        Some(node.name.clone())
    }

    fn inject_clock_fault(&mut self, position: usize, duration: Duration) -> Option<String> {
        let now = self.now;
        let stops = self.rng.chance(500_000);
        let node = self.nodes.get_mut(position)?;
        if stops {
            node.clock.set_rate(now, -999_000);
            self.schedule(duration, SimEvent::EndFault(ActiveFault::StoppedClock(position)));
        } else {
            node.clock.jump(now, duration);
        }
        self.schedule_iteration(position);
        let how = if stops { "stops" } else { "jumps ahead" };
        Some(format!("the clock of {} {how}", self.name(position)))
    }

    /// Gives a clock a random rate, within the drift that the configured faults allow.
    pub(super) fn set_rate(&mut self, position: usize) {
        let max_rate = u64::from(self.faults.clock_rate);
        let drawn = i64::try_from(self.rng.below(2 * max_rate + 1)).unwrap_or_default();
        let rate = drawn - i64::from(self.faults.clock_rate);
        let now = self.now;
        if let Some(client) = self.client_mut(position) {
            client.clock.set_rate(now, rate);
            return client.host.wake();
        }
        if let Some(node) = self.nodes.get_mut(position) {
            node.clock.set_rate(now, rate);
        }
        self.schedule_iteration(position);
    }

    // ---- disks

    fn slow_disk(&mut self, fault: Fault, position: usize, duration: Duration) -> Option<String> {
        let by = self.rng.duration(Duration::from_millis(1), Duration::from_millis(100));
        if fault == Fault::StalledDisk {
            self.stall(position, duration);
            return Some(self.name(position));
        }
        self.nodes.get_mut(position)?.slow = by;
        self.schedule(duration, SimEvent::EndFault(ActiveFault::SlowDisk(position)));
        Some(format!("{} delayed by {by:?}", self.name(position)))
    }

    pub(crate) fn stall(&mut self, position: usize, duration: Duration) {
        let until = self.now.saturating_add(nanos(duration));
        if let Some(node) = self.nodes.get_mut(position) {
            node.stalled_until = node.stalled_until.max(until);
        }
    }

    fn fail_disk(&mut self, fault: Fault, position: usize, duration: Duration) -> Option<String> {
        let at = self.rng.below(MAX_OPS_BEFORE_FAILURE);
        let sync = self.rng.chance(500_000);
        let node = self.nodes.get_mut(position)?;
        node.has_io_faults = true;
        match fault {
            Fault::FailedWrite if sync => node.disk.fail_sync(at / 4),
            Fault::FailedWrite => node.disk.plan(Plan::FailAt(at)),
            Fault::FailedRead => {
                node.may_fail_reads = true;
                node.disk.fail_read(at);
            }
            _ => {
                let left = at * MAX_FREE_BYTES / MAX_OPS_BEFORE_FAILURE;
                node.disk.set_capacity(Some(node.disk.used() + left));
                self.schedule(duration, SimEvent::EndFault(ActiveFault::FullDisk(position)));
            }
        }
        Some(self.name(position))
    }

    /// Returns whether the intact disks of the other members form a quorum.
    pub(super) fn are_others_intact(&self, node: &SimNode) -> bool {
        self.has_quorum_of(|other| !other.is_damaged && other.id != node.id)
    }

    fn flip_random_bit(&mut self, fault: Fault, position: usize) -> Option<String> {
        let node = self.nodes.get(position).filter(|_| !self.is_founding)?;
        let is_repairable = self.are_others_intact(node);
        if fault == Fault::BitRot && !node.is_damaged && !is_repairable {
            return None;
        }
        // A member that has lost a value opens nevertheless, so the checkers expect it to serve.
        let may_damage = |path: &Path| is_repairable || path.extension() != Some(HISTORY.as_ref());
        let (path, offset) = node.disk.corrupt_among(&mut self.rng, may_damage)?;
        self.notify_damaged(position);
        // The member detects the damage only when it reads the file, so restart the member.
        self.crash(position, false);
        self.open_after(position, Duration::from_millis(10));
        Some(format!("{} at byte {offset} of {}", self.name(position), path.display()))
    }
}
