//! The members of the cluster, and the data directory that each one is bound to.
//!
//! ```text
//!   founder ──────────────────────────────► voter ──────► removed, for ever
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
//! - A cluster opens when a majority of its minimum number of voters vote, and never closes. No
//!   two clusters that share this number of replicas can therefore both open.

mod apply;
mod change;

pub use self::change::{InviteCommand, MemberChange, MemberRejection, PendingChange};
use super::Genesis;
use super::command_response::Rejection;
use crate::codec::impl_encode;
use crate::entry::ConfState;
use crate::format::{Format, FormatRange};
use crate::ids::{BootId, Incarnation, Index, NodeId};
use crate::membership::{ClusterView, ViewMember};
use crate::vec_map::VecMap;

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Never 0.
    pub id: NodeId,
    /// Empty until the member is bound, if it was invited without a name.
    pub name: String,
    /// Only the application's transport interprets it.
    pub address: String,
    /// The data directory that this id is bound to. Once set, it never changes: a member with
    /// another directory has lost its disk and the votes on it, so it could vote twice in one term.
    pub incarnation: Option<Incarnation>,
    /// Whether the member does not vote.
    pub learner: bool,
    /// The newest boot that the member has announced.
    pub boot: BootId,
    /// The version of the library in that boot. Empty before the first announcement.
    pub version: String,
    /// The formats to which it has agreed in that boot.
    pub formats: Option<FormatRange>,
    /// The index of its newest invitation. 0 for a founder, and for the seeds that it has invited.
    pub invited_at: Index,
    /// Whether the leader must not promote this learner by itself.
    pub stays_learner: bool,
    /// The member that leaves when this one becomes a voter.
    pub replaces: Option<NodeId>,
    /// Whether its node has asked to join, without an invitation.
    pub has_joined_itself: bool,
}

impl_encode!(struct Member {
    id, name, address, incarnation, learner, boot, version, formats, invited_at, stays_learner,
    replaces, has_joined_itself
});

impl Member {
    /// Returns whether the member votes in place of no other, or is meant to stay a learner.
    pub fn has_final_role(&self) -> bool {
        let is_final = if self.learner { self.stays_learner } else { self.replaces.is_none() };
        is_final && self.incarnation.is_some()
    }
}

/// The members by id, the same on all members that applied the same entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    by_id: VecMap<NodeId, Member>,
    /// The index of the last entry that changed the list. A snapshot does not change it.
    version: Index,
    /// The leader removes no voter by itself below this number.
    min_voters: usize,
    /// Whether the cluster accepts requests.
    is_open: bool,
    /// The ids of all removed members, and whether each one may return as a new member by itself.
    removed: VecMap<NodeId, bool>,
    /// See [`ClusterView::secrets`].
    secrets: Vec<u64>,
    /// The change that is in progress. There is at most one.
    pending: Option<PendingChange>,
}

impl_encode!(struct Membership { by_id, version, min_voters, is_open, removed, secrets, pending });

impl Membership {
    pub fn new(members: impl IntoIterator<Item = Member>) -> Self {
        let by_id = members.into_iter().map(|member| (member.id, member)).collect();
        Self { by_id, ..Self::default() }
    }

    pub(crate) fn from_genesis(genesis: &Genesis) -> Self {
        let Genesis { members, metadata, min_voters, secret, .. } = genesis;
        let mut new = Self {
            version: metadata.index,
            min_voters: *min_voters,
            secrets: members.first().map(|_| *secret).into_iter().collect(),
            ..Self::new(members.iter().cloned())
        };
        new.open_if_complete();
        new
    }

    fn open_if_complete(&mut self) {
        self.is_open |= self.voter_count() > self.min_voters / 2;
    }

    /// Returns the list without the secrets, and without what a node could derive them from.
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

    /// Records a new boot of a member, with the address that its configuration sets, if any.
    pub(super) fn announce(
        &mut self,
        id: NodeId,
        boot: BootId,
        address: Option<String>,
        version: String,
        formats: FormatRange,
        index: Index,
    ) {
        let Some(member) = self.by_id.get_mut(&id) else { return };
        let address = address.unwrap_or_else(|| member.address.clone());
        if (&member.address, &member.version, member.formats) != (&address, &version, Some(formats))
        {
            self.version = index;
        }
        (member.boot, member.address, member.version) = (boot, address, version);
        member.formats = Some(formats);
    }

    /// Follows a new configuration. Members that are not in it stay until their change is finished.
    pub(super) fn apply_conf(&mut self, conf: &ConfState, index: Index) {
        if let Some(pending) = &mut self.pending {
            pending.steps.clear();
            pending.is_configured = true;
            if let Some(member) = pending.invited.take() {
                self.by_id.insert(member.id, member);
            }
            // The new voter is not ready until the other one has left.
            if let MemberChange::Promote { id, evicts: Some(evicted), .. } = pending.change
                && conf.voters_outgoing.contains(&evicted)
                && !conf.voters.contains(&evicted)
                && let Some(member) = self.by_id.get_mut(&id)
            {
                member.replaces = Some(evicted);
            }
        }
        for id in conf.members() {
            self.by_id.get_or_insert_with(id, || Member { id, ..Member::default() });
        }
        for member in self.by_id.values_mut() {
            member.learner = !conf.is_voter(member.id);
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

    /// Returns whether this is the list of a member that has no state yet.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn voter_count(&self) -> usize {
        self.iter().filter(|member| !member.learner).count()
    }

    /// Returns whether all members that have a directory have agreed to a format, and none joins.
    pub fn agree_to(&self, format: Format) -> bool {
        let mut bound = self.iter().filter(|member| member.incarnation.is_some());
        self.pending.is_none() && bound.all(|it| it.formats.is_some_and(|it| it.contains(format)))
    }

    pub fn min_voters(&self) -> usize {
        self.min_voters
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
        });
        let secrets = self.secrets.clone();
        ClusterView { version: self.version, secrets, members: members.collect() }
    }

    /// Returns whether the list contains all members of the configuration, with their roles.
    pub(super) fn matches(&self, conf: &ConfState) -> bool {
        conf.members().all(|id| self.by_id.contains_key(&id))
            && self.by_id.iter().all(|(id, it)| *id == it.id && it.learner != conf.is_voter(*id))
    }
}

#[cfg(test)]
mod tests;
