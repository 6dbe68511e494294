//! Changes of the members: one at a time, each in up to four log entries.
//!
//! ```text
//!   1  request         any member, as a write    checked, and recorded as the pending change
//!   2  configuration   the leader                only if the new voters have a quorum
//!   3  end of a joint configuration              only if the change has several steps
//!   4  finish          the leader                the response to the request
//! ```
//!
//! A request is an ordinary write, so it is forwarded, repeated and applied at most once like every
//! other write. The pending change is replicated, so a new leader continues it. If the change is
//! not safe, the leader omits entries 2 and 3, and entry 4 contains the reason.
//!
//! The id of a member counts as removed only after entry 4. A member that has entry 4 on its disk
//! knows, even after a restart, that the new configuration is committed. Until a quorum knows that,
//! an election may need the vote of the member that leaves, so that member must not stop earlier.

use super::{Member, MemberRejection, Membership};
use crate::base::codec::impl_encode;
use crate::base::entry::{ConfState, ConfStep};
use crate::base::ids::{ClusterId, Incarnation, Index, NodeId};
use crate::base::members::{MAX_LISTED_MEMBERS, MAX_MEMBERS, MAX_SECRETS, fits};
use crate::state_machine::Origin;

/// The maximum number of members that join at the same time, not counting replacements. It is
/// limited because each joining member needs a snapshot.
pub(super) const MAX_JOINING: usize = 2;

/// A request to change the members. Repeating a request that has succeeded changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    Invite(InviteCommand),
    /// Binds an invited member to the first data directory that uses its invitation.
    Bind {
        id: NodeId,
        incarnation: Incarnation,
        /// The name of the node. It becomes the member's name if the invitation had no name.
        name: String,
    },
    /// Makes a learner a voter, and removes the member that it replaces.
    Promote {
        id: NodeId,
    },
    Demote {
        id: NodeId,
    },
    Remove {
        id: NodeId,
    },
    /// Removes a member that has stopped responding, unless it is a voter.
    Evict {
        id: NodeId,
    },
    /// Removes a member at its own request. As after an eviction, its replica may join again.
    Leave {
        id: NodeId,
    },
    /// Sets the number of voters.
    SetVoters {
        count: usize,
    },
    /// Removes a member that has not used the invitation made at index `invited_at`.
    Expire {
        id: NodeId,
        invited_at: Index,
    },
    /// Changes a member's address, after the member has responded at the new address.
    Move {
        id: NodeId,
        address: String,
    },
    /// Changes nothing, but succeeds only if the voters have a quorum without this member.
    CheckStop {
        id: NodeId,
    },
    /// Changes a member's address if it is still `old`, without waiting for a response at `new`.
    SwapAddress {
        id: NodeId,
        old: String,
        new: String,
    },
    /// Promotes learners to voters and demotes voters to standbys, in one change. The leader
    /// chooses the members.
    ///
    /// `version` is the member list's version on which the leader based its choice. The request has
    /// no effect if the list has changed since.
    MoveVotes {
        version: Index,
        promoted: Vec<NodeId>,
        demoted: Vec<NodeId>,
    },
    /// Records that a learner has caught up, and that the cluster does not need its vote.
    MarkStandby {
        id: NodeId,
    },
}

impl_encode!(enum MemberChange {
    1: Invite(invite),
    2: Bind { id, incarnation, name },
    3: Promote { id },
    4: Demote { id },
    5: Remove { id },
    6: Expire { id, invited_at },
    7: Move { id, address },
    8: CheckStop { id },
    9: Evict { id },
    10: Leave { id },
    11: SetVoters { count },
    12: SwapAddress { id, old, new },
    13: MoveVotes { version, promoted, demoted },
    14: MarkStandby { id },
});

/// Adds a learner with a new id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InviteCommand {
    /// Empty if the member gets its name when it starts.
    pub name: String,
    pub address: String,
    pub replaces: Option<NodeId>,
    pub stays_learner: bool,
    /// Set if a node asks to join uninvited. Contains the id that the node proposes, and the
    /// incarnation of the data directory that the node will create.
    pub joining: Option<(NodeId, Incarnation)>,
}

impl_encode!(struct InviteCommand { name, address, replaces, stays_learner, joining });

impl MemberChange {
    /// Returns whether the fields of the change are within their limits.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Invite(invite) => fits(&invite.name, &invite.address),
            Self::Bind { name, .. } => fits(name, ""),
            Self::Move { address, .. } => fits("", address),
            Self::SwapAddress { old, new, .. } => fits("", old) && fits("", new),
            Self::SetVoters { count } => (1..=MAX_MEMBERS).contains(count),
            Self::MoveVotes { promoted, demoted, .. } => {
                [promoted, demoted].iter().all(|ids| ids.is_sorted_by(|a, b| a < b))
            }
            _ => true,
        }
    }

    /// Returns the learners that become voters.
    pub fn promoted(&self) -> &[NodeId] {
        match self {
            Self::Promote { id } => std::slice::from_ref(id),
            Self::MoveVotes { promoted, .. } => promoted,
            _ => &[],
        }
    }

    /// Returns whether standbys take the votes of voters.
    pub fn is_exchange(&self) -> bool {
        !self.promoted().is_empty() && !self.demoted().is_empty()
    }

    /// Returns the voters that become standbys.
    pub fn demoted(&self) -> &[NodeId] {
        if let Self::MoveVotes { demoted, .. } = self { demoted } else { &[] }
    }
}

/// An accepted request to change the members. The leader will either carry it out or refuse it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingChange {
    pub(in crate::state_machine) origin: Origin,
    pub requested_at: Index,
    pub change: MemberChange,
    /// The member that the request concerns. For an invitation, this is the new member.
    pub member: NodeId,
    /// The steps that must still be applied to the consensus configuration.
    pub steps: Vec<ConfStep>,
    /// Whether the configuration has changed. The request can then no longer be refused.
    pub is_configured: bool,
    /// The invited member. It is kept here until the consensus configuration contains it.
    pub(super) invited: Option<Member>,
}

impl_encode!(struct PendingChange {
    origin, requested_at, change, member, steps, is_configured, invited
});

impl PendingChange {
    /// Returns the voters after the change.
    pub fn voters(&self, conf: &ConfState) -> Vec<NodeId> {
        let mut voters = conf.voters.clone();
        for step in &self.steps {
            let (ConfStep::Voter(id) | ConfStep::Learner(id) | ConfStep::Remove(id)) = *step;
            voters.retain(|voter| *voter != id);
            if matches!(step, ConfStep::Voter(_)) {
                voters.push(id);
            }
        }
        voters
    }
}

/// The state of an accepted request after the log entry with the request has been applied.
pub(super) enum RequestProgress {
    /// The request for this member is complete.
    Done(NodeId),
    /// The request is now the pending change, which the leader carries out or refuses.
    Pending,
}

/// The work that the leader must do for a request.
enum ChangePlan {
    /// The request for this member is complete without the leader.
    Done(NodeId),
    /// The leader checks the request for this member, and then proposes these steps, if any.
    Steps(NodeId, Vec<ConfStep>),
    /// The leader proposes these steps, which add this new member.
    Invite(Member, Vec<ConfStep>),
}

impl Membership {
    /// Checks the request in the entry at `index`. No other change may be pending.
    pub(super) fn request(
        &mut self,
        origin: &Origin,
        change: MemberChange,
        cluster: ClusterId,
        index: Index,
    ) -> Result<RequestProgress, MemberRejection> {
        assert!(self.pending.is_none(), "the members change one request at a time");
        let (member, steps, invited) = match self.plan(&change, cluster, index)? {
            ChangePlan::Done(id) => return Ok(RequestProgress::Done(id)),
            ChangePlan::Steps(id, steps) => (id, steps, None),
            ChangePlan::Invite(member, steps) => (member.id, steps, Some(member)),
        };
        self.pending = Some(PendingChange {
            origin: *origin,
            requested_at: index,
            change,
            member,
            steps,
            is_configured: false,
            invited,
        });
        Ok(RequestProgress::Pending)
    }

    /// Checks `change` against the current members, without carrying it out.
    pub fn check(&self, change: &MemberChange) -> Result<(), MemberRejection> {
        // Plan on a copy, because `plan` carries out simple requests immediately.
        self.clone().plan(change, ClusterId::default(), self.version)?;
        Ok(())
    }

    /// Ends the change that was requested at `requested_at`, if it is the pending one.
    ///
    /// Returns the request's origin and result. If the change removes a member, `secret` becomes
    /// the members' newest shared secret.
    pub(in crate::state_machine) fn finish(
        &mut self,
        requested_at: Index,
        refusal: Option<MemberRejection>,
        secret: u64,
        conf: &ConfState,
        index: Index,
    ) -> Option<(Origin, Result<NodeId, MemberRejection>)> {
        let pending = self.pending.take_if(|pending| pending.requested_at == requested_at)?;
        if let Some(refusal) = refusal {
            return Some((pending.origin, Err(refusal)));
        }

        if !matches!(pending.change, MemberChange::CheckStop { .. }) {
            self.version = index;
        }
        let is_member = |id: &NodeId| conf.contains(*id);
        let is_temporary =
            matches!(pending.change, MemberChange::Evict { .. } | MemberChange::Leave { .. });
        match (pending.change, self.by_id.get_mut(&pending.member)) {
            (MemberChange::Move { address, .. }, Some(member)) => member.address = address,
            (MemberChange::Demote { .. }, Some(member)) => member.stays_learner = true,
            (MemberChange::Promote { .. }, Some(member)) => {
                member.stays_learner = false;
                member.promoted_at = index;
            }
            _ => {}
        }

        let gone: Vec<_> =
            self.by_id.values().filter(|member| !is_member(&member.id)).cloned().collect();
        self.by_id.retain(|id, _| is_member(id));
        if !gone.is_empty() {
            self.secrets.push(secret);
            self.secrets.drain(..self.secrets.len().saturating_sub(MAX_SECRETS));
        }
        for member in gone {
            let is_displaced =
                self.iter().any(|other| other.has_joined_itself && other.name == member.name);
            self.removed.insert(member.id, is_temporary || is_displaced);
        }
        for member in self.by_id.values_mut() {
            member.replaces = member.replaces.filter(is_member);
        }
        Some((pending.origin, Ok(pending.member)))
    }

    /// Checks a request and returns its plan. A request that needs no leader takes effect here.
    fn plan(
        &mut self,
        change: &MemberChange,
        cluster: ClusterId,
        index: Index,
    ) -> Result<ChangePlan, MemberRejection> {
        let id = match *change {
            MemberChange::Invite(ref invite) => return self.plan_invite(invite, cluster, index),
            MemberChange::SetVoters { count } => {
                self.set_target_voters(count, index);
                return Ok(ChangePlan::Done(NodeId::default()));
            }
            MemberChange::SwapAddress { id, ref old, ref new } => {
                return self.swap_address(id, old, new, index);
            }
            MemberChange::MoveVotes { version, ref promoted, ref demoted } => {
                return Ok(self.plan_votes(version, promoted, demoted));
            }
            MemberChange::Remove { id } if self.is_removed(id) => {
                self.removed.insert(id, false);
                return Ok(ChangePlan::Done(id));
            }
            MemberChange::Bind { id, .. }
            | MemberChange::Promote { id }
            | MemberChange::MarkStandby { id }
            | MemberChange::Demote { id }
            | MemberChange::Remove { id }
            | MemberChange::Evict { id }
            | MemberChange::Leave { id }
            | MemberChange::Expire { id, .. }
            | MemberChange::Move { id, .. }
            | MemberChange::CheckStop { id } => id,
        };
        if let MemberChange::Bind { name, .. } = change {
            self.check_name(id, name)?;
        }
        let steps = self.plan_steps(change, id, index)?;
        Ok(steps.map_or(ChangePlan::Done(id), |steps| ChangePlan::Steps(id, steps)))
    }

    /// Plans a [`MemberChange::MoveVotes`]. An outdated or invalid one changes nothing.
    fn plan_votes(&self, version: Index, promoted: &[NodeId], demoted: &[NodeId]) -> ChangePlan {
        let is_valid = version == self.version
            && promoted.iter().all(|id| self.get(*id).is_some_and(Member::is_candidate))
            && demoted.iter().all(|id| self.get(*id).is_some_and(|member| !member.learner))
            && (demoted.len() < self.voter_count() || demoted.len() == promoted.len());
        match promoted.first().or(demoted.first()) {
            Some(&id) if is_valid => ChangePlan::Steps(id, self.vote_steps(promoted, demoted)),
            _ => ChangePlan::Done(NodeId::default()),
        }
    }

    /// Returns the configuration steps that promote `promoted` and demote `demoted`. If a promoted
    /// member replaces another member, the steps also remove the replaced member.
    ///
    /// A sole voter is not removed here: it is the leader, and keeps its vote until it can
    /// transfer its leadership.
    fn vote_steps(&self, promoted: &[NodeId], demoted: &[NodeId]) -> Vec<ConfStep> {
        let may_go = |id: &NodeId| self.iter().any(|other| !other.learner && other.id != *id);
        let replaced = promoted.iter().filter_map(|id| self.get(*id)?.replaces);
        let removals = replaced.filter(may_go).map(ConfStep::Remove);
        let demotions = demoted.iter().copied().map(ConfStep::Learner);
        promoted.iter().copied().map(ConfStep::Voter).chain(demotions).chain(removals).collect()
    }

    fn swap_address(
        &mut self,
        id: NodeId,
        old: &str,
        new: &str,
        index: Index,
    ) -> Result<ChangePlan, MemberRejection> {
        if self.get(id).ok_or(MemberRejection::NotFound(id))?.address == old && old != new {
            self.check_address(id, new)?;
            if let Some(member) = self.by_id.get_mut(&id) {
                new.clone_into(&mut member.address);
            }
            self.version = index;
        }
        Ok(ChangePlan::Done(id))
    }

    /// Returns the configuration steps for `change` of member `id`, or `None` if it is already
    /// done.
    fn plan_steps(
        &mut self,
        change: &MemberChange,
        id: NodeId,
        index: Index,
    ) -> Result<Option<Vec<ConfStep>>, MemberRejection> {
        let voters: Vec<_> =
            self.iter().filter(|member| !member.learner).map(|member| member.id).collect();
        let member = self.by_id.get_mut(&id).ok_or(MemberRejection::NotFound(id))?;
        Ok(match *change {
            MemberChange::Demote { .. }
            | MemberChange::Remove { .. }
            | MemberChange::Evict { .. }
            | MemberChange::Leave { .. }
            | MemberChange::CheckStop { .. }
                if voters == [id] =>
            {
                return Err(MemberRejection::LastVoter(member.name.clone()));
            }
            MemberChange::Bind { incarnation, ref name, .. } if member.incarnation.is_none() => {
                if member.name.is_empty() {
                    member.name.clone_from(name);
                }
                member.incarnation = Some(incarnation);
                self.version = index;
                None
            }
            MemberChange::Promote { .. } if member.learner && member.candidacy.never_votes => {
                return Err(MemberRejection::NeverVotes(member.name.clone()));
            }
            MemberChange::Promote { .. } if member.learner => Some(self.vote_steps(&[id], &[])),
            MemberChange::MarkStandby { .. }
                if member.is_joining() && member.incarnation.is_some() =>
            {
                member.is_standby = true;
                self.version = index;
                None
            }
            MemberChange::Demote { .. } if member.learner => {
                if !member.stays_learner {
                    member.stays_learner = true;
                    member.is_standby = false;
                    self.version = index;
                }
                None
            }
            MemberChange::Demote { .. } => Some(vec![ConfStep::Learner(id)]),
            MemberChange::Evict { .. } if !member.learner => None,
            MemberChange::Remove { .. }
            | MemberChange::Evict { .. }
            | MemberChange::Leave { .. } => Some(vec![ConfStep::Remove(id)]),
            MemberChange::Expire { invited_at, .. } => {
                let is_unused = member.incarnation.is_none() && member.invited_at == invited_at;
                is_unused.then(|| vec![ConfStep::Remove(id)])
            }
            MemberChange::Move { ref address, .. } if *address != member.address => {
                self.check_address(id, address)?;
                Some(Vec::new())
            }
            MemberChange::CheckStop { .. } if !member.learner => Some(Vec::new()),
            _ => None,
        })
    }

    fn plan_invite(
        &mut self,
        invite: &InviteCommand,
        cluster: ClusterId,
        index: Index,
    ) -> Result<ChangePlan, MemberRejection> {
        let earlier =
            self.iter().find(|member| self.is_result_of(invite, member)).map(|member| member.id);
        if let Some(id) = earlier {
            if let Some(member) = self.by_id.get_mut(&id)
                && member.incarnation.is_none()
            {
                // Repeating an unused invitation restarts the time until it expires.
                member.invited_at = index;
            }
            return Ok(ChangePlan::Done(id));
        }

        let replaced = invite.replaces.map(|id| self.get(id).ok_or(MemberRejection::NotFound(id)));
        let replaced = replaced.transpose()?;
        // Make ids look random, so that a mistyped id does not match another member.
        let derived = (cluster.get() ^ index.get()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let new = Member {
            id: self.unused_id(invite.joining.map_or(derived, |(id, _)| id.get())),
            name: invite.name.clone(),
            address: invite.address.clone(),
            incarnation: invite.joining.map(|(_, incarnation)| incarnation),
            learner: true,
            has_joined_itself: invite.joining.is_some(),
            has_predecessor: replaced.is_some_and(|old| old.name == invite.name),
            invited_at: index,
            // A member that replaces a learner inherits that learner's `stays_learner` and
            // `replaces`.
            stays_learner: replaced.map_or(invite.stays_learner, |old| old.stays_learner),
            replaces: replaced
                .and_then(|old| if old.learner { old.replaces } else { Some(old.id) }),
            ..Member::default()
        };

        // Remove a learner at once if the new member replaces it, or if it was invited earlier to
        // replace the same voter. This is safe because learners do not count for the quorum.
        let (dropped, kept): (Vec<_>, Vec<_>) = self.iter().partition(|other| {
            let is_rival = other.replaces.is_some() && other.replaces == new.replaces;
            other.learner && (Some(other.id) == invite.replaces || is_rival)
        });
        check_room(&new, &kept, invite.replaces.is_some())?;
        let removals = dropped.iter().map(|member| ConfStep::Remove(member.id));
        let steps = [ConfStep::Learner(new.id)].into_iter().chain(removals).collect();
        Ok(ChangePlan::Invite(new, steps))
    }

    /// Returns whether `member` was added by an earlier request equal to `invite`.
    fn is_result_of(&self, invite: &InviteCommand, member: &Member) -> bool {
        (&member.name, &member.address) == (&invite.name, &invite.address)
            && match (invite.joining, invite.replaces) {
                (Some((_, incarnation)), _) => member.incarnation == Some(incarnation),
                (None, Some(old)) => member.replaces == Some(old) || self.is_removed(old),
                (None, None) => {
                    (member.incarnation, member.replaces) == (None, None)
                        && member.stays_learner == invite.stays_learner
                }
            }
    }

    /// Returns the first id, counting up from `id`, that no member has ever had.
    fn unused_id(&self, mut id: u64) -> NodeId {
        while id == 0 || self.get(NodeId::new(id)).is_some() || self.is_removed(NodeId::new(id)) {
            id = id.wrapping_add(1);
        }
        NodeId::new(id)
    }

    /// Fails if the member `id` has no name yet, and another member is already called `name`.
    fn check_name(&self, id: NodeId, name: &str) -> Result<(), MemberRejection> {
        let is_unnamed = self.get(id).is_some_and(|member| member.name.is_empty());
        match self.iter().find(|other| is_unnamed && other.id != id && other.name == name) {
            Some(other) => Err(MemberRejection::NameInUse { id: other.id, name: name.to_owned() }),
            None => Ok(()),
        }
    }

    /// Checks that the member `id` can move to `address`. Fails if another member has that address.
    ///
    /// The address of a pending invitation or move also counts as taken. A member and its
    /// replacement may share an address.
    fn check_address(&self, id: NodeId, address: &str) -> Result<(), MemberRejection> {
        let own = self.get(id);
        let invited = self.pending.iter().flat_map(|pending| &pending.invited);
        let moving = self.pending.as_ref().and_then(|pending| match &pending.change {
            MemberChange::Move { id, address: awaited } if awaited == address => Some(*id),
            _ => None,
        });
        let holder = self.iter().chain(invited).find(|other| {
            let is_replacement =
                other.replaces == Some(id) || own.is_some_and(|own| own.replaces == Some(other.id));
            let has_address = other.address == address || moving == Some(other.id);
            other.id != id && has_address && !is_replacement
        });
        match holder {
            Some(holder) => Err(address_in_use(holder, address)),
            None => Ok(()),
        }
    }
}

/// Fails if `new` has the name or address of one of `others`, or would exceed a member limit.
fn check_room(new: &Member, others: &[&Member], replaces: bool) -> Result<(), MemberRejection> {
    for other in others.iter().filter(|other| Some(other.id) != new.replaces) {
        if other.name == new.name && !new.name.is_empty() {
            return Err(MemberRejection::NameInUse { id: other.id, name: new.name.clone() });
        }
        // A node that joins uninvited has proved that it listens at the address. An invitation
        // identifies its node only by the address, which must therefore be unique.
        if other.address == new.address && !new.has_joined_itself {
            return Err(address_in_use(other, &new.address));
        }
    }
    let limit = if replaces { MAX_LISTED_MEMBERS } else { MAX_MEMBERS };
    if others.len() >= limit {
        return Err(MemberRejection::TooManyMembers(limit));
    }
    // A replacement may always join. For a node that joins uninvited, the leader has already
    // checked `MAX_JOINING`, counting only the joining members that respond.
    if replaces || new.has_joined_itself { Ok(()) } else { check_joining(others.iter().copied()) }
}

/// Fails if `MAX_JOINING` or more of `members` are still joining.
pub fn check_joining<'a>(members: impl Iterator<Item = &'a Member>) -> Result<(), MemberRejection> {
    let name = |member: &Member| {
        if member.name.is_empty() { member.address.clone() } else { member.name.clone() }
    };
    let names: Vec<_> = members.filter(|member| member.is_joining()).map(name).collect();
    if names.len() < MAX_JOINING { Ok(()) } else { Err(MemberRejection::TooManyJoining(names)) }
}

fn address_in_use(holder: &Member, address: &str) -> MemberRejection {
    let name = if holder.name.is_empty() { holder.id.to_string() } else { holder.name.clone() };
    MemberRejection::AddressInUse { name, address: address.to_owned() }
}
