//! Executes a log entry's command at most once, and only if the command's restriction holds.

use super::client_origins::ClientWrite;
use super::command::{ClockUse, CommandProperties};
use super::dedup::Execution;
use super::lease::LeaseTable;
use super::queue::{JobContext, JobStep, JobValidator};
use super::unfinished::{
    ChangeStep, CommandProgress, CommandSource, LargeCommand, UnfinishedCommand,
};
use super::{
    AppliedEntry, Command, CommandResponse, LeaseProcess, MachineState, Origin, Rejection,
    Restriction, SMALL_WRITE_BYTES, StateMachine,
};
use crate::base::entry::Entry;
use crate::base::ids::{Index, LeaseId, Revision};
use crate::error::{ErrorKind, Result};

/// A log entry that contains a command, with all that was decoded from it but the command.
pub(super) struct ProposalEntry<'a> {
    pub(super) entry: &'a Entry,
    pub(super) origin: Origin,
    pub(super) properties: CommandProperties,
    pub(super) restriction: Restriction,
}

impl ProposalEntry<'_> {
    /// Grants a lease to the proposal's sender. If `process` is set, the lease ends with the
    /// sender's process.
    fn grant(
        &self,
        leases: &mut LeaseTable,
        id: LeaseId,
        ttl: u64,
        scope: &[u8],
        process: Option<u64>,
    ) -> CommandResponse {
        let Self { entry, origin, restriction, .. } = self;
        let owner = restriction.client_name();
        let lease = match leases.grant(id, entry.index, ttl, scope, owner, entry.term) {
            Ok(lease) => lease,
            Err(rejection) => return CommandResponse::Rejected(rejection),
        };
        if let Some(client) = &restriction.client {
            leases.set_address(lease, &client.address);
        }
        if let Some(id) = process {
            let process = match &restriction.client {
                Some(client) => LeaseProcess::Client { name: client.name.clone(), id },
                None => LeaseProcess::of_member(origin.node, origin.boot),
            };
            leases.processes.tie(lease, &process);
        }
        CommandResponse::Granted { lease, ttl, granted_at: entry.index }
    }
}

impl StateMachine {
    /// Executes the command unless its origin is rejected or the proposal was applied before.
    pub(super) fn execute_once(
        &mut self,
        proposal: &ProposalEntry<'_>,
        command: Command,
    ) -> Result<AppliedEntry> {
        let origin = &proposal.origin;
        let respond = |response| Ok(AppliedEntry::new(Some(*origin), response));
        let written = self.mvcc.written();
        // Earlier entries affect no hand-over, because a snapshot does not contain this list.
        self.jobs.take_supplied_queues();
        if let Command::Tick { advance } = command {
            // The leader proposes each tick once, directly to its own log, so ticks need no
            // deduplication.
            let response = self.tick(proposal.entry, advance)?;
            self.hand_over_jobs(written);
            return respond(response);
        }

        if !self.state.windows.contains(origin) {
            // The first command from a data directory binds the directory to its member.
            if let Err(rejection) = self.state.members.bind(origin.node, origin.incarnation) {
                return respond(CommandResponse::Rejected(rejection));
            }
        }
        match self.state.windows.admit(origin) {
            Execution::Apply => {}
            Execution::Repeat(response) | Execution::Skip(response) => return respond(response),
        }

        // Before the first tick of a term, the lease clock is behind the real time. A delay that
        // began now would therefore end early.
        let is_early = || !self.state.leases.clock().is_current(proposal.entry.term);
        let properties = proposal.properties;
        let sets_deadline = properties.clock == ClockUse::SetsDeadline;
        if (self.unfinished.is_some() && properties.changes_store) || (sets_deadline && is_early())
        {
            return respond(CommandResponse::Postponed);
        }

        let previous_revision = self.mvcc.revision();
        let (client, response) = self.execute_for_client(proposal, command)?;
        debug_assert!(
            self.mvcc.revision().get() <= previous_revision.get() + 1
                || matches!(response, CommandResponse::Claimed(_)),
            "a proposal other than a claim creates at most one revision"
        );
        // A time limit begins with a hand-over, so the clock must be current.
        if sets_deadline {
            self.hand_over_jobs(written);
        }
        if proposal.restriction.attempt.is_some()
            && !matches!(response, CommandResponse::Repeated(_))
        {
            self.report_attempt(&proposal.entry.data, &response);
        }
        if proposal.entry.data.len() <= SMALL_WRITE_BYTES
            && self.mvcc.revision() > previous_revision
        {
            self.small_writes += 1;
        }
        self.state.windows.record(origin, &response);
        Ok(AppliedEntry { client, ..AppliedEntry::new(Some(*origin), response) })
    }

    /// Executes the command. A client's command must first pass the client's dedup window.
    ///
    /// Returns the response, together with a `ClientWrite` if a client's window accepted the
    /// command.
    fn execute_for_client(
        &mut self,
        proposal: &ProposalEntry<'_>,
        command: Command,
    ) -> Result<(Option<ClientWrite>, CommandResponse)> {
        let stamp = proposal.restriction.client.as_ref();
        let Some(stamp) = stamp.filter(|_| proposal.properties.uses_client_window) else {
            return Ok((None, self.execute(proposal, None, command)?));
        };
        let write = ClientWrite::new(stamp, proposal.properties.returns_data);
        match self.state.clients.admit(stamp, proposal.entry.index, self.state.format) {
            Execution::Apply => {
                let response = self.execute(proposal, Some(write), command)?;
                self.state.clients.record(&write, &response);
                Ok((Some(write), response))
            }
            Execution::Repeat(recorded) => {
                Ok((Some(write), CommandResponse::Repeated(Box::new(recorded))))
            }
            Execution::Skip(response) => Ok((None, response)),
        }
    }

    /// Checks the restriction of a new proposal, and then runs its command.
    fn execute(
        &mut self,
        proposal: &ProposalEntry<'_>,
        client: Option<ClientWrite>,
        command: Command,
    ) -> Result<CommandResponse> {
        let ProposalEntry { entry, origin, restriction, .. } = proposal;
        let Self { mvcc, state, jobs, schedules, examined, .. } = self;
        if let Err(rejection) = restriction.check(&command, state, &mvcc.view(), examined) {
            return Ok(CommandResponse::Rejected(rejection));
        }

        let MachineState { leases, attributes, clients, .. } = state;
        command.for_each_lease(&mut |id| leases.mark_named(id));
        match command {
            Command::Put(put) => Ok(put.apply(mvcc, leases, schedules)),
            Command::Delete(_) | Command::Txn(_) => self.start_proposal(proposal, client, command),
            Command::Job(job) => {
                if let Err(rejection) = JobValidator::new(jobs).validate_single(&job, &mvcc.view())
                {
                    return Ok(CommandResponse::Rejected(rejection));
                }
                let response = self.change_jobs(self.limits.max_changes, |step| step.run(&job, 0));
                Ok(CommandResponse::Job(response))
            }
            Command::Claim(claim) => Ok(match self.run_claim(origin.node, &claim, restriction) {
                Ok(response) => CommandResponse::Claimed(Box::new(response)),
                Err(rejection) => CommandResponse::Rejected(rejection),
            }),
            Command::Grant { lease, ttl, scope, process } => {
                Ok(proposal.grant(leases, lease, ttl, &scope, process))
            }
            Command::ProcessGone { process, link, grace } => {
                // Add 1, because the clock counts whole milliseconds and the grace period must not
                // end early.
                let ends_at = leases.clock().now.saturating_add(grace).saturating_add(1);
                leases.processes.on_gone(&process, link, ends_at);
                Ok(CommandResponse::Empty)
            }
            Command::ProcessConnected { process, link } => {
                leases.processes.on_connected(&process, link);
                Ok(CommandResponse::Empty)
            }
            Command::ExtendedPut(put) => {
                Ok(put.apply(mvcc, leases, schedules, entry, restriction.client_name()))
            }
            Command::Revoke { lease, granted_at, ref scope } => {
                if leases.find_grant(lease, granted_at, scope).is_none() {
                    return Ok(CommandResponse::Rejected(Rejection::LeaseNotFound(lease)));
                }
                self.start_proposal(proposal, client, command)
            }
            Command::Renew { leases: grants, scope } => {
                let mut renewed = Vec::with_capacity(grants.len());
                for (id, granted_at) in grants {
                    let grant = leases.find_grant(id, granted_at, &scope);
                    let is_visible = grant.is_some_and(|lease| restriction.sees(lease));
                    renewed.push(if is_visible { leases.renew(id, entry.term) } else { None });
                }
                Ok(CommandResponse::Renewed(renewed))
            }
            Command::OpenOrigin { name } => {
                Ok(clients.open(&name, None, entry.index, self.limits.max_origins, examined))
            }
            Command::OpenChosenOrigin { name, origin } => {
                let max_origins = self.limits.max_origins;
                Ok(clients.open(&name, Some(origin), entry.index, max_origins, examined))
            }
            Command::Tick { .. }
            | Command::WallTime { .. }
            | Command::Continue
            | Command::CheckState
            | Command::Padding { .. }
            | Command::FinishChange { .. } => {
                unreachable!("the callers handle these commands")
            }
            Command::SetAttributes(changes) => {
                self.attributes_version.increase();
                Ok(attributes.apply(&changes))
            }
            Command::Compact { revision } => self.compact(revision),
            Command::RaiseFormat { format } => self.raise_format(format),
            Command::Announce(announcement) => {
                leases.processes.on_boot(origin.node, origin.boot);
                self.state.members.announce(origin, *announcement, entry.index);
                Ok(CommandResponse::Announced)
            }
            Command::ChangeMembers(change) => Ok(self.request_change(origin, *change, entry.index)),
        }
    }

    /// Runs `change` on the jobs, in one revision. `max_changes` applies only to `Clear`, to
    /// `Unclaim` and to the handling of jobs whose deadlines have passed. Other job changes always
    /// run to completion.
    pub(super) fn change_jobs<T>(
        &mut self,
        max_changes: usize,
        change: impl FnOnce(&mut JobStep<'_, '_>) -> T,
    ) -> T {
        let Self { mvcc, state: MachineState { leases, .. }, jobs, schedules, .. } = self;
        let mut detached = Vec::new();
        let jobs = &mut JobContext { index: jobs, now: leases.clock().now };
        let step = &mut ChangeStep::new(mvcc, leases, schedules, &mut detached, max_changes);
        change(&mut JobStep::new(step, jobs))
    }

    /// Advances the lease clock and deletes the leases that expire, each in its own revision.
    ///
    /// Then handles the jobs whose deadlines have passed, until the entry reaches its limit of
    /// changes.
    ///
    /// A lease with too many keys for one entry is missing from the response. Later entries finish
    /// deleting that lease, and the last of them responds with [`CommandResponse::Revoked`].
    fn tick(&mut self, entry: &Entry, advance: u64) -> Result<CommandResponse> {
        let mut expired = Vec::new();
        let written = self.mvcc.written();
        let format = self.state.format;
        let ending = self.state.leases.tick(entry.term, advance, format, self.limits.max_changes);
        ending.iter().for_each(|lease| self.note_expiry(*lease));
        for lease in ending {
            let source = CommandSource::ExpiredLease(lease);
            let command = LargeCommand::EndLease { lease, has_expired: true };
            self.start(None, None, command, source, entry.index)?;
            if self.unfinished.is_some() {
                break;
            }
            expired.push(lease);
        }
        if self.unfinished.is_none() {
            let left = self.limits.max_changes.saturating_sub(self.mvcc.written() - written);
            #[expect(
                clippy::redundant_closure_for_method_calls,
                reason = "it binds the lifetimes"
            )]
            self.change_jobs(left, |step| step.handle_deadlines());
        }
        Ok(CommandResponse::Ticked { expired })
    }

    /// Ends the waits for the start times up to `time`. If some remain, the leader repeats the
    /// entry.
    pub(super) fn reach_wall_time(&mut self, time: u64) -> AppliedEntry {
        if self.unfinished.is_none() {
            self.change_jobs(self.limits.max_changes, |step| step.handle_start_times(time));
        }
        AppliedEntry::new(None, CommandResponse::Empty)
    }

    /// Starts a proposed command that can take several entries.
    fn start_proposal(
        &mut self,
        ProposalEntry { entry, origin, .. }: &ProposalEntry<'_>,
        client: Option<ClientWrite>,
        command: Command,
    ) -> Result<CommandResponse> {
        let has_caller = self.respond_to.is_none_or(|own| own == (origin.node, origin.boot));
        let with_responses = client.is_some() || has_caller;
        let command = LargeCommand::new(command, &entry.data, with_responses)
            .expect("`execute` passes only large commands");
        let source = CommandSource::Entry(entry.data.clone());
        self.start(Some(*origin), client, command, source, entry.index)
    }

    /// Runs the first step of a command. Most commands need only one.
    fn start(
        &mut self,
        origin: Option<Origin>,
        client: Option<ClientWrite>,
        command: LargeCommand,
        source: CommandSource,
        index: Index,
    ) -> Result<CommandResponse> {
        assert!(self.unfinished.is_none(), "changes wait for the unfinished command");
        let max_changes = self.limits.max_changes as u64;
        let began_at = self.state.leases.clock().now;
        let progress =
            CommandProgress { source, steps: 0, max_changes, last_step: index, began_at };
        let detached = Vec::new();
        self.state.leases.wait_queues.begin_command();
        self.run_step(UnfinishedCommand { origin, client, command, detached, progress }, index)
    }

    /// Runs the next step of the unfinished command. Does nothing if no command is unfinished.
    pub(super) fn continue_command(&mut self, index: Index) -> Result<AppliedEntry> {
        let Some(command) = self.unfinished.take() else {
            return Ok(AppliedEntry::new(None, CommandResponse::Empty));
        };
        let origin = command.origin;
        let client = command.client;
        let response = self.run_step(command, index)?;
        if let Some(origin) = &origin {
            self.state.windows.record(origin, &response);
        }
        if let Some(write) = &client {
            self.state.clients.record(write, &response);
        }
        Ok(AppliedEntry { client, ..AppliedEntry::new(origin, response) })
    }

    /// Runs one step of a command, and stores the command as unfinished if work is left.
    fn run_step(
        &mut self,
        mut unfinished: UnfinishedCommand,
        index: Index,
    ) -> Result<CommandResponse> {
        let UnfinishedCommand { command, detached, progress, .. } = &mut unfinished;
        let Self { mvcc, state: MachineState { leases, .. }, jobs, schedules, limits, .. } = self;
        let jobs = &mut JobContext { index: jobs, now: progress.began_at };
        let mut step = ChangeStep::new(mvcc, leases, schedules, detached, limits.max_changes);
        let response = command.run(&mut step, jobs, &self.state.attributes, &mut self.values)?;
        self.examined += step.examined();

        if let Some(response) = response {
            step.finish();
            self.state.leases.pause_expiry(false);
            if unfinished.detached.len() > self.limits.max_changes {
                self.discarded = unfinished.detached;
            }
            return Ok(response);
        }

        step.suspend();
        unfinished.progress.steps += 1;
        unfinished.progress.last_step = index;
        self.state.leases.pause_expiry(true);
        self.unfinished = Some(unfinished);
        Ok(CommandResponse::Unfinished)
    }

    fn compact(&mut self, requested: Revision) -> Result<CommandResponse> {
        let current = self.mvcc.revision();
        let Err(error) = self.mvcc.compact(requested) else {
            return Ok(CommandResponse::Compacted { revision: current });
        };
        match error.kind() {
            ErrorKind::Compacted(compacted) => {
                Ok(CommandResponse::Rejected(Rejection::Compacted { requested, compacted }))
            }
            ErrorKind::FutureRevision(current) => {
                Ok(CommandResponse::Rejected(Rejection::FutureRevision { requested, current }))
            }
            _ => Err(error),
        }
    }
}
