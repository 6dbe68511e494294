//! Replays the log entries that members apply on the reference model, and checks all responses.
//!
//! All members apply the same entries in the same order. So the checker knows the order of all
//! writes, and need not search for a linearization. The first member that applies an entry adds it
//! to the replay:
//!
//! ```text
//!   index  entry                       reference model     response to the client
//!     7    client 1 at a: put k=1      put at revision 5   put at revision 5: correct
//!     8    client 2 at b: put k=2      put at revision 6   none yet
//!     9    a repeated copy of entry 7  no effect
//!                                      k is 1 at 5         k is 1 at 5: violation if an earlier
//!                                                          response has already shown revision 6
//! ```
//!
//! The replay also applies each entry to a private state machine. This machine only decides
//! whether an entry takes effect, and which leases have expired. The effect of an entry is compared
//! with the model. The other checkers use the same model to check the observations of clients:
//! watchers, locks, queues and so on.
//!
//! The alternative, a search for a linearization, can take unbounded time and would have to give up
//! on some histories. Tests with injected bugs verify the replay itself.

mod calls;
pub mod clients;
mod expiry;
mod jobs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use self::calls::AppliedWrite;
use self::clients::{ReplayedClients, remove_page_limits};
use self::jobs::{REBUILD_INTERVAL, changes_jobs};
use super::announcements::AnnouncedFormats;
use super::jobs::{OrderingChecker, ReferenceJobs, StoredJobs};
use super::model::{Change, Model};
use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, is_open};
use crate::history::{CallError, CallResponse, Operation, StateVersion};
use quorate::internals::{
    BootId, Command, CommandResponse, ConfState, Core, Entry, EntryKind, Incarnation,
    MachineLimits, Origin, Record, Rejection, Restriction, StateMachine, decode_proposal, reload,
};
use quorate::{ClusterId, Index, LeaseId, NodeId, Revision, Term};

/// The replay of a cluster, which its checkers and clients share.
pub type SharedReplay = Arc<Mutex<Replay>>;

/// Everything that has happened in a cluster. See the module documentation.
#[derive(Debug, Default)]
pub struct Replay {
    pub model: Model,
    pub jobs: ReferenceJobs,
    stored_jobs: StoredJobs,
    turns: OrderingChecker,
    pub clients: ReplayedClients,
    /// The newest entry that is not upkeep of the cluster, even if it had no effect.
    pub last_request: Option<LoggedRequest>,
    /// The leases that members and clients have renewed as sessions.
    pub renewed_sessions: BTreeSet<LeaseId>,
    /// The replay's private state machine, which applies the same entries as the model. `None`
    /// until a cluster has opened.
    machine: Option<StateMachine>,
    /// The cluster that is replayed, which is the first one that opened.
    ///
    /// Other clusters receive no writes, except in some scenarios.
    cluster: Option<ClusterId>,
    /// The committed entries that are not replayed yet.
    ///
    /// The replay keeps copies, because a leader can remove an entry from its log before applying
    /// it.
    committed: BTreeMap<Index, Entry>,
    limits: MachineLimits,
    announced: AnnouncedFormats,
    /// The command in progress, if it makes too many changes for one entry. A later entry completes
    /// it.
    unfinished: Option<SentCommand>,
    /// The proposals that have taken effect.
    applied: BTreeSet<(Proposer, u64)>,
    /// For each member, its newest boot and the lowest sequence number that was still pending in
    /// that boot. Older proposals must not take effect.
    watermarks: BTreeMap<(NodeId, Incarnation), Watermark>,
    /// The state of the member on each machine.
    members: BTreeMap<NodeId, ReplayedMember>,
    /// The machine of each member.
    machines: BTreeMap<NodeId, NodeId>,
    /// The writes that took effect, and that no response has confirmed yet.
    unconfirmed: Vec<AppliedWrite>,
    /// The newest version of the store that any response has shown to a client.
    acknowledged: StateVersion,
}

/// A command, and its position in the log.
#[derive(Clone, Debug)]
pub struct LoggedRequest {
    pub index: Index,
    pub command: Command,
}

/// A command, and the client that has sent it to the proposing member.
#[derive(Debug)]
struct SentCommand {
    command: Command,
    client: Option<NodeId>,
    restriction: Restriction,
}

/// A member and one of its boots. Each boot numbers its proposals from 1.
type Proposer = (NodeId, Incarnation, BootId);

/// A position in the proposals of a member. Positions are ordered by boot, then by sequence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Watermark {
    boot_count: u32,
    sequence: u64,
}

/// The state of a member after the last iteration of its event loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayedMember {
    /// The number of times that the member has started.
    pub boot: u32,
    pub is_up: bool,
    pub revision: Revision,
    pub compacted: Revision,
    /// The number of snapshots that the member has installed since it started.
    pub installs: u64,
}

impl Replay {
    pub fn new(limits: MachineLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Returns the state of a member. A client counts as a member that has the newest revision.
    pub fn member(&self, node: NodeId) -> ReplayedMember {
        if let Some(client) = self.clients.get(node) {
            let is_up = client.is_up;
            let revision = self.model.revision();
            return ReplayedMember { is_up, revision, ..ReplayedMember::default() };
        }
        self.members.get(&node).copied().unwrap_or_default()
    }

    pub fn set_member(&mut self, node: NodeId, member: ReplayedMember) {
        self.members.insert(node, member);
    }

    /// Records the state of a member, and replays the entries that it is the first to apply.
    fn observe(&mut self, node: NodeId, core: &Core, opens: bool) -> CheckOutcome {
        let mvcc = core.machine().mvcc();
        let before = self.member(node);
        let state = ReplayedMember {
            boot: before.boot.saturating_add(opens.into()),
            is_up: true,
            revision: mvcc.revision(),
            compacted: mvcc.compacted().unwrap_or_default(),
            installs: core.inspector().counters().installed_snapshots,
        };
        self.set_member(node, state);
        self.machines.insert(core.address().node, node);

        if self.machine.is_none() && is_open(core) {
            self.initialize(core)?;
        }
        if self.cluster != Some(core.address().cluster) {
            return Ok(());
        }
        let Some(view) = core.inspect() else { return Ok(()) };

        while let Some(last) = self.last_index().filter(|last| *last < view.applied.index) {
            let index = last.next();
            let kept = self.committed.remove(&index);
            let Some(entry) = view.log.entries.get(index.get()).or(kept.as_ref()) else {
                return Err(format!(
                    "member {node} has applied entry {index}, but does not have it"
                ));
            };
            self.apply(entry, view.conf)?;
            if index.get().is_multiple_of(REBUILD_INTERVAL) {
                self.check_rebuilt_index()?;
            }
        }

        let known = self.committed.keys().next_back().copied().or(self.last_index());
        let new = view.log.entries.iter_from(known.unwrap_or_default().next().get());
        let new = new.take_while(|entry| entry.index <= view.log.commit);
        self.committed.extend(new.map(|entry| (entry.index, entry.clone())));

        let expected = (self.model.revision(), self.model.compacted().unwrap_or_default());
        if self.last_index() == Some(view.applied.index)
            && (state.revision, state.compacted) != expected
        {
            let index = view.applied.index;
            let (revision, compacted) = expected;
            return Err(format!(
                "INV-11: after entry {index}, member {node} is {state:?}, expected revision \
                 {revision} and compacted revision {compacted}"
            ));
        }
        if self.last_index() == Some(view.applied.index) && state != before {
            self.check_job_index(core.machine(), "a member")?;
        }
        Ok(())
    }

    /// Copies the initial state of a cluster when it opens.
    ///
    /// The store is empty unless the cluster was restored from a backup.
    fn initialize(&mut self, core: &Core) -> CheckOutcome {
        let snapshot = core.machine().snapshot();
        let restored = reload(&snapshot);
        let mut machine = restored.map_err(|error| error.to_string())?;
        machine.set_limits(self.limits);
        self.model = Model::of_state(&machine);
        self.initialize_jobs(&machine)?;
        self.machine = Some(machine);
        self.cluster = Some(core.address().cluster);
        Ok(())
    }

    /// Returns whether a job is claimed with a lease that has not expired. If many leases expire
    /// together, their claims remain until a later tick.
    pub fn is_claim_valid(&self, token: Revision) -> bool {
        let Some(leases) = self.machine.as_ref().map(StateMachine::leases) else { return false };
        self.jobs.is_claimed(token, |id| leases.get(id).is_some_and(|lease| leases.is_alive(lease)))
    }

    /// Returns the newest entry that any member has applied.
    pub fn applied(&self) -> (Index, Term) {
        self.machine.as_ref().map_or_default(StateMachine::applied)
    }

    fn last_index(&self) -> Option<Index> {
        self.machine.as_ref().map(|machine| machine.applied().0)
    }

    fn apply(&mut self, entry: &Entry, conf: &ConfState) -> CheckOutcome {
        let Some(machine) = &mut self.machine else { return Ok(()) };
        if entry.kind == EntryKind::ConfChange {
            let changed = machine.apply_conf(entry, conf.clone());
            return changed.map_err(|error| error.to_string());
        }

        let format = machine.format();
        let was_unfinished = machine.unfinished_since().is_some();
        let proposal = decode_proposal(entry.data.clone());
        let is_tick = matches!(proposal, Ok((_, Command::Tick { .. }, _)));
        let leases = if is_tick { expiry::list_leases(machine) } else { Vec::new() };
        let applied = machine.apply(entry).map_err(|error| error.to_string())?;
        machine.publish();
        if let CommandResponse::Ticked { expired } = &applied.response {
            expiry::check_order(&leases, machine.leases().clock().now, expired)?;
        }
        let revision = machine.mvcc().revision();
        let Ok((origin, mut command, restriction)) = proposal else {
            return Ok(());
        };
        self.announced.on_applied(machine, format, origin.node, &command, &applied.response)?;
        let is_needless_step = command == Command::Continue && !was_unfinished;
        if !is_needless_step
            && !matches!(
                command,
                Command::Tick { .. }
                    | Command::WallTime { .. }
                    | Command::CheckState
                    | Command::Padding { .. }
                    | Command::Compact { .. }
            )
        {
            self.last_request =
                Some(LoggedRequest { index: entry.index, command: command.clone() });
        }

        if let Command::Renew { leases, .. } = &command {
            // Only the renewal of a session names the index of the grant.
            let sessions = leases.iter().filter(|(_, granted_at)| granted_at.get() > 0);
            self.renewed_sessions.extend(sessions.map(|(lease, _)| *lease));
        }

        let may_apply = self.may_apply(&origin);
        let stamp = restriction.client.as_ref();
        if may_apply {
            let checked = self.clients.check_proposal(
                &command,
                stamp,
                &applied.response,
                self.limits.max_origins,
            );
            let clock_checked = self.check_job_clock(entry.term, &command, &applied.response);
            checked
                .and(clock_checked)
                .map_err(|message| format!("entry {}: {message}", entry.index))?;
        }

        if !was_unfinished {
            self.jobs.begin_command(format);
        }
        if let (Command::Txn(txn), Some(_)) = (&mut command, stamp) {
            remove_page_limits(txn);
        }
        let client = stamp.and_then(|stamp| self.clients.id_of(&stamp.name));
        let command = match (command, &applied.response) {
            (Command::Continue, CommandResponse::Unfinished) => return Ok(()),
            (Command::Continue, _) => self.unfinished.take(),
            (Command::WallTime { time }, _) => {
                if !was_unfinished {
                    let executed = self.execute_wall_time(time);
                    executed.map_err(|message| format!("entry {}: {message}", entry.index))?;
                }
                None
            }
            // A membership change also completes in a later entry. It is not stored in
            // `unfinished`, because other commands do not wait for it.
            (Command::ChangeMembers(_), CommandResponse::Unfinished) => return Ok(()),
            (command, CommandResponse::Unfinished) => {
                self.unfinished = Some(SentCommand { command, client, restriction });
                return Ok(());
            }
            (command, _) => Some(SentCommand { command, client, restriction }),
        };

        let origin = applied.origin.unwrap_or(origin);
        if may_apply {
            let index = entry.index;
            self.execute(index, &origin, command, &applied.response)
                .and_then(|()| self.execute_hand_overs())
                .map_err(|message| format!("entry {index}: {message}"))?;
        }
        if revision != self.model.revision() {
            let index = entry.index;
            let node = origin.node;
            let expected = self.model.revision();
            let rule = if may_apply { "INV-1" } else { "INV-6" };
            return Err(format!(
                "{rule}: entry {index} from member {node} leads to revision {revision}, expected \
                 {expected}"
            ));
        }
        Ok(())
    }

    /// Returns whether a proposal may take effect.
    ///
    /// A proposal takes effect at most once, and only while its member waits for the result. A
    /// leader's internal proposals have sequence number 0, and are exempt.
    fn may_apply(&mut self, origin: &Origin) -> bool {
        let Origin { node, incarnation, boot, sequence, watermark } = *origin;
        let newest = self.watermarks.entry((node, incarnation)).or_default();
        let is_late = Watermark { boot_count: boot.count, sequence } < *newest;
        *newest = (*newest).max(Watermark { boot_count: boot.count, sequence: watermark });
        let is_repeated = self.applied.contains(&((node, incarnation, boot), sequence));
        sequence == 0 || !(is_late || is_repeated)
    }

    /// Executes a command on the model, and compares the response with that of the state machine.
    fn execute(
        &mut self,
        index: Index,
        origin: &Origin,
        sent: Option<SentCommand>,
        response: &CommandResponse,
    ) -> CheckOutcome {
        let client = sent.as_ref().and_then(|sent| sent.client);
        let (command, restriction) = sent.map(|sent| (sent.command, sent.restriction)).unzip();
        match response {
            CommandResponse::Postponed | CommandResponse::Superseded => return Ok(()),
            CommandResponse::Repeated(_) | CommandResponse::Rejected(Rejection::OriginUnknown) => {
                self.record_applied(origin);
                return Ok(());
            }
            CommandResponse::Ticked { expired } => return self.execute_tick(expired),
            // If there is no command, the lease has expired, and its deletion took several entries.
            CommandResponse::Revoked { lease, .. } => self.end_lease(*lease, command.is_none())?,
            CommandResponse::Granted { lease, .. } => {
                if let Some(Command::Grant { scope, .. }) = &command {
                    self.model.grant(*lease, scope);
                }
            }
            CommandResponse::ExtendedPut { written, granted, .. } => {
                if let Some(Command::ExtendedPut(extended)) = &command {
                    let mut put = extended.put.clone();
                    let exists = self.model.get(&put.key, self.model.revision()).is_some();
                    if *written == (extended.if_absent && exists) {
                        return Err(format!("INV-1: {extended:?} -> {response:?}"));
                    }
                    if let Some(lease) = *granted {
                        self.model.grant(lease, &extended.scope);
                        put.lease = lease;
                    }
                    if *written {
                        self.model.apply(&Operation::Put(put));
                    }
                }
            }
            _ => {}
        }

        if let Some(command) = command.as_ref().filter(|command| changes_jobs(command)) {
            self.record_applied(origin);
            return self.execute_job_command(command, &restriction.unwrap_or_default(), response);
        }

        let op = command.and_then(Operation::of_command);
        let Some((op, response)) = op.zip(CallResponse::of_command(response)) else {
            self.record_applied(origin);
            return Ok(());
        };
        if let CallResponse::Failed { error: CallError::Other, .. } = response {
            // The state machine has rejected the command, because a put's lease has expired or the
            // member is unknown. Skip the model: `lease.rs` checks that leases expire at the right
            // time.
            return Ok(());
        }

        let before = self.model.revision();
        let expected = self.model.apply(&op);
        if response != expected {
            return Err(format!("INV-1: {op:?} -> {response:?}, expected {expected:?}"));
        }
        self.record_applied(origin);

        let member = self.machines.get(&origin.node).copied().unwrap_or(origin.node);
        let member = client.unwrap_or(member);
        let is_change = self.model.revision() != before;
        self.unconfirmed.push(AppliedWrite { index, member, op, response, is_change });
        Ok(())
    }

    fn record_applied(&mut self, origin: &Origin) {
        let Origin { node, incarnation, boot, sequence, .. } = *origin;
        if sequence > 0 {
            self.applied.insert(((node, incarnation, boot), sequence));
        }
    }

    /// Compares the final state of a member with the model.
    ///
    /// One member is enough, because `state.rs` checks that all members have the same state.
    fn check_end(&self, core: &Core) -> CheckOutcome {
        self.check_rebuilt_index()?;
        let snapshot = core.machine().snapshot();
        // Take missing values from the replay's own state machine, which has all of them. Then the
        // check need not read the member's disk.
        let whole = |record: &Record| {
            let own = self
                .machine
                .as_ref()
                .and_then(|machine| machine.reader().record_at(record.position()));
            let own = own.filter(|own| own.digest() == record.digest());
            own.ok_or_else(|| {
                format!("CMP-4: members have a record that was not written: {record:?}")
            })
        };
        let records = snapshot.history().records().map(whole).collect::<Result<Vec<_>, _>>()?;

        let stored = records.iter().map(Change::from);
        let kept = self.model.retained_changes();
        let mut pairs =
            stored.map(Some).chain([None]).zip(kept.into_iter().map(Some).chain([None]));
        match pairs.find(|(stored, kept)| stored != kept) {
            Some((stored, kept)) => {
                Err(format!("CMP-4: members have {stored:?}, expected {kept:?}"))
            }
            None => Ok(()),
        }
    }
}

/// The checker that observes members for the replay.
pub struct ReplayChecker(pub SharedReplay);

impl Checker for ReplayChecker {
    fn name(&self) -> &'static str {
        "replay"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, _: Clocks<'_>) -> CheckOutcome {
        let mut replay = self.0.lock();
        match event {
            MemberEvent::Opened { node, core } => replay.observe(*node, core, true),
            MemberEvent::Iterated { node, core } => replay.observe(*node, core, false),
            MemberEvent::Ended { node } => {
                let member = replay.member(*node);
                replay.set_member(*node, ReplayedMember { is_up: false, ..member });
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn on_client_ended(&mut self, client: NodeId) {
        self.0.lock().clients.on_ended(client);
    }

    fn end(&mut self, members: &[(NodeId, &Core)]) -> CheckOutcome {
        let replay = self.0.lock();
        let first = members.iter().find(|(_, core)| Some(core.address().cluster) == replay.cluster);
        first.map_or(Ok(()), |(_, core)| replay.check_end(core))
    }
}
