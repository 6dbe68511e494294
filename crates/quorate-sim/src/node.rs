//! A simulated member: the real replica and storage without threads, on a simulated machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::backend::SimBackend;
use crate::disk::MemoryDisk;
use crate::local_clock::LocalClock;
use quorate::client::ClientServer;
use quorate::internals::{
    Core, DirLock, Driver, LogStorage, LogWrite, MAX_SNAPSHOT_JOBS, MemberPlan, OldFiles, Output,
    Position, Settings, SnapshotWorker, stuck_worker_error,
};
use quorate::members::MemberState;
use quorate::{Config, Error, ErrorKind, Format, Index, Lane, NodeId, Result};

/// The address that resolves to all machines in use, like a headless service in Kubernetes.
pub(super) const SEED_NAME: &str = "cluster";

/// The extension of history files.
pub const HISTORY: &str = "history";

/// A member and its machine. All times are simulated times in nanoseconds.
pub struct SimNode {
    /// The id by which the checkers identify the machine.
    ///
    /// If the builder creates an already bootstrapped cluster, this is also the id of the machine's
    /// first member.
    pub(super) id: NodeId,
    /// The id of the member that runs on this machine, or that ran on it last.
    pub member: NodeId,
    pub name: String,
    /// Whether the machine belongs to a copy of the cluster. The checkers, the seeds and the random
    /// faults know only the original.
    pub is_copy: bool,
    /// The addresses at which the machine receives envelopes.
    pub addresses: Vec<String>,
    /// The member's configuration. Change it only through [`set_config`](Self::set_config), which
    /// keeps `settings` in sync.
    pub config: Config,
    pub(super) settings: Settings,
    pub disk: MemoryDisk,
    pub clock: LocalClock,
    /// A counter that increases whenever the process starts or ends.
    ///
    /// The simulation ignores events that were scheduled in an earlier generation.
    pub(super) generation: u64,
    pub state: ProcessState,
    /// The time of the next event loop iteration, if one is scheduled.
    pub(super) iteration_at: Option<u64>,
    /// The time at which the member must run again even if it receives no input.
    pub(super) wake_at: u64,
    /// The time of the scheduled alarm, which wakes the member.
    ///
    /// When `wake_at` moves to a later time, the simulation keeps the old alarm and reschedules it
    /// when it fires. Otherwise, each iteration would add a new alarm and fill the event queue.
    pub(super) alarm: Option<u64>,
    /// The time at which the pause of the process ends.
    pub(super) paused_until: u64,
    /// The time at which the stall of the disk ends.
    pub stalled_until: u64,
    /// The additional time that each log write, snapshot job and read of values takes.
    pub disk_delay: Duration,
    /// Whether the disk was corrupted deliberately. The member may then heal, or refuse to open.
    pub(super) is_corrupt: bool,
    /// Whether disk errors were injected. The member may then halt, or fail to open several times.
    pub has_io_faults: bool,
    /// Whether reads of values may fail, because a disk of this machine was once corrupt, failed a
    /// read, or had its files set aside.
    pub may_fail_reads: bool,
    /// The time until which all reads of values fail, although the disk still has them.
    pub(super) unreadable_until: u64,
    /// The most recent error with which the installed release stopped because it does not support a
    /// format.
    pub format_error: Option<String>,
}

/// The state of a member's process.
pub enum ProcessState {
    /// The process does not run, and can be started.
    Down,
    Up(Box<RunningProcess>),
    /// The member refuses to open because its disk is corrupt. An operator would have to act.
    Refused,
    /// The member has halted in the given state, or its machine is no longer in use.
    ///
    /// Only the test can restart the member.
    Retired(MemberState),
}

/// The running process of a member.
pub struct RunningProcess {
    pub(super) backend: Arc<SimBackend>,
    /// The server for clients. It is created when the first client connects.
    pub(super) server: Option<ClientServer>,
    pub driver: Driver,
    pub log: LogStorage,
    pub(super) worker: SnapshotWorker,
    /// The duration after which a log write is reported as too slow.
    pub(super) slow_disk_timeout: Duration,
    pub queues: OutputQueues,
    /// The batch that the disk is writing.
    pub writing: Option<Vec<LogWrite>>,
    /// The time at which the disk received the batch in `writing`.
    pub(super) writing_since: u64,
    /// Whether the core has been told that the current write takes too long.
    pub(super) is_write_overdue: bool,
    /// Whether the core has been told that the disk is full.
    pub(super) is_disk_full: bool,
    /// Whether the member has begun to close or to leave, which ends its loops.
    pub(super) is_closing: bool,
    /// The time at which to check a full disk for free space again.
    pub(super) space_check_at: u64,
    /// Whether a snapshot job is running.
    pub is_job_running: bool,
    /// Whether the test has called `bootstrap` on this process.
    pub(super) may_bootstrap: bool,
    /// Whether a job has just created the data directory of a new member.
    ///
    /// The node becomes that member in its next iteration.
    pub(super) has_new_directory: bool,
    pub(super) _lock: Arc<DirLock>,
}

impl RunningProcess {
    /// Ends the calls and the watchers of the process.
    pub(super) fn kill(&mut self) {
        let Self { backend, driver, .. } = self;
        backend.end(None);
        // Drop the mailbox's pending requests, or their callers would wait forever. The mailbox
        // itself is not dropped, because handles keep it alive.
        driver.take_unanswered(&backend.mailbox, || backend.end_error()).drop_silently();
    }
}

/// The output of the event loop that is still to be processed.
#[derive(Default)]
pub struct OutputQueues {
    pub(super) writes: Vec<LogWrite>,
    /// The index up to which the log may release its entries.
    pub(super) release: Option<Index>,
    pub jobs: VecDeque<Output>,
    /// The pending reads of values from the disk. They may complete in any order.
    pub value_reads: Vec<Output>,
    /// The number of reads in `value_reads` whose completion is not scheduled yet.
    pub(super) new_value_reads: usize,
    /// The positions of the values that a read has failed to load.
    pub(super) unread_values: BTreeSet<Position>,
    pub(super) sends: Vec<OutgoingEnvelope>,
    pub(super) searches: Vec<OutgoingSearch>,
    /// The addresses of the other members, as a transport knows them.
    pub peers: BTreeMap<NodeId, Arc<str>>,
}

/// An envelope, with the address of its receiver.
pub(super) struct OutgoingEnvelope {
    pub(super) address: Arc<str>,
    pub(super) lane: Lane,
    pub(super) envelope: Bytes,
}

/// A probe or an answer to a probe, with the address of its receiver.
pub(super) struct OutgoingSearch {
    pub(super) address: String,
    pub(super) message: Bytes,
}

impl SimNode {
    /// Creates a machine with an empty disk. Its process is down.
    pub(super) fn new(id: NodeId, config: Config, address: String) -> Self {
        let settings = Settings::new(&config);
        let disk = MemoryDisk::new();
        Self {
            id,
            member: id,
            name: settings.name.clone(),
            is_copy: false,
            addresses: vec![address],
            config: config.vfs(Arc::new(disk.clone())),
            settings,
            disk,
            clock: LocalClock::default(),
            generation: 0,
            state: ProcessState::Down,
            iteration_at: None,
            wake_at: 0,
            alarm: None,
            paused_until: 0,
            stalled_until: 0,
            disk_delay: Duration::ZERO,
            is_corrupt: false,
            has_io_faults: false,
            may_fail_reads: false,
            unreadable_until: 0,
            format_error: None,
        }
    }

    /// Replaces the configuration. The files stay on the disk of the machine.
    pub(super) fn set_config(&mut self, config: Config) {
        self.settings = Settings::new(&config);
        self.config = config.vfs(Arc::new(self.disk.clone()));
    }

    /// Sets `may_fail_reads` if the job that is about to run sets the old member's files aside.
    ///
    /// Reads can fail after that job, because the old member's state stays in memory but its
    /// history files are gone.
    pub(super) fn prepare_for_job(&mut self) {
        let old_files = self.running_plan().map(|plan| &plan.old_files);
        if matches!(old_files, Some(OldFiles::SetAside { .. })) {
            self.may_fail_reads = true;
        }
    }

    /// Returns whether an injected fault explains the error: an I/O error on a disk that was made
    /// to fail, or a report of corruption on a disk that was corrupted.
    pub(super) fn is_explained_by_fault(&self, error: &Error) -> bool {
        (self.has_io_faults && error.kind() == ErrorKind::Io)
            || (self.is_corrupt && error.is_corrupt())
    }

    pub(super) fn has_address(&self, address: &str) -> bool {
        self.addresses.iter().any(|own| own == address)
    }

    /// Returns whether the address `seed` resolves to this machine, even if its process is down.
    pub(super) fn is_behind_seed(&self, seed: &str) -> bool {
        !self.is_retired() && (seed == SEED_NAME || self.has_address(seed))
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.state, ProcessState::Down)
    }

    pub fn is_retired(&self) -> bool {
        matches!(self.state, ProcessState::Retired(_))
    }

    /// Returns whether the process is running, or will be restarted when the faults end.
    pub(super) fn can_run(&self) -> bool {
        matches!(self.state, ProcessState::Down | ProcessState::Up(_))
    }

    /// Starts a new generation, which invalidates all scheduled events of the member.
    pub(super) fn next_generation(&mut self) {
        self.generation += 1;
        self.iteration_at = None;
        self.alarm = None;
    }

    pub fn running(&self) -> Option<&RunningProcess> {
        match &self.state {
            ProcessState::Up(running) => Some(running),
            _ => None,
        }
    }

    pub fn running_mut(&mut self) -> Option<&mut RunningProcess> {
        match &mut self.state {
            ProcessState::Up(running) => Some(running),
            _ => None,
        }
    }

    /// Returns the time until which the process is paused or the disk is stalled.
    pub(super) fn blocked_until(&self) -> u64 {
        self.paused_until.max(self.stalled_until)
    }

    /// Returns the time at which the current log write exceeds `slow_disk_timeout`.
    pub(super) fn overdue_at(&self) -> Option<u64> {
        let running = self.running().filter(|running| running.writing.is_some())?;
        let deadline = self.clock.at(running.writing_since).after(running.slow_disk_timeout);
        Some(self.clock.simulation_time_at(deadline))
    }

    /// Returns the plan of the new member, if the running job is creating a member.
    pub fn running_plan(&self) -> Option<&MemberPlan> {
        match self.running().filter(|running| running.is_job_running)?.queues.jobs.front()? {
            Output::CreateMember(plan) => Some(plan),
            _ => None,
        }
    }

    /// Returns the paths of the files in the member's snapshot directory with this extension.
    pub fn files(&self, extension: &str) -> Vec<PathBuf> {
        let dir = self.settings.data_dir.join("snap");
        let mut paths = self.disk.paths();
        paths.retain(|path| {
            path.parent() == Some(&dir) && path.extension() == Some(extension.as_ref())
        });
        paths
    }

    /// Returns the format in the header of a file, or `None` if the file has no such header.
    pub fn file_format(&self, path: &Path) -> Option<Format> {
        let read = |bytes: &[u8]| match *bytes.strip_prefix(b"QUOR")?.get(4..8)? {
            [number, 0, 0, 0] => Format::new(number),
            _ => None,
        };
        self.disk.look(path, read).ok().flatten()
    }

    pub fn core(&self) -> Option<&Core> {
        self.running().map(|running| &running.driver.core)
    }
}

impl OutputQueues {
    /// Queues an output of the event loop.
    pub fn execute(&mut self, output: Output) -> Result<()> {
        match output {
            Output::Send { to, lane, envelope } => {
                if let Some(address) = self.peers.get(&to) {
                    self.sends.push(OutgoingEnvelope {
                        address: Arc::clone(address),
                        lane,
                        envelope,
                    });
                }
            }
            Output::SendTo { address, message } => {
                self.searches.push(OutgoingSearch { address, message });
            }
            Output::Members(peers) => {
                self.peers = peers.into_iter().map(|peer| (peer.id, peer.address.into())).collect();
            }
            Output::Persist(write) => self.writes.push(write),
            Output::ReleaseLog(upto) => self.release = Some(upto),
            // Drop the entries here instead of queuing a job. Dropping is slow only if there are
            // many entries, and a simulation has few.
            Output::DiscardEntries(_) => {}
            read @ Output::ReadValues(_) => {
                self.value_reads.push(read);
                self.new_value_reads += 1;
            }
            _ if self.jobs.len() >= MAX_SNAPSHOT_JOBS => return Err(stuck_worker_error()),
            job => self.jobs.push_back(job),
        }
        Ok(())
    }
}

#[cfg(feature = "selftest")]
impl SimNode {
    /// Returns the output queues of a process that must be running.
    pub fn queues_mut(&mut self) -> &mut OutputQueues {
        &mut self.running_mut().expect("the process runs").queues
    }
}
