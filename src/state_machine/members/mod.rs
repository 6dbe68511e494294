//! The members of the cluster, and the data directory that each one is bound to.
//!
//! ```text
//!   bootstrap node ───────────────────────► voter ──────► removed, for ever
//!                                           ▲   │            ▲
//!   invited ── bound to a directory ──► learner ◄┘ ──────────┘
//! ```
//!
//! Consensus decides which members vote, and this list follows it. `change.rs` describes how the
//! two change together.
//!
//! Invariants:
//! - The list contains every member of the configuration. A member that has left the configuration
//!   stays in the list until its change is finished.
//! - No id is used twice: the ids of removed members are part of the state.
//! - Two members have the same name only if one of them replaces the other, or is leaving.
//!   Addresses can repeat: a member may start at the address that is still recorded for another.
//! - A cluster opens (starts to accept requests) when it has more than half of its target number of
//!   voters, and never closes. So if that many replicas split into two clusters, at most one of the
//!   clusters can open.

mod apply;
mod change;
mod rejection;

use std::ops::RangeInclusive;

pub use self::change::{InviteCommand, MemberChange, PendingChange, check_joining};
pub use self::rejection::MemberRejection;
use super::command_response::Rejection;
use super::{Genesis, Origin};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::entry::ConfState;
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, Incarnation, Index, NodeId};
use crate::base::members::{ClusterView, ViewMember, fits};
use crate::base::vec_map::VecMap;

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Never 0.
    pub id: NodeId,
    /// The member's name. If the invitation had no name, it is empty until the member is bound to a
    /// data directory.
    pub name: String,
    /// The member's address. Only the application's transport interprets it.
    pub address: String,
    /// The data directory that this id is bound to. Once set, it never changes: a member with
    /// another directory has lost its disk and the votes on it, so it could vote twice in one term.
    pub incarnation: Option<Incarnation>,
    /// Whether the member does not vote.
    pub learner: bool,
    /// The newest boot that the member has announced.
    pub boot: BootId,
    /// The [versions](Announcement::version) that the member announced for `boot`. Empty before
    /// the first announcement.
    pub version: String,
    /// The formats that the member agreed to use when it announced `boot`.
    pub formats: Option<FormatRange>,
    /// The log index of the member's newest invitation. 0 for the bootstrap node, and for the seeds
    /// that the bootstrap node invited.
    pub invited_at: Index,
    /// Whether the leader must not promote this learner automatically.
    pub stays_learner: bool,
    /// The member that this member replaces. The replaced member leaves when this member is
    /// promoted.
    pub replaces: Option<NodeId>,
    /// Whether the member's node has asked to join without an invitation.
    pub has_joined_itself: bool,
    /// Whether this member has taken the place of an earlier member with the same name.
    pub has_predecessor: bool,
    /// Whether the autopilot keeps this learner in reserve. Such a learner has caught up or is a
    /// former voter.
    pub is_standby: bool,
    /// The log index at which a caller last promoted this member explicitly, or 0.
    pub promoted_at: Index,
    pub candidacy: Candidacy,
}

impl_encode!(struct Member {
    id, name, address, incarnation, learner, boot, version, formats, invited_at, stays_learner,
    replaces, has_joined_itself, has_predecessor, is_standby, promoted_at, candidacy
});

/// The facts that a member announces about its suitability as a voter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Candidacy {
    pub zone: Option<String>,
    pub never_votes: bool,
    pub stop_stage: StopStage,
    /// See [`Config::voter_priority`](crate::Config::voter_priority).
    pub priority: u8,
}

/// The byte before a priority. The optional zone, which follows, begins with 0 or 1.
const PRIORITY_TAG: u8 = 2;

/// A priority is encoded only if it is not 0.
impl Encode for Candidacy {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        if self.priority != 0 {
            out.put_byte(PRIORITY_TAG);
            out.put_byte(self.priority);
        }
        self.zone.encode_to(out);
        self.never_votes.encode_to(out);
        self.stop_stage.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let mut priority = 0;
        if reader.clone().u8(what)? == PRIORITY_TAG {
            reader.u8(what)?;
            priority = reader.u8(what)?;
            if priority == 0 {
                return Err(Malformed { what: "Candidacy.priority" });
            }
        }
        Ok(Self {
            zone: Encode::decode_from(reader, "Candidacy.zone")?,
            never_votes: Encode::decode_from(reader, "Candidacy.never_votes")?,
            stop_stage: Encode::decode_from(reader, "Candidacy.stop_stage")?,
            priority,
        })
    }
}

/// How far the process of a member has come in an orderly stop. Within a boot, it only advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopStage {
    #[default]
    Running,
    /// The application finishes its work, for which it needs a quorum.
    Finishing,
    /// The node is closing, or has closed.
    Closing,
}

impl_encode!(enum StopStage { 0: Running, 1: Closing, 2: Finishing });

impl Candidacy {
    pub fn is_willing(&self) -> bool {
        !self.never_votes && !self.is_closing()
    }

    pub fn is_closing(&self) -> bool {
        self.stop_stage == StopStage::Closing
    }
}

/// What a member writes into the log when it has opened its data directory, and when it closes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// The member's address, if its `Config` sets one.
    pub address: Option<String>,
    /// The version of the library, the served minutes, and the version of the application
    /// (`versions.rs`).
    pub version: String,
    /// The formats to which the member agrees.
    pub formats: FormatRange,
    pub candidacy: Candidacy,
}

impl_encode!(struct Announcement { address, version, formats, candidacy });

impl Announcement {
    pub(super) fn is_valid(&self) -> bool {
        fits(&self.version, self.address.as_deref().unwrap_or_default())
            && fits(self.candidacy.zone.as_deref().unwrap_or_default(), "")
    }
}

impl Member {
    /// Returns whether the member is still joining, and so counts toward `MAX_JOINING`.
    pub fn is_joining(&self) -> bool {
        self.learner
            && !self.is_standby
            && self.replaces.is_none()
            && (!self.stays_learner || self.incarnation.is_none())
    }

    /// Returns whether the autopilot may remove this member when it stops responding.
    ///
    /// A member that [stays a learner](Self::stays_learner) is never removed, because its replica
    /// would join again as a new member that the leader may promote.
    pub fn is_evictable(&self) -> bool {
        self.learner && !self.stays_learner && self.incarnation.is_some()
    }

    /// Returns whether the leader may promote this learner.
    pub fn is_candidate(&self) -> bool {
        let has_announced = self.formats.is_some();
        self.learner && !self.stays_learner && has_announced && self.candidacy.is_willing()
    }

    /// Returns whether the member never votes, and has announced its close.
    ///
    /// Such a replica often has no volume and never returns, so its silence is no fault.
    pub fn has_closed(&self) -> bool {
        self.learner && self.candidacy.never_votes && self.candidacy.is_closing()
    }
}

/// The members by id. The list is the same on all members that have applied the same entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    by_id: VecMap<NodeId, Member>,
    /// The index of the last entry that changed the list. Taking or restoring a snapshot preserves
    /// it.
    version: Index,
    /// The number of voters that the autopilot keeps.
    target_voters: usize,
    /// Whether the cluster accepts requests.
    is_open: bool,
    /// The ids of all removed members. The flag tells whether the member's replica may rejoin as a
    /// new member without an operator.
    removed: VecMap<NodeId, bool>,
    /// See [`ClusterView::secrets`].
    secrets: Vec<u64>,
    /// The change that is in progress. There is at most one.
    pending: Option<PendingChange>,
}

impl_encode!(struct Membership {
    by_id, version, target_voters, is_open, removed, secrets, pending
});

impl Membership {
    pub fn new(members: impl IntoIterator<Item = Member>) -> Self {
        let by_id = members.into_iter().map(|member| (member.id, member)).collect();
        Self { by_id, ..Self::default() }
    }

    pub(crate) fn from_genesis(genesis: &Genesis) -> Self {
        let Genesis { members, metadata, target_voters, secret, .. } = genesis;
        let mut new = Self {
            version: metadata.index,
            target_voters: *target_voters,
            secrets: members.first().map(|_| *secret).into_iter().collect(),
            ..Self::new(members.iter().cloned())
        };
        new.open_if_complete();
        new
    }

    pub(crate) fn set_target_voters(&mut self, count: usize, index: Index) {
        if self.target_voters != count {
            self.target_voters = count;
            self.version = index;
        }
        self.open_if_complete();
    }

    fn open_if_complete(&mut self) {
        self.is_open |= self.voter_count() > self.target_voters / 2;
    }

    /// Returns a copy without the shared secrets. It also omits the incarnations and boot ids, from
    /// which a node could derive the secrets.
    pub(super) fn without_secrets(&self) -> Self {
        let anonymous = |member: &Member| Member {
            incarnation: None,
            boot: BootId::default(),
            ..member.clone()
        };
        Self::new(self.by_id.values().map(anonymous))
    }

    /// Binds a member to a data directory.
    ///
    /// Binding the same directory again changes nothing. Any other directory is always rejected.
    pub(super) fn bind(&mut self, id: NodeId, incarnation: Incarnation) -> Result<(), Rejection> {
        let member = self.by_id.get_mut(&id).ok_or(Rejection::NotMember(id))?;
        match member.incarnation {
            Some(bound) if bound != incarnation => {
                Err(Rejection::IncarnationMismatch { node: id, bound })
            }
            _ => {
                member.incarnation = Some(incarnation);
                Ok(())
            }
        }
    }

    /// Records a member's announcement that it has started, or that it is stopping.
    pub(super) fn announce(&mut self, origin: &Origin, announced: Announcement, index: Index) {
        let Some(member) = self.by_id.get_mut(&origin.node) else { return };
        let Announcement { address, version, formats, mut candidacy } = announced;
        // The announcements of one boot can enter the log in any order.
        if member.boot == origin.boot {
            candidacy.stop_stage = candidacy.stop_stage.max(member.candidacy.stop_stage);
        }
        let address = address.unwrap_or_else(|| member.address.clone());
        let new = Member { address, version, formats: Some(formats), candidacy, ..member.clone() };
        // A restarted standby counts as a change, even if its fields are equal, because the
        // leader's last report about that standby is outdated.
        if new != *member || member.is_standby {
            self.version = index;
        }
        *member = Member { boot: origin.boot, ..new };
    }

    /// Updates the list to match a new consensus configuration. A member that is not in `conf`
    /// stays in the list until the change that removes it is finished.
    pub(super) fn apply_conf(&mut self, conf: &ConfState, index: Index) {
        if let Some(pending) = &mut self.pending {
            pending.steps.clear();
            pending.is_configured = true;
            if let Some(member) = pending.invited.take() {
                self.by_id.insert(member.id, member);
            }
        }
        for id in conf.members() {
            self.by_id.get_or_insert_with(id, || Member { id, ..Member::default() });
        }

        let demoted = self.pending.as_ref().map_or_default(|pending| pending.change.demoted());
        for member in self.by_id.values_mut() {
            member.learner = !conf.is_voter(member.id);
            member.is_standby = conf.learners.contains(&member.id)
                && (member.is_standby || demoted.contains(&member.id));
        }
        self.open_if_complete();
        self.version = index;
    }

    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.by_id.get(&id)
    }

    /// Returns the members in ascending order of their ids.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Member> + Clone {
        self.by_id.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether the list is empty, as it is on a member that has no state yet.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns whether a member has started and no change of its role is outstanding.
    ///
    /// Three roles are final: a voter that replaces no other member, a standby that is not closing,
    /// and a learner with `stays_learner` set.
    pub fn has_final_role(&self, member: &Member) -> bool {
        let is_promoted =
            self.pending().is_some_and(|pending| pending.change.promoted().contains(&member.id));
        let is_final = if member.learner {
            member.stays_learner || (member.is_standby && !member.candidacy.is_closing())
        } else {
            member.replaces.is_none()
        };
        is_final && member.incarnation.is_some() && !is_promoted
    }

    /// Returns whether a member is willing to vote: it is not closing, and `never_votes` is not
    /// set.
    pub fn is_willing(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|member| member.candidacy.is_willing())
    }

    /// Returns the priority that a member has announced, or 0.
    pub fn priority(&self, id: NodeId) -> u8 {
        self.get(id).map_or(0, |member| member.candidacy.priority)
    }

    /// Returns the range from the lowest to the highest priority that the members have announced.
    pub fn priorities(&self) -> RangeInclusive<u8> {
        let announced = self.iter().filter(|member| member.formats.is_some());
        let priorities = announced.map(|member| member.candidacy.priority);
        priorities.clone().min().unwrap_or(0)..=priorities.max().unwrap_or(0)
    }

    pub fn voter_count(&self) -> usize {
        self.iter().filter(|member| !member.learner).count()
    }

    /// Returns whether no change is pending, and all members with a data directory agree to
    /// `format`.
    pub fn agree_to(&self, format: Format) -> bool {
        let has_agreed =
            |member: &Member| member.formats.is_some_and(|formats| formats.contains(format));
        let mut bound = self.iter().filter(|member| member.incarnation.is_some());
        self.pending.is_none() && bound.all(has_agreed)
    }

    pub fn target_voters(&self) -> usize {
        self.target_voters
    }

    pub fn version(&self) -> Index {
        self.version
    }

    pub fn is_open(&self) -> bool {
        self.is_open
    }

    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains_key(&id)
    }

    /// Returns whether the replica of a removed member may join again without an operator.
    pub fn may_return(&self, id: NodeId) -> bool {
        self.removed.get(&id) == Some(&true)
    }

    pub fn pending(&self) -> Option<&PendingChange> {
        self.pending.as_ref()
    }

    pub fn view(&self) -> ClusterView {
        let members = self.iter().map(|member| ViewMember {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            incarnation: member.incarnation,
            is_voter: !member.learner,
            has_predecessor: member.has_predecessor,
        });
        let secrets = self.secrets.clone();
        ClusterView { version: self.version, secrets, members: members.collect() }
    }

    /// Returns whether the list contains all members of the configuration, with their roles.
    pub(super) fn matches(&self, conf: &ConfState) -> bool {
        conf.members().all(|id| self.by_id.contains_key(&id))
            && self
                .by_id
                .iter()
                .all(|(id, member)| *id == member.id && member.learner != conf.is_voter(*id))
    }
}

#[cfg(test)]
mod tests;
