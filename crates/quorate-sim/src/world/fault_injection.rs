//! Decides when and where the random faults occur, begins them, and ends them.

use std::time::Duration;

use super::World;
use super::disk_faults::DiskFaultHandler;
use super::events::{ActiveFault, SimEvent};
use super::link_faults::LinkFaultHandler;
use crate::faults::{Fault, Faults};
use crate::trace::TraceEvent;
use quorate::internals::ClientHost;

/// The drift of a clock that has almost stopped, in parts per million.
const STOPPED_CLOCK_RATE: i64 = -999_000;

/// The downtime of a member that is restarted so that it finds the corruption on its disk.
const DOWNTIME_AFTER_CORRUPTION: Duration = Duration::from_millis(10);

/// Begins and ends faults.
///
/// A fault can affect any component, so this handler borrows the whole world. It leaves the details
/// to the other handlers.
pub(crate) struct FaultHandler<'a> {
    pub(super) world: &'a mut World,
}

impl FaultHandler<'_> {
    // ---- random faults

    /// Enables the random `faults` from now on. Each fault that occurs schedules the next fault of
    /// its kind.
    pub(crate) fn enable(&mut self, faults: Faults) {
        let kinds: Vec<Fault> = faults.kinds().collect();
        self.world.network.set_faults(&faults);
        self.world.faults.enable(faults);
        for fault in kinds {
            self.schedule_next(fault);
        }
        for position in (0..self.world.machines.len()).chain(self.world.clients.running()) {
            self.draw_clock_rate(position);
        }
    }

    /// Ends all faults, injects no more, and starts the members that are down.
    ///
    /// Process pauses and disk stalls are not cut short: they end at their scheduled time.
    pub(crate) fn end_all(&mut self) {
        #[cfg(feature = "selftest")]
        {
            self.world.stranger = None;
        }
        self.world.faults.disable();
        self.world.network.set_faults(&self.world.faults.rates);
        self.world.network.heal();
        for position in 0..self.world.machines.len() {
            let node = &mut self.world.machines[position];
            node.disk_delay = Duration::ZERO;
            node.disk.clear_faults();
            node.has_io_faults = false;
            self.world.machines.start_if_down(&mut self.world.cx, position);
            self.draw_clock_rate(position);
        }
        for position in self.world.clients.running() {
            self.draw_clock_rate(position);
        }
    }

    /// Begins a scheduled fault at a random machine, and schedules the next fault of this kind.
    pub(super) fn begin(&mut self, fault: Fault, generation: u64) {
        if !self.world.faults.is_enabled || generation != self.world.faults.generation {
            return;
        }
        self.schedule_next(fault);

        let World { cx, machines, faults, .. } = &mut *self.world;
        let duration = faults.rates.draw_duration(fault, &mut cx.rng);
        let Some(&position) = cx.rng.pick(&machines.positions_in_use()) else { return };
        if faults.suspends_crashes && fault.ends_processes() {
            return;
        }
        if let Some(description) = self.inject(fault, position, duration) {
            let message = format!("{description}, for {duration:?}");
            self.world.cx.coverage.count_fault(fault);
            self.world.cx.record(TraceEvent::FaultBegan { fault, message });
        }
    }

    /// Ends a fault at its scheduled end.
    pub(super) fn end(&mut self, active: ActiveFault) {
        let (fault, message) = match active {
            ActiveFault::CutLinks { fault, links, heal_count } => {
                // Leave the links alone if the network was healed after this fault began. They may
                // have been cut again for another reason.
                if heal_count == self.world.network.heal_count() {
                    for (from, to) in links {
                        self.world.network.restore(from, to);
                    }
                }
                (fault, "links restored".to_owned())
            }
            ActiveFault::SlowLink { from, to } => {
                self.world.network.slow(from, to, Duration::ZERO);
                (Fault::SlowLink, self.links().link_name(from, to))
            }
            ActiveFault::SizeLimit(position) => {
                self.world.network.limit_size(position, usize::MAX);
                (Fault::SizeLimit, self.world.machines.name(position))
            }
            ActiveFault::PeriodicLoss { links } => {
                for (from, to) in links {
                    self.world.network.lose_periodically(from, to, None);
                }
                (Fault::PeriodicLoss, "links restored".to_owned())
            }
            ActiveFault::SlowDisk(position) => {
                self.world.machines[position].disk_delay = Duration::ZERO;
                (Fault::SlowDisk, self.world.machines.name(position))
            }
            ActiveFault::FullDisk(position) => {
                self.world.machines[position].disk.set_capacity(None);
                (Fault::FullDisk, self.world.machines.name(position))
            }
            ActiveFault::StoppedClock(position) => {
                self.draw_clock_rate(position);
                (Fault::ClockJump, self.world.machines.name(position))
            }
        };
        self.world.cx.record(TraceEvent::FaultEnded { fault, message });
    }

    fn schedule_next(&mut self, fault: Fault) {
        let World { cx, faults, .. } = &mut *self.world;
        if let Some(delay) = faults.rates.draw_interval(fault, &mut cx.rng) {
            cx.schedule(delay, SimEvent::BeginFault { fault, generation: faults.generation });
        }
    }

    /// Injects a fault now. A fault that affects a single member affects the one at `position`.
    ///
    /// Returns a description for the event log, or `None` if the fault is impossible at the moment.
    fn inject(&mut self, fault: Fault, position: usize, duration: Duration) -> Option<String> {
        let name = self.world.machines.name(position);
        match fault {
            Fault::Partition => self.links().partition(duration),
            Fault::OneWay => self.links().cut_one_way(position, duration),
            Fault::CutLink => self.links().cut_both_ways(position, duration),
            Fault::SizeLimit => Some(self.links().limit_size(position, duration)),
            Fault::PeriodicLoss => self.links().lose_periodically(duration),
            Fault::Congestion => Some(self.links().congest(position, duration)),
            Fault::SlowLink => self.links().slow_link(position, duration),
            Fault::FalseCrash => {
                self.links().report_gone_at_random(position, 600_000);
                Some(name)
            }
            Fault::Crash => {
                if self.world.machines.running(position).is_some() {
                    self.links().report_gone_at_random(position, 900_000);
                }
                self.restart(position, false, duration);
                Some(name)
            }
            Fault::PowerLoss => {
                self.restart(position, true, duration);
                Some(name)
            }
            Fault::Blackout => {
                for position in 0..self.world.machines.len() {
                    self.restart(position, true, duration);
                }
                Some("all members".to_owned())
            }
            Fault::Pause => {
                self.pause(position, duration);
                Some(self.links().queue_at_random(position).unwrap_or(name))
            }
            Fault::ClientCrash | Fault::ClientPause | Fault::ConnectionReset | Fault::BlackHole => {
                self.inject_client_fault(fault, duration)
            }
            Fault::ClockJump => {
                let has_clients = !self.world.clients.as_slice().is_empty();
                if has_clients && self.world.cx.rng.chance(300_000) {
                    self.inject_client_fault(fault, duration)
                } else {
                    Some(self.inject_clock_fault(position, duration))
                }
            }
            Fault::SlowDisk | Fault::StalledDisk => {
                Some(self.disks().slow(fault, position, duration))
            }
            Fault::FailedWrite | Fault::FailedRead | Fault::FullDisk => {
                Some(self.disks().fail(fault, position, duration))
            }
            Fault::BitRot | Fault::BitRotAnywhere => {
                let description = self.disks().flip_random_bit(fault, position)?;
                self.world.notify_corrupt(position);
                // The member detects the corruption only when it reads the file, so restart the
                // member.
                self.restart(position, false, DOWNTIME_AFTER_CORRUPTION);
                Some(description)
            }
            Fault::HistoryCorruption => {
                let description = self.disks().corrupt_history(position)?;
                self.world.notify_corrupt(position);
                if self.world.cx.rng.chance(200_000) {
                    self.restart(position, false, DOWNTIME_AFTER_CORRUPTION);
                }
                Some(description)
            }
        }
    }

    // ---- processes and clocks

    /// Kills the process of a member, and starts it again after `downtime`.
    pub(crate) fn restart(&mut self, position: usize, loses_power: bool, downtime: Duration) {
        self.world.stopper().crash(position, loses_power);
        self.world.machines.open_after(&mut self.world.cx, position, downtime);
    }

    /// Pauses a member or a client for `duration`.
    pub(crate) fn pause(&mut self, position: usize, duration: Duration) {
        let paused_until = match self.world.clients.get_mut(position) {
            Some(client) => &mut client.paused_until,
            None => &mut self.world.machines[position].paused_until,
        };
        *paused_until = self.world.cx.after(duration).max(*paused_until);
    }

    /// Gives the clock of a member or a client a random rate, within the drift that the configured
    /// faults allow.
    pub(super) fn draw_clock_rate(&mut self, position: usize) {
        let World { cx, machines, clients, faults, .. } = &mut *self.world;
        let rate = faults.rates.draw_clock_rate(&mut cx.rng);
        if let Some(client) = clients.get_mut(position) {
            client.clock.set_rate(cx.now, rate);
            client.host.wake();
        } else {
            machines[position].clock.set_rate(cx.now, rate);
            machines.schedule_iteration(cx, position);
        }
    }

    /// Almost stops a member's clock for `duration`, or moves it ahead by `duration`.
    fn inject_clock_fault(&mut self, position: usize, duration: Duration) -> String {
        let World { cx, machines, .. } = &mut *self.world;
        let clock = &mut machines[position].clock;
        let change = if cx.rng.chance(500_000) {
            clock.set_rate(cx.now, STOPPED_CLOCK_RATE);
            cx.schedule(duration, SimEvent::EndFault(ActiveFault::StoppedClock(position)));
            "stops"
        } else {
            clock.jump(cx.now, duration);
            "jumps ahead"
        };
        machines.schedule_iteration(cx, position);
        format!("the clock of {} {change}", machines.name(position))
    }

    // ---- clients

    /// Kills a client. Its member finds out only if the operating system closes the connection.
    pub(crate) fn crash_client(&mut self, position: usize) {
        let is_noticed = self.world.cx.rng.chance(500_000);
        self.world.sockets().close_all(position, is_noticed);
        self.world.clients.end(&mut self.world.checkers, position);
    }

    /// Delays all bytes on a client's current connections for `duration`.
    pub(crate) fn hold_connections(&mut self, position: usize, duration: Duration) {
        let World { cx, connections, faults, .. } = &mut *self.world;
        let until = cx.after(duration);
        faults.delayed_until = faults.delayed_until.max(until);
        connections.hold(position, until);
    }

    /// Injects a fault into a random client. Returns the client's name, or `None` if none runs.
    fn inject_client_fault(&mut self, fault: Fault, duration: Duration) -> Option<String> {
        let position = *self.world.cx.rng.pick(&self.world.clients.running())?;
        match fault {
            Fault::ClientCrash => self.crash_client(position),
            Fault::ClientPause => self.pause(position, duration),
            Fault::BlackHole => self.hold_connections(position, duration),
            Fault::ConnectionReset => {
                let client_notices = self.world.cx.rng.chance(800_000);
                let member_notices = self.world.cx.rng.chance(500_000);
                self.world.connections.reset(position, [client_notices, member_notices]);
            }
            Fault::ClockJump => {
                let client = self.world.clients.get_mut(position)?;
                client.clock.jump(self.world.cx.now, duration);
                client.host.wake();
            }
            other => unreachable!("no fault of a client: {other}"),
        }
        Some(self.world.clients.name(position))
    }

    // ---- handlers

    pub(crate) fn links(&mut self) -> LinkFaultHandler<'_> {
        let World { cx, machines, network, .. } = &mut *self.world;
        LinkFaultHandler { cx, machines, network }
    }

    pub(crate) fn disks(&mut self) -> DiskFaultHandler<'_> {
        let World { cx, machines, faults, .. } = &mut *self.world;
        DiskFaultHandler { cx, machines, faults }
    }
}
