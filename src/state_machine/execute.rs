//! Executes the command of a log entry: once, and only if its restriction holds.

use super::client_origins::ClientWrite;
use super::dedup::Execution;
use super::lease::LeaseTable;
use super::queue::{ClaimCommand, JobContext, JobStep, JobValidator};
use super::unfinished::{
    ChangeStep, CommandProgress, CommandSource, LargeCommand, UnfinishedCommand,
};
use super::{
    AppliedEntry, Command, CommandResponse, LeaseProcess, MachineState, Origin, Rejection,
    Restriction, StateMachine,
};
use crate::base::entry::Entry;
use crate::base::ids::{Index, LeaseId, Revision};
use crate::error::{ErrorKind, Result};

/// A log entry with a command, and what it contains besides the command.
pub(super) struct ProposalEntry<'a> {
    pub(super) entry: &'a Entry,
    pub(super) origin: Origin,
    pub(super) restriction: Restriction,
}

impl ProposalEntry<'_> {
    fn grant(
        &self,
        leases: &mut LeaseTable,
        id: LeaseId,
        ttl: u64,
        scope: &[u8],
        process: Option<u64>,
    ) -> CommandResponse {
        let Self { entry, origin, restriction } = self;
        let owner = restriction.client_name();
        let lease = match leases.grant(id, entry.index, ttl, scope, owner, entry.term) {
            Ok(lease) => lease,
            Err(rejection) => return CommandResponse::Rejected(rejection),
        };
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
        if let Command::Tick { advance } = command {
            // The leader proposes each tick once, directly to its own log, so ticks need no
            // deduplication.
            return respond(self.tick(proposal.entry, advance)?);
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
        // Before the first tick of a term, the clock lacks time that has passed: a delay that began
        // now would end early.
        let is_early = || !self.state.leases.clock().is_current(proposal.entry.term);
        if (self.unfinished.is_some() && command.changes_store())
            || (command.needs_current_clock() && is_early())
        {
            return respond(CommandResponse::Postponed);
        }
        let (client, response) = self.execute_for_client(proposal, command)?;
        self.state.windows.record(origin, &response);
        Ok(AppliedEntry { origin: Some(*origin), client, response })
    }

    /// Executes the command unless it is from a client whose origin does not admit it.
    fn execute_for_client(
        &mut self,
        proposal: &ProposalEntry<'_>,
        command: Command,
    ) -> Result<(Option<ClientWrite>, CommandResponse)> {
        // A repeated renewal is harmless. It must not wait for room in a window, or for an origin.
        let stamp = proposal.restriction.client.as_ref();
        let Some(stamp) = stamp.filter(|_| !matches!(command, Command::Renew { .. })) else {
            return Ok((None, self.execute(proposal, None, command)?));
        };
        let write = ClientWrite::new(stamp, command.returns_data());
        match self.state.clients.admit(stamp, proposal.entry.index) {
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

    fn execute(
        &mut self,
        proposal: &ProposalEntry<'_>,
        client: Option<ClientWrite>,
        command: Command,
    ) -> Result<CommandResponse> {
        let ProposalEntry { entry, origin, restriction } = proposal;
        let Self { mvcc, state, examined, .. } = self;
        if let Err(rejection) = restriction.check(&command, state, &mvcc.view(), examined) {
            return Ok(CommandResponse::Rejected(rejection));
        }
        let MachineState { leases, attributes, clients, .. } = state;
        match command {
            Command::Put(put) => Ok(put.apply(mvcc, leases)),
            Command::Delete(_) | Command::Txn(_) => self.start_proposal(proposal, client, command),
            Command::Job(job) => Ok(match JobValidator::default().validate(&job, &mvcc.view()) {
                Ok(()) => {
                    let max_changes = self.limits.max_changes;
                    CommandResponse::Job(self.change_jobs(max_changes, |step| step.run(&job, 0)))
                }
                Err(rejection) => CommandResponse::Rejected(rejection),
            }),
            Command::Claim(claim) => Ok(self.claim(&claim)),
            Command::Grant { lease, ttl, scope, process } => {
                Ok(proposal.grant(leases, lease, ttl, &scope, process))
            }
            Command::ProcessGone { process, link, grace } => {
                // The clock counts whole milliseconds, and the grace must not end early.
                let ends_at = leases.clock().now.saturating_add(grace).saturating_add(1);
                leases.processes.on_gone(&process, link, ends_at);
                Ok(CommandResponse::Empty)
            }
            Command::ProcessConnected { process, link } => {
                leases.processes.on_connected(&process, link);
                Ok(CommandResponse::Empty)
            }
            Command::ExtendedPut(put) => {
                Ok(put.apply(mvcc, leases, entry, restriction.client_name()))
            }
            Command::Revoke { lease, granted_at, ref scope } => {
                if leases.find_grant(lease, granted_at, scope).is_none() {
                    return Ok(CommandResponse::Rejected(Rejection::LeaseNotFound(lease)));
                }
                self.start_proposal(proposal, client, command)
            }
            Command::Renew { leases: grants, scope } => {
                let renewed = grants.into_iter().map(|(id, granted_at)| {
                    leases.find_grant(id, granted_at, &scope).filter(|it| restriction.sees(it))?;
                    leases.renew(id, entry.term)
                });
                Ok(CommandResponse::Renewed(renewed.collect()))
            }
            Command::OpenOrigin { name } => {
                Ok(clients.open(&name, entry.index, self.limits.max_origins, examined))
            }
            Command::Tick { .. }
            | Command::Continue
            | Command::CheckState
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

    fn claim(&mut self, claim: &ClaimCommand) -> CommandResponse {
        let claimed = self.change_jobs(0, |step| step.claim(claim));
        claimed.map_or_else(CommandResponse::Rejected, |job| CommandResponse::Claimed {
            revision: self.mvcc.revision(),
            job: job.map(Box::new),
        })
    }

    /// Changes jobs in one revision. Only deadlines and `Clear` stop at `max_changes`.
    fn change_jobs<T>(
        &mut self,
        max_changes: usize,
        change: impl FnOnce(&mut JobStep<'_, '_>) -> T,
    ) -> T {
        let leases = &mut self.state.leases;
        let mut detached = Vec::new();
        let jobs = &mut JobContext { index: &mut self.jobs, now: leases.clock().now };
        let step = &mut ChangeStep::new(&mut self.mvcc, leases, &mut detached, max_changes);
        change(&mut JobStep::new(step, jobs))
    }

    /// Advances the lease clock and deletes the leases that expire, each in its own revision.
    ///
    /// The jobs whose deadlines have passed get the changes that the leases leave.
    ///
    /// The response does not contain a lease with too many keys for one entry. When a later entry
    /// has deleted this lease, its response is [`CommandResponse::Revoked`].
    fn tick(&mut self, entry: &Entry, advance: u64) -> Result<CommandResponse> {
        let mut expired = Vec::new();
        let written = self.mvcc.written();
        for lease in self.state.leases.tick(entry.term, advance, self.limits.max_changes) {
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

    fn start_proposal(
        &mut self,
        ProposalEntry { entry, origin, .. }: &ProposalEntry<'_>,
        client: Option<ClientWrite>,
        command: Command,
    ) -> Result<CommandResponse> {
        let with_responses =
            client.is_some() || self.respond_to.is_none_or(|it| it == (origin.node, origin.boot));
        let command = LargeCommand::new(command, with_responses)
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
        self.run_step(UnfinishedCommand { origin, client, command, detached, progress }, index)
    }

    /// Runs the next step of the unfinished command. Without one, the entry has no effect.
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
        Ok(AppliedEntry { origin, client, response })
    }

    fn run_step(
        &mut self,
        mut unfinished: UnfinishedCommand,
        index: Index,
    ) -> Result<CommandResponse> {
        let UnfinishedCommand { command, detached, progress, .. } = &mut unfinished;
        let jobs = &mut JobContext { index: &mut self.jobs, now: progress.began_at };
        let mut step = ChangeStep::new(
            &mut self.mvcc,
            &mut self.state.leases,
            detached,
            self.limits.max_changes,
        );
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
