//! Runs a cluster step by step, for golden scripts and fuzz targets.
//!
//! In a controlled cluster, time passes only when the test advances a clock. Envelopes on held
//! links wait until the test delivers them, and operations of stalled disks wait until the test
//! completes them. All other consequences of a call happen at once.

use std::time::Duration;

use bytes::Bytes;

use crate::cluster::Cluster;
use crate::cluster::builder::Builder;
use crate::network::HeldEnvelope;
use crate::node::SimNode;
use crate::world::World;
use crate::world::events::ProcessEvent;
use quorate::internals::{Core, EnvelopeAddress, Input};
use quorate::{NodeId, Result};

/// A time so far in the future that no test reaches it.
const NEVER: u64 = u64::MAX;

impl World {
    /// Pauses a member's process until it is [resumed](Self::resume).
    pub fn pause_until_resumed(&mut self, position: usize) {
        if let Some(node) = self.machines.get_mut(position) {
            node.paused_until = NEVER;
        }
    }

    /// Resumes the process and the disk of a member. The disk completes its pending operations.
    pub fn resume(&mut self, position: usize) {
        let Some(node) = self.machines.get_mut(position) else { return };
        node.paused_until = 0;
        node.stalled_until = 0;
        let Some(running) = node.running() else { return };

        let mut completions = vec![ProcessEvent::ValuesRead; running.queues.value_reads.len()];
        if running.writing.is_some() {
            completions.push(ProcessEvent::WriteDone);
        }
        if running.is_job_running {
            completions.push(ProcessEvent::JobDone);
        }
        for event in completions {
            self.machines.schedule(&mut self.cx, position, Duration::ZERO, event);
        }
        self.schedule_iteration(position);
    }

    /// Stalls a disk until a script resumes it.
    ///
    /// While the disk is stalled, its operations complete only when the test calls
    /// [`complete_write`](Self::complete_write) or [`run_snapshot_job`](Self::run_snapshot_job).
    pub fn stall_until_resumed(&mut self, position: usize) {
        if let Some(node) = self.machines.get_mut(position) {
            node.stalled_until = NEVER;
        }
    }

    /// Writes the current batch of a member now. The member halts if the write fails.
    pub fn complete_write(&mut self, position: usize) {
        if let Err(error) = self.logs().write(position) {
            self.stopper().halt(position, error);
        }
    }

    /// Advances the clock of one member only.
    pub fn advance(&mut self, position: usize, duration: Duration) {
        if let Some(node) = self.machines.get_mut(position) {
            node.clock.jump(self.cx.now, duration);
        }
        self.schedule_iteration(position);
    }
}

/// A cluster whose network and disks a fuzz target controls.
#[derive(Debug)]
#[allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "for the fuzz targets"
)]
pub struct ControlledCluster {
    cluster: Cluster,
    /// Half a heartbeat interval.
    tick: Duration,
}

impl ControlledCluster {
    /// The name and the address of a node that is not a member.
    pub const STRANGER_NAME: &str = crate::world::stranger::STRANGER_NAME;

    /// Builds a cluster in which all links are held and all disks are stalled.
    ///
    /// # Errors
    ///
    /// As for [`Builder::build`].
    pub fn new(builder: Builder) -> Result<Self> {
        let cluster = builder.build()?;
        let mut world = cluster.shared.world.lock();
        world.cx.is_manual = true;
        let members = world.machines.len();
        for from in 0..members {
            world.stall_until_resumed(from);
            for to in 0..members {
                world.network.hold(from, to, true);
            }
        }
        let tick = world.machines.first().map(|node| node.settings.tick);
        drop(world);
        let controlled = Self { cluster, tick: tick.unwrap_or_default() };
        controlled.run_until_idle();
        Ok(controlled)
    }

    /// Returns the underlying cluster, which provides the store handles.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Processes all tasks and events that are due at the current time.
    fn run_until_idle(&self) {
        while self.cluster.step_now() {}
    }

    /// Advances the clock of one member by half a heartbeat interval.
    pub fn tick(&self, member: usize) {
        self.cluster.shared.world.lock().advance(member, self.tick);
        self.run_until_idle();
    }

    /// Completes the current write of a member's disk. Returns false if no write was pending.
    pub fn sync(&self, member: usize) -> bool {
        let mut world = self.cluster.shared.world.lock();
        let running = world.machines.running(member);
        let is_writing = running.is_some_and(|running| running.writing.is_some());
        world.complete_write(member);
        drop(world);
        self.run_until_idle();
        is_writing
    }

    /// Completes the oldest snapshot job of a member. Returns false if no job was pending.
    pub fn run_snapshot_job(&self, member: usize) -> bool {
        let mut world = self.cluster.shared.world.lock();
        let running = world.machines.running(member);
        let is_working = running.is_some_and(|running| running.is_job_running);
        if is_working {
            world.run_snapshot_job(member);
        }
        drop(world);
        self.run_until_idle();
        is_working
    }

    /// Passes `input` to a member's event loop.
    pub fn report(&self, member: usize, input: Input) {
        let mut world = self.cluster.shared.world.lock();
        if let Some(running) = world.machines.running(member) {
            running.backend.mailbox.push_report(input);
            world.schedule_iteration(member);
        }
        drop(world);
        self.run_until_idle();
    }

    /// Calls `inspect` with the replica of a member, unless the member is down.
    pub fn inspect<T>(&self, member: usize, inspect: impl FnOnce(&Core) -> T) -> Option<T> {
        self.cluster.shared.world.lock().machines.get(member).and_then(SimNode::core).map(inspect)
    }

    /// Returns the envelope address of a member, or `None` if the member has never opened.
    pub fn address(&self, member: usize) -> Option<EnvelopeAddress> {
        self.cluster.shared.world.lock().cx.trace.address(member)
    }

    /// Calls `change` with the envelopes that wait on held links, oldest first.
    pub fn in_flight<T>(&self, change: impl FnOnce(&mut Vec<HeldEnvelope>) -> T) -> T {
        change(&mut self.cluster.shared.world.lock().network.held)
    }

    /// Delivers an envelope with any sender and content.
    pub fn deliver(&self, from: NodeId, to: usize, envelope: Bytes) {
        self.cluster.shared.world.lock().deliveries().deliver(from, to, envelope);
        self.run_until_idle();
    }

    /// Delivers an envelope from a node that is not a member, unless a real transport would reject
    /// the sender id `from`.
    pub fn deliver_from_stranger(&self, from: NodeId, to: usize, envelope: Bytes) {
        self.cluster.shared.world.lock().deliveries().deliver_from_stranger(from, to, envelope);
        self.run_until_idle();
    }

    /// Disables all checks, and allows members to halt.
    ///
    /// Call this when a member receives a forged message, because Raft cannot protect the log from
    /// members that lie.
    pub fn allow_byzantine(&self) {
        self.cluster.shared.world.lock().checkers.allow_byzantine();
    }

    /// Returns why a member has halted, if it has.
    pub fn halt_reason(&self, member: usize) -> Option<String> {
        self.cluster.shared.world.lock().cx.trace.halt_reason(member)
    }
}
