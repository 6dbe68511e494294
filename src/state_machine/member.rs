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
//! - Two members have the same name or address only if one of them replaces the other, or is
//!   leaving.

mod apply;
mod change;

use std::collections::BTreeMap;

pub use self::change::{InviteCommand, MemberChange, MemberRejection, PendingChange};
use super::command_response::Rejection;
use crate::codec::impl_encode;
use crate::entry::ConfState;
use crate::ids::{BootId, Incarnation, Index, NodeId};
use crate::membership::{ClusterView, ViewMember};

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
    /// The index of its newest invitation. 0 for a founder.
    pub invited_at: Index,
    /// Whether the leader must not promote this learner by itself.
    pub stays_learner: bool,
    /// The member that leaves when this one becomes a voter.
    pub replaces: Option<NodeId>,
}

impl_encode!(struct Member {
    id, name, address, incarnation, learner, boot, version, invited_at, stays_learner, replaces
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
    by_id: BTreeMap<NodeId, Member>,
    /// The index of the last entry that changed the list. A snapshot does not change it.
    version: Index,
    /// See [`ClusterView::founders`].
    founders: Vec<Incarnation>,
    /// The ids of all removed members, in the order of their removal.
    removed: Vec<NodeId>,
    /// See [`ClusterView::secrets`].
    secrets: Vec<u64>,
    /// The change that is in progress. There is at most one.
    pending: Option<PendingChange>,
}

impl_encode!(struct Membership { by_id, version, founders, removed, secrets, pending });

impl Membership {
    pub fn new(members: impl IntoIterator<Item = Member>) -> Self {
        let by_id = members.into_iter().map(|member| (member.id, member)).collect();
        Self { by_id, ..Self::default() }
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

    /// Binds all founding members to their data directories. Only the first call has an effect.
    pub(super) fn found(&mut self, founders: Vec<Member>, conf: &ConfState, index: Index) {
        if self.is_founded() {
            return;
        }
        self.founders = founders.iter().filter_map(|founder| founder.incarnation).collect();
        self.version = index;
        for founder in founders.into_iter().filter(|it| conf.voters.contains(&it.id)) {
            let bound = self.get(founder.id).and_then(|member| member.incarnation);
            let incarnation = bound.or(founder.incarnation);
            self.by_id.insert(founder.id, Member { incarnation, learner: false, ..founder });
        }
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
        index: Index,
    ) -> Result<(), MemberRejection> {
        if let Some(address) = &address
            && self.get(id).is_some_and(|member| member.address != *address)
        {
            self.check_address(id, address)?;
        }
        let member = self.by_id.get_mut(&id).ok_or(MemberRejection::NotFound(id))?;
        let address = address.unwrap_or_else(|| member.address.clone());
        if (&member.address, &member.version) != (&address, &version) {
            self.version = index;
        }
        (member.boot, member.address, member.version) = (boot, address, version);
        Ok(())
    }

    /// Follows a new configuration. Members that are not in it stay until their change is finished.
    pub(super) fn apply_conf(&mut self, conf: &ConfState, index: Index) {
        if let Some(pending) = &mut self.pending {
            pending.steps.clear();
            pending.is_configured = true;
            self.by_id.extend(pending.invited.take().map(|member| (member.id, member)));
        }
        for id in conf.members() {
            self.by_id.entry(id).or_insert_with(|| Member { id, ..Member::default() });
        }
        for member in self.by_id.values_mut() {
            member.learner = !conf.is_voter(member.id);
        }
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

    /// Returns the newest member that is bound to a data directory.
    ///
    /// A directory has two members while it rejoins the cluster after it went back in time.
    pub fn bound_to(&self, incarnation: Incarnation) -> Option<&Member> {
        let bound = self.iter().filter(|member| member.incarnation == Some(incarnation));
        bound.max_by_key(|member| member.invited_at)
    }

    /// Returns the newest member with an address.
    pub fn at_address(&self, address: &str) -> Option<&Member> {
        self.iter().filter(|it| it.address == address).max_by_key(|member| member.invited_at)
    }

    pub fn version(&self) -> Index {
        self.version
    }

    pub fn is_founded(&self) -> bool {
        !self.founders.is_empty()
    }

    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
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
        let (founders, secrets) = (self.founders.clone(), self.secrets.clone());
        ClusterView { version: self.version, founders, secrets, members: members.collect() }
    }

    /// Returns whether the list contains all members of the configuration, with their roles.
    pub(super) fn matches(&self, conf: &ConfState) -> bool {
        conf.members().all(|id| self.by_id.contains_key(&id))
            && self.by_id.iter().all(|(id, it)| *id == it.id && it.learner != conf.is_voter(*id))
    }
}

#[cfg(test)]
mod tests;
