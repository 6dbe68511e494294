//! Replays the entries that change jobs: invariants 1, 2 and 8 to 10 of `check/jobs/mod.rs`.
//!
//! The model of the store executes the part of an entry that concerns other keys, and the model of
//! the queues executes the rest. No rule specifies the order of the changes within their revision.
//! So after the comparison, the model of the store adopts the revision from the state machine.

use bytes::Bytes;

use super::Replay;
use crate::check::jobs::{QueueChanges, ReferenceJobs, WorkerName, is_enqueue, is_queue_key};
use crate::check::model::{Change, Model};
use crate::checker::CheckOutcome;
use crate::history::{CallResponse, Operation};
use quorate::internals::{
    ClaimCommand, ClaimResponse, Command, CommandResponse, JobChange, JobCommand, JobResponse,
    OpCommand, OpCommandResponse, Record, Rejection, Restriction, SlotsRecord, StateMachine,
    TxnCommand, TxnCommandResponse, key_value, reload,
};
use quorate::{LeaseId, Revision, Term};

/// The number of log entries between two checks that rebuild the job index from the keys.
pub(super) const REBUILD_INTERVAL: u64 = 128;

/// A batch claims only as many jobs as one entry can release, with this many changes for each.
const RELEASE_CHANGES: usize = 4;

impl Replay {
    /// Copies the jobs with which a cluster begins.
    pub(super) fn initialize_jobs(&mut self, machine: &StateMachine) -> CheckOutcome {
        let snapshot = machine.snapshot();
        let clock = machine.leases().clock();
        let records: Vec<_> = snapshot.records().flatten().collect();
        self.stored_jobs.apply(&records);
        let content = QueueChanges::of(&records);
        self.jobs =
            ReferenceJobs::of_state(&self.stored_jobs, content, clock.now, clock.last_tick_term)?;
        Ok(())
    }

    /// Advances the clock of the jobs, and checks that no command has used an outdated time.
    pub(super) fn check_job_clock(
        &mut self,
        term: Term,
        command: &Command,
        response: &CommandResponse,
    ) -> CheckOutcome {
        use CommandResponse::{Claimed, Job, Ticked, Txn, Unfinished};
        match (command, response) {
            (Command::Tick { advance }, Ticked { .. }) => self.jobs.advance(term, *advance),
            (_, Job(_) | Claimed(_) | Txn(_) | Unfinished)
                if changes_jobs(command) && !self.jobs.has_ticked_in(term) =>
            {
                return Err(format!(
                    "job invariant 5: {command:?} runs before the first tick of term {term}"
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Executes a tick: ends the leases in `expired`, then handles the jobs whose deadlines have
    /// passed.
    pub(super) fn execute_tick(&mut self, expired: &[LeaseId]) -> CheckOutcome {
        let first = self.model.revision().next();
        for lease in expired {
            self.end_lease(*lease, true)?;
        }
        if self.is_unfinished() {
            return Ok(());
        }
        let at = self.model.revision().next();
        let is_hand_over = self.handed_to(at).is_some();
        let written = if is_hand_over { QueueChanges::default() } else { self.written_jobs(at) };
        let left = self.jobs.pass_deadlines(&written, at);
        if !is_hand_over {
            self.adopt_revision(at)?;
        }
        // A tick must handle all due jobs, unless it has reached the limit of changes for one
        // entry.
        if let Some(name) = left
            && self.model.between(first..=at).len() < self.limits.max_changes
        {
            return Err(format!("job invariant 1: a tick leaves {name:?}, which is due"));
        }
        Ok(())
    }

    /// Executes the hand-overs with which an entry has ended, and the withdrawals of the workers
    /// that may claim no more.
    pub(super) fn execute_hand_overs(&mut self) -> CheckOutcome {
        while let Some((worker, is_withdrawn)) = self.handed_to(self.model.revision().next()) {
            let now = self.model.revision();
            let leases = self.machine.as_ref().expect("it has applied the entry").leases();
            let may_claim = leases.get(worker.1).is_some_and(|lease| leases.is_alive(lease))
                && self.jobs.fences_of(&worker).iter().all(|fence| {
                    let found = self.model.get(&fence.key, now);
                    found.is_some_and(|kv| kv.create == fence.create_revision)
                });
            let wrong = |cause| format!("job invariant 1: wrong hand-over to {worker:?}: {cause}");
            if may_claim == is_withdrawn {
                return Err(wrong("its lease and its fences say otherwise"));
            }
            if is_withdrawn {
                self.jobs.withdraw(&worker);
            } else {
                let claimed = self.jobs.hand_over(&worker, now.next()).map_err(wrong)?;
                self.turns.check_claim(&claimed, &self.stored_jobs)?;
            }
            self.adopt_revision(now.next())?;
        }
        Ok(())
    }

    /// Returns the worker for which a revision begins a claim, or whose slots are all that it
    /// changes. The flag is set in the second case.
    fn handed_to(&self, at: Revision) -> Option<(WorkerName, bool)> {
        let records = self.records_at(at);
        let written = QueueChanges::of(&records);
        let worker = (written.queues.first()?.clone(), written.lease?);
        let puts = |part: &str| {
            let prefix = [&worker.0[..], part.as_bytes()].concat();
            records.iter().any(|record| !record.is_tombstone() && record.key().starts_with(&prefix))
        };
        let is_withdrawn = records.len() == 1 && puts("~slots/");
        (is_withdrawn || puts("claimed/")).then_some((worker, is_withdrawn))
    }

    /// Executes an entry that states the wall time.
    pub(super) fn execute_wall_time(&mut self, time: u64) -> CheckOutcome {
        let at = self.model.revision().next();
        let left = self.jobs.pass_start_times(time, &self.written_jobs(at), at);
        self.adopt_revision(at)?;
        match left {
            Some(name) if self.model.between(at..=at).len() < self.limits.max_changes => {
                Err(format!("job invariant 1: the wall time {time} leaves {name:?}, which is due"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn end_lease(&mut self, lease: LeaseId, has_expired: bool) -> CheckOutcome {
        let at = self.model.revision().next();
        self.model.revoke(lease, &Bytes::new());
        self.jobs.end_lease(lease, has_expired, at);
        if self.model.revision() == at { self.adopt_revision(at) } else { Ok(()) }
    }

    /// Executes a command that [changes jobs](changes_jobs), and checks its response.
    pub(super) fn execute_job_command(
        &mut self,
        command: &Command,
        restriction: &Restriction,
        response: &CommandResponse,
    ) -> CheckOutcome {
        let at = self.model.revision().next();
        let commands = match command {
            Command::Claim(claim) => return self.execute_claim(claim, restriction, response),
            Command::Job(job) => vec![job],
            Command::Txn(txn) => self.model.chosen_jobs(txn),
            _ => Vec::new(),
        };
        self.check_turns(&commands, response, at)?;
        let rejection = self.jobs.find_rejection(&commands, at);
        let is_correct = match (command, response) {
            (_, CommandResponse::Rejected(actual)) => {
                !concerns_jobs(actual, &commands) || rejection.as_ref() == Some(actual)
            }
            _ if rejection.is_some() => false,
            (_, CommandResponse::Job(response)) => self.change_jobs(&commands, &[*response], at),
            (Command::Txn(txn), CommandResponse::Txn(done)) => {
                let op = Operation::Txn { txn: txn.clone(), serializable: false };
                let CallResponse::Txn { succeeded, .. } = self.model.apply(&op) else {
                    return Err(format!("INV-1: {op:?} is applied, expected a rejection"));
                };
                succeeded == done.succeeded && self.change_jobs(&commands, &job_responses(done), at)
            }
            _ => false,
        };
        if !is_correct {
            return Err(format!(
                "job invariant 1: wrong response to {command:?}: {response:?} (the model's \
                 rejection is {rejection:?})"
            ));
        }
        self.adopt_revision(at)
    }

    /// Passes a write to the checker of ordering keys.
    fn check_turns(
        &mut self,
        commands: &[&JobCommand],
        response: &CommandResponse,
        at: Revision,
    ) -> CheckOutcome {
        let responses = match response {
            CommandResponse::Job(response) => vec![*response],
            CommandResponse::Txn(done) => job_responses(done),
            _ => return Ok(()),
        };
        let written = self.written_jobs(at);
        for (command, response) in commands.iter().zip(&responses) {
            self.turns.record(command, response, &written, &self.stored_jobs)?;
        }
        Ok(())
    }

    fn execute_claim(
        &mut self,
        command: &ClaimCommand,
        restriction: &Restriction,
        response: &CommandResponse,
    ) -> CheckOutcome {
        let is_spent = self.jobs.is_spent(command);
        let is_correct = match response {
            CommandResponse::Rejected(Rejection::ClaimSpent) => is_spent,
            CommandResponse::Rejected(other) => !concerns_jobs(other, &[]),
            CommandResponse::Claimed(actual)
                if !is_spent && self.model.has_lease(command.lease) =>
            {
                self.execute_batch(command, restriction, actual)?
            }
            _ => false,
        };
        if is_correct {
            return Ok(());
        }
        Err(format!("job invariant 1: wrong response to {command:?}: {response:?}"))
    }

    /// Executes each ack and then each claim at a revision of its own, until the entry is full.
    /// Returns whether the response is correct.
    fn execute_batch(
        &mut self,
        command: &ClaimCommand,
        restriction: &Restriction,
        actual: &ClaimResponse,
    ) -> Result<bool, String> {
        if command.is_standing {
            self.jobs.spend_tag(command.lease, command.tag);
        }
        let first = self.model.revision().next();
        let max_changes = self.limits.max_changes;
        let has_room = |model: &Model| model.between(first..=model.revision()).len() < max_changes;

        let mut acks = Vec::new();
        while let Some(ack) = command.acks.get(acks.len()).filter(|_| has_room(&self.model)) {
            let at = self.model.revision().next();
            let was_held = self.jobs.ack(command, ack, at);
            if was_held {
                self.adopt_revision(at)?;
            }
            acks.push(was_held);
        }

        while has_room(&self.model) && self.jobs.take_back(command, self.model.revision().next()) {
            self.adopt_revision(self.model.revision().next())?;
        }
        // No rule specifies the number that identifies a process.
        let at = self.model.revision().next();
        let name = format!("~slots/{:x}", command.lease.get());
        let key = [&command.queue[..], name.as_bytes()].concat();
        let written = self.records_at(at).into_iter().find(|record| record.key() == key);
        let process = written.map(|record| SlotsRecord::of(&key_value(record)).process);
        let has_changed = self.jobs.offer(command, restriction, process, acks.contains(&true));
        if has_changed {
            self.adopt_revision(at)?;
        }

        let max_jobs = command.max_jobs.min((max_changes / RELEASE_CHANGES).max(1));
        let mut jobs = Vec::new();
        while jobs.len() < max_jobs && has_room(&self.model) {
            let at = self.model.revision().next();
            let claimed = actual.jobs.get(jobs.len());
            let Some(expected) = self.jobs.claim(command, &jobs, at) else { break };
            if !claimed.is_some_and(|claimed| expected.matches(claimed)) {
                return Ok(false);
            }
            self.turns.check_claim(&expected, &self.stored_jobs)?;
            self.adopt_revision(at)?;
            jobs.push(expected);
        }
        let next = self.jobs.next_job_of(command);
        let ready = next.map_or(0, |_| self.jobs.claimable(&command.queue).count());
        Ok(actual.acks == acks && actual.jobs.len() == jobs.len() && actual.ready == ready)
    }

    /// Executes the commands of one write, and returns whether their responses are correct.
    fn change_jobs(
        &mut self,
        commands: &[&JobCommand],
        actual: &[JobResponse],
        at: Revision,
    ) -> bool {
        if commands.len() != actual.len() {
            return false;
        }
        let written = self.written_jobs(at);
        let mut position = 0;
        for (command, actual) in commands.iter().zip(actual) {
            // A registration needs its lease. Like a claim, it also fails with a lease that has
            // expired and is not deleted yet, which the model does not know.
            if let JobChange::Register { lease, .. } = command.change
                && !(actual.has_changed() && self.model.has_lease(lease))
            {
                return !actual.has_changed();
            }
            if let JobChange::Unclaim { lease, tag } = command.change
                && self.model.has_lease(lease)
            {
                self.jobs.spend_tag(lease, tag);
            }
            let effect = self.jobs.execute(command, (at, position), &written);
            let is_correct = actual.position == position
                && actual.effect == effect
                && (actual.revision == at
                    || (!actual.has_changed() && actual.revision.next() == at));
            if !is_correct {
                return false;
            }
            position += u16::from(is_enqueue(command));
        }
        true
    }

    /// Compares revision `at` with the store model and the job model. Then copies the revision's
    /// changes to the store model.
    ///
    /// Does nothing if neither the state machine nor the model has changed a job in this revision.
    fn adopt_revision(&mut self, at: Revision) -> CheckOutcome {
        let records = self.records_at(at);
        self.stored_jobs.apply(&records);
        let written = QueueChanges::of(&records);
        if written.queues.is_empty() && !self.jobs.has_changed() {
            return Ok(());
        }
        self.turns.check_last_values(&self.stored_jobs)?;
        self.jobs.compare(&self.stored_jobs, &written)?;

        let actual: Vec<Change> = records.iter().map(Change::from).collect();
        let expected = self.model.replace_revision(at, actual.clone());
        let [actual, expected] = [actual, expected].map(|changes| {
            let others = changes.into_iter().filter(|change| !is_queue_key(&change.key));
            others.map(|change| (change.key, change.kv)).collect::<Vec<_>>()
        });
        if actual != expected {
            return Err(format!("INV-1: {actual:?} changes with the jobs, expected {expected:?}"));
        }
        Ok(())
    }

    /// Returns what the state machine has changed in the queues at a revision.
    fn written_jobs(&self, at: Revision) -> QueueChanges {
        QueueChanges::of(&self.records_at(at))
    }

    fn records_at(&self, at: Revision) -> Vec<Record> {
        let mut records = Vec::new();
        if let Some(machine) =
            self.machine.as_ref().filter(|machine| at <= machine.mvcc().revision())
        {
            // Ignore a read error: some changes are then missing, and the comparison with the model
            // detects that.
            let add = |record: &Record| records.push(record.clone());
            let _ = machine.reader().replay((at, 0), usize::MAX, add);
        }
        records.retain(|record| record.position().0 == at);
        records
    }

    pub(super) fn is_unfinished(&self) -> bool {
        self.machine.as_ref().is_some_and(|machine| machine.unfinished_since().is_some())
    }

    /// Checks that `other` has the same job index as the replay's state machine. Both must have
    /// applied the same entries.
    pub(super) fn check_job_index(&self, other: &StateMachine, whose: &str) -> CheckOutcome {
        match self.machine.as_ref().map(StateMachine::jobs) {
            Some(own) if own != other.jobs() => Err(format!(
                "job invariant 2: the index of {whose} is {:?}, expected {own:?}",
                other.jobs()
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn check_rebuilt_index(&self) -> CheckOutcome {
        let Some(machine) = &self.machine else { return Ok(()) };
        if self.jobs.is_empty() {
            return Ok(());
        }
        let snapshot = machine.snapshot();
        let restored = reload(&snapshot);
        self.check_job_index(&restored.map_err(|error| error.to_string())?, "a restored state")
    }
}

/// Returns whether a command can change jobs, in any of its branches.
pub(super) fn changes_jobs(command: &Command) -> bool {
    fn has_job(txn: &TxnCommand) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            OpCommand::Txn(nested) => has_job(nested),
            other => matches!(other, OpCommand::Job(_)),
        })
    }
    match command {
        Command::Txn(txn) => has_job(txn),
        other => matches!(other, Command::Job(_) | Command::Claim(_)),
    }
}

/// Returns whether the state of the jobs is the cause of a rejection.
fn concerns_jobs(rejection: &Rejection, commands: &[&JobCommand]) -> bool {
    use JobChange::{Ack, Extend, Fail};
    let has_token = |command: &JobCommand, token| match &command.change {
        Ack { claim, .. } | Fail { claim, .. } | Extend { claim, .. } => claim.token == token,
        _ => false,
    };
    match rejection {
        Rejection::FenceLost(token) => commands.iter().any(|command| has_token(command, *token)),
        other => matches!(other, Rejection::QueueFull { .. } | Rejection::OrderingKeyBusy),
    }
}

fn job_responses(txn: &TxnCommandResponse) -> Vec<JobResponse> {
    let responses = txn.responses.iter().flat_map(|response| match response {
        OpCommandResponse::Job(response) => vec![*response],
        OpCommandResponse::Txn(nested) => job_responses(nested),
        _ => Vec::new(),
    });
    responses.collect()
}
