//! Whether this node may take part in consensus.
//!
//! Raft assumes that a member never forgets a vote or an acknowledged entry. A node cannot tell by
//! itself whether its directory is an old copy, so it asks the others. They know two facts:
//!
//! | fact | reveals |
//! |---|---|
//! | the newest boot that it has announced | a copy from before that boot |
//! | the last committed entry that it has acknowledged | a copy from within that boot |
//!
//! The node is admitted when the leader has confirmed it, or half of the voters. It needs that many
//! for an election anyway, so the check costs no availability. Later replies still count.
//!
//! A node that cannot use its data *heals*: it searches like an empty one, and continues as a new
//! member. It halts instead if a fault recurs, or if its data may be the only copy of some writes.

use std::fmt;
use std::time::Duration;

use super::super::Replica;
use super::super::io::{Output, Response};
use super::creation::OldFiles;
use super::hello::{HelloReply, Verdict};
use crate::agent::WriteOwner;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::membership::MemberState;
use crate::state_machine::{Command, CommandResponse, Rejection};
use crate::time::Instant;
use crate::vec_map::VecSet;

/// How long a node must run after it has healed from a fault before it may do so again.
const HEALING_PAUSE: Duration = Duration::from_secs(3_600);

/// What a node has found in its data directory.
#[derive(Debug, Default)]
pub struct DirectoryState {
    /// Why the node must search. `None` if it can use its data.
    pub cause: Option<SearchCause>,
    /// Whether the node has healed from a fault, and has not run for an hour since then.
    pub has_healed: bool,
    /// The number of damaged snapshots.
    pub damages: u64,
}

/// The reason why a node needs a new id.
#[derive(Debug, PartialEq, Eq)]
pub enum SearchCause {
    Empty,
    /// Contains the error of the storage.
    Damaged(String),
    Outdated,
    Diverged,
    Removed,
}

impl fmt::Display for SearchCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("its data directory is empty"),
            Self::Damaged(error) => write!(f, "its data directory is damaged ({error})"),
            Self::Outdated => f.write_str("its data directory is an old copy"),
            Self::Diverged => f.write_str("its state differs from that of a majority"),
            Self::Removed => f.write_str("its member was removed while it was away"),
        }
    }
}

/// The progress of this node's admission. See the module documentation.
#[derive(Debug)]
pub struct Admission {
    pub(super) stage: AdmissionStage,
    /// The last known address of this member.
    pub(super) address: String,
    /// See [`Hello::round`].
    pub(super) round: u64,
    pub(super) last_hello_at: Instant,
    announcement: Announcement,
    /// Whether the disk has yet to record that the directory is an old copy, or has diverged.
    pub is_marking: bool,
    /// Whether the node is closing, and so must not become a new member.
    pub is_closing: bool,
    /// Since when the node has run after it has healed from a fault.
    healed_at: Option<Instant>,
    /// How often the node has healed in this boot.
    pub healings: u64,
    /// The reason why the node must halt.
    halt: Option<Error>,
}

#[derive(Debug)]
pub(super) enum AdmissionStage {
    Searching(SearchCause),
    /// The disk creates the directory of a new member.
    Creating,
    /// The node waits for more confirmations than those of these members.
    Checking(VecSet<NodeId>),
    Admitted,
    Halted(MemberState),
}

/// The state of the write that announces this boot.
#[derive(Debug, PartialEq, Eq)]
enum Announcement {
    Due,
    Pending,
    Applied,
}

impl Admission {
    pub fn new(now: Instant) -> Self {
        Self {
            stage: AdmissionStage::Checking(VecSet::new()),
            address: String::new(),
            round: 0,
            last_hello_at: now,
            announcement: Announcement::Due,
            is_marking: false,
            is_closing: false,
            healed_at: None,
            healings: 0,
            halt: None,
        }
    }

    pub fn is_admitted(&self) -> bool {
        matches!(self.stage, AdmissionStage::Admitted)
    }

    /// Fails if the node must halt.
    pub fn check_running(&self) -> Result<()> {
        self.halt.as_ref().filter(|_| !self.is_marking).map_or(Ok(()), |it| Err(it.duplicate()))
    }

    pub(super) fn is_announced(&self) -> bool {
        self.announcement == Announcement::Applied
    }

    /// Returns whether this node speaks as the member in its data directory.
    pub fn is_member(&self) -> bool {
        matches!(self.stage, AdmissionStage::Checking(_) | AdmissionStage::Admitted)
    }

    pub(super) fn may_search(&self) -> bool {
        let is_occupied =
            matches!(self.stage, AdmissionStage::Creating | AdmissionStage::Halted(_));
        !is_occupied && !self.is_closing
    }
}

impl Replica {
    /// Begins the admission of a node that has just opened.
    pub(in crate::replication) fn start_admission(&mut self, found: DirectoryState) -> Result<()> {
        self.on_members_changed();
        self.repair.counts.damages = found.damages;
        self.admission.healed_at = found.has_healed.then_some(self.cx.now);
        match found.cause {
            Some(cause) => self.leave_consensus(cause),
            None => self.greet_all(),
        }
        self.advance_admission();
        self.advance_search();
        self.admission.check_running()
    }

    /// Moves to the next stage if its conditions hold, and announces the boot of an admitted node.
    pub(in crate::replication) fn advance_admission(&mut self) {
        match &self.admission.stage {
            AdmissionStage::Admitted => self.announce(),
            AdmissionStage::Checking(_) => self.admit_if_confirmed(),
            AdmissionStage::Creating => self.advance_creation(),
            AdmissionStage::Searching(_) | AdmissionStage::Halted(_) => {}
        }
    }

    /// Admits this node if it and the members that have confirmed it are half of the voters.
    fn admit_if_confirmed(&mut self) {
        let AdmissionStage::Checking(confirmed) = &self.admission.stage else { return };
        let is_present = |id| id == self.cx.identity.node || confirmed.contains(&id);
        let voters = self.cx.peers.view.members.iter().filter(|member| member.is_voter);
        let (count, present) =
            (voters.clone().count(), voters.filter(|it| is_present(it.id)).count());
        // Half and not a majority: two of the four voters of a joint configuration can be a quorum.
        if present > 0 && present * 2 >= count && (present == count || !confirmed.is_empty()) {
            self.admit();
        }
    }

    fn admit(&mut self) {
        self.admission.stage = AdmissionStage::Admitted;
        self.consensus.campaign_if_sole_voter();
    }

    /// Admits the member of a directory that this boot has created, and that is therefore no copy.
    pub(super) fn admit_new_member(&mut self, old_files: OldFiles) {
        if matches!(old_files, OldFiles::SetAside { is_fault: true, .. }) {
            self.admission.healed_at = Some(self.cx.now);
        }
        self.admission.announcement = Announcement::Due;
        self.admit();
    }

    /// Handles the reply of another member to a hello of this boot.
    pub(super) fn on_reply(&mut self, from: NodeId, reply: &HelloReply) {
        self.changes.on_reply(from, reply.round);
        match (&mut self.admission.stage, &reply.verdict) {
            (_, Verdict::Removed { may_return }) => self.on_removed(*may_return),
            (_, Verdict::Outdated) => self.on_outdated(),
            (_, Verdict::Welcome { acknowledged: (index, term), .. })
                if !self.consensus.reaches(*index, *term) =>
            {
                self.on_outdated();
            }
            (AdmissionStage::Checking(_), Verdict::Welcome { is_from_leader: true, .. }) => {
                self.admit();
            }
            (AdmissionStage::Checking(confirmed), Verdict::Welcome { .. }) => {
                confirmed.insert(from);
                self.admit_if_confirmed();
            }
            _ => {}
        }
    }

    /// Handles the evidence that the data directory is an old copy.
    ///
    /// The disk records it. Otherwise the node could pass the check of its boot count after some
    /// restarts.
    pub(in crate::replication) fn on_outdated(&mut self) {
        if self.admission.is_member() {
            self.admission.is_marking = true;
            self.cx.push(Output::MarkOutdated(self.cx.identity.node));
            self.leave_consensus(SearchCause::Outdated);
        }
    }

    /// Handles damage that no other member can repair, and without which this one cannot continue.
    pub(in crate::replication) fn on_damaged(&mut self, reason: String) {
        if self.admission.is_member() {
            self.leave_consensus(SearchCause::Damaged(reason));
        }
    }

    /// Handles the evidence that the state differs from that of a majority.
    ///
    /// The disk records it, because the node must not serve that state after a restart either.
    pub(in crate::replication) fn on_diverged(&mut self) {
        self.admission.is_marking = true;
        self.cx.push(Output::MarkDiverged(self.cx.identity.node));
        self.leave_consensus(SearchCause::Diverged);
    }

    pub(super) fn on_removed(&mut self, may_return: bool) {
        // The only voter cannot be removed, so this is a copy, and may have accepted writes.
        if may_return && self.is_only_voter() {
            return self.on_outdated();
        }
        if may_return && !self.admission.is_closing {
            return self.leave_consensus(SearchCause::Removed);
        }
        let id = self.cx.identity.node;
        let text = format!("member {id} was removed from the cluster: delete its data directory");
        self.halt(MemberState::Removed, Error::new(ErrorKind::Removed, text));
    }

    /// Searches for a new id, or halts if a person must decide.
    fn leave_consensus(&mut self, cause: SearchCause) {
        self.consensus.step_down();
        if cause == SearchCause::Diverged {
            self.stop_serving();
        }
        let (is_fault, kind) = match cause {
            SearchCause::Damaged(_) | SearchCause::Diverged => (true, ErrorKind::Corrupt),
            _ => (cause == SearchCause::Outdated, ErrorKind::DataLost),
        };
        let is_only_voter = self.is_only_voter();
        let objection = match self.admission.healed_at {
            _ if is_only_voter => Some(
                "as the only voter, it may have accepted writes that no other member has: move the \
                 directory away, and keep it",
            ),
            Some(_) => Some(
                "it has already healed within the last hour: find the cause, then move its files \
                 away",
            ),
            None => None,
        };
        if let Some(objection) = objection.filter(|_| is_fault) {
            let text = format!("this node does not heal: {cause}, and {objection}");
            return self.halt(MemberState::DataLost, Error::new(kind, text));
        }
        if cause != SearchCause::Empty {
            let reason = cause.to_string();
            self.cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, reason, "this node cannot use its data: healing");
            });
        }
        self.admission.stage = AdmissionStage::Searching(cause);
        self.search.restart();
    }

    fn is_only_voter(&self) -> bool {
        self.machine.conf().voters == [self.cx.identity.node]
    }

    pub(super) fn halt(&mut self, state: MemberState, cause: Error) {
        (self.admission.stage, self.admission.halt) = (AdmissionStage::Halted(state), Some(cause));
    }

    /// Lets the node heal again after it has run for an hour.
    pub(super) fn forget_old_healing(&mut self) {
        let (now, is_admitted) = (self.cx.now, self.admission.is_admitted());
        let is_old = |at: &mut Instant| is_admitted && now.since(*at) >= HEALING_PAUSE;
        if self.admission.healed_at.take_if(is_old).is_some() {
            self.cx.push(Output::ForgetHealing);
        }
    }

    /// Writes this boot into the log, once there is a leader.
    fn announce(&mut self) {
        if self.admission.announcement != Announcement::Due || self.cx.role.leader.is_none() {
            return;
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let (address, formats) =
            (self.cx.settings.address.clone(), self.cx.settings.agreed_formats);
        let payload = Command::Announce { address, version, formats };
        if self.writes.push_internal(&mut self.cx, WriteOwner::Announcement, payload.encode()) {
            self.admission.announcement = Announcement::Pending;
        }
    }

    pub(in crate::replication) fn on_announced(&mut self, response: &Response) {
        self.admission.announcement = Announcement::Applied;
        match response {
            Response::Applied(CommandResponse::Announced) => {}
            Response::Applied(
                CommandResponse::Superseded | CommandResponse::Rejected(Rejection::BootRepeated(_)),
            ) => self.on_outdated(),
            _ => self.admission.announcement = Announcement::Due,
        }
    }
}
