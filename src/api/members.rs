//! The public calls that list and change the members.

use std::fmt;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::call::{Call, CallContext, StepsLeft};
use super::encode::encode_unchecked;
use super::retry::LoopMonitor;
use super::watch::{
    Next, Pull, PullResult, WatchEnd, WatchEndState, WatchIter, end_after_error, impl_stream,
};
use crate::api::Store;
use crate::base::ids::{Index, NodeId};
use crate::base::members::{MAX_ADDRESS_BYTES, MAX_MEMBERS, MAX_NAME_BYTES, MemberList};
use crate::config::check_text;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::MemberChanged;
use crate::requests::{read, wait};
use crate::state_machine::{InviteCommand, MemberChange};

/// A handle that lists and changes the members of a cluster: see [`Node::members`].
///
/// With the [autopilot](crate::Config::autopilot), replicas join, move and heal without any of
/// these calls. Every member accepts every call. The cluster carries out one change at a time, and
/// a call returns when its change is complete. Writes continue meanwhile.
/// [Operations](crate::guides::operations) shows how to restart, grow and shrink a cluster, and
/// [recovery](crate::guides::recovery) what to do after a failure.
///
/// ```
/// use quorate::members::MemberRole;
/// use quorate::{Config, LocalNetwork, Node};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path();
/// let network = LocalNetwork::new();
/// let config = Config::new("a", dir.join("a")).bootstrap_if_all_empty(true).autopilot(false);
/// let a = Node::open(config.promotion_delay(Duration::ZERO), network.endpoint()).wait()?;
///
/// let id = a.members().invite("b", "addr-b").wait()?;
/// let config = Config::new("b", dir.join("b")).address("addr-b").seeds(["a"]).autopilot(false);
/// let b = Node::open(config, network.endpoint()).wait()?;
///
/// let mut changes = a.members().watch();
/// while changes.next().wait().unwrap()?.get(id).unwrap().role != MemberRole::Voter {}
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// A change fails like a [write](crate::kv::Put), and [`Error::outcome`] tells whether it may still
/// happen. Every call is safe to repeat. With these errors, nothing has changed:
///
/// - [`MemberNotFound`](ErrorKind::MemberNotFound) if no member has the id.
/// - [`MemberExists`](ErrorKind::MemberExists) if another member has the name or the address.
/// - [`NoQuorum`](ErrorKind::NoQuorum) if the member is the last voter, or if the voters that
///   respond within two election timeouts would have no quorum after the change.
/// - [`is_invalid`](Error::is_invalid) if a name does not have 1 to 255 bytes, or an address 1 to
///   1,024 bytes, or if the cluster has 32 members already.
///
/// [`Node::members`]: crate::Node::members
#[derive(Clone)]
#[doc(alias("Cluster", "membership"))]
pub struct Members {
    store: Store,
}

impl Members {
    pub(crate) fn new(store: Store) -> Self {
        Self { store }
    }

    /// Returns the members. The list contains every change that was complete before the call.
    ///
    /// Like a linearizable read, this needs a quorum.
    #[doc(alias = "MemberList")]
    pub fn list(&self) -> Call<MemberList> {
        Call::new(&self.store, async move |context| {
            context.submit(read::Barrier).await?;
            local_list(&context).await
        })
    }

    /// Returns the members as far as this member knows them. It needs no quorum.
    ///
    /// The list is empty on a new member until it has received a snapshot.
    pub fn list_local(&self) -> Call<MemberList> {
        Call::new(&self.store, async move |context| local_list(&context).await)
    }

    /// Returns a watcher of the list of members.
    pub fn watch(&self) -> MemberWatcher {
        MemberWatcher {
            store: self.store.clone(),
            next_list: MemberWatcher::list_after(&self.store, Index::default()),
            end_state: WatchEndState::default(),
        }
    }

    /// Adds a member for a new node at `address`, and returns the member's id.
    ///
    /// The node needs an empty directory, exactly this [address](crate::Config::address), and a
    /// [seed](crate::Config::seeds) through which it searches for the cluster. The invitation
    /// expires after [`invitation_ttl`](crate::Config::invitation_ttl).
    ///
    /// The new member is a learner: it receives all data, but does not count for the quorum. A
    /// member that never starts therefore does no harm. Without the autopilot, the Raft leader
    /// promotes the member to a voter once the member has kept up for
    /// [`promotion_delay`](crate::Config::promotion_delay). With the autopilot, the member becomes
    /// a voter or a standby like every other replica.
    ///
    /// `name` may be empty. The member then gets the name from its [`Config`](crate::Config) when
    /// it starts. If another member has that name, the new node waits and reports the conflict.
    ///
    /// Until the member has started, repeating the call returns the same id and restarts the
    /// invitation's expiry timer. At most two members can join at the same time: the call for a
    /// third one fails with [`Overloaded`](ErrorKind::Overloaded).
    #[doc(alias = "MemberAdd")]
    pub fn invite(&self, name: impl Into<String>, address: impl Into<String>) -> Call<NodeId> {
        self.add(InviteCommand {
            name: name.into(),
            address: address.into(),
            ..InviteCommand::default()
        })
    }

    /// Like [`invite`](Self::invite), but the member stays a learner until it is
    /// [promoted](Self::promote).
    #[doc(alias = "MemberAddAsLearner")]
    pub fn invite_learner(
        &self,
        name: impl Into<String>,
        address: impl Into<String>,
    ) -> Call<NodeId> {
        self.add(InviteCommand {
            name: name.into(),
            address: address.into(),
            stays_learner: true,
            ..InviteCommand::default()
        })
    }

    /// Adds a member that replaces `old`, and returns its id. See [`invite`](Self::invite).
    ///
    /// The new member joins as a learner. A single change then makes it a voter and removes `old`.
    /// The quorum therefore never grows, and `old` may be down the whole time. The new member may
    /// have the name and the address of the old one. It always has a new id, and needs an empty
    /// directory.
    ///
    /// A member has only one replacement at a time. A call with a different name or address
    /// withdraws the earlier replacement. Repeating the same call returns the same member again. If
    /// `old` is a learner, it is removed immediately.
    pub fn replace(
        &self,
        old: NodeId,
        name: impl Into<String>,
        address: impl Into<String>,
    ) -> Call<NodeId> {
        self.add(InviteCommand {
            name: name.into(),
            address: address.into(),
            replaces: Some(old),
            ..InviteCommand::default()
        })
    }

    /// Removes a member permanently, or withdraws its invitation.
    ///
    /// If the member is the Raft leader, it transfers its leadership first. The member's node then
    /// halts, and calls on that node fail with [`is_removed`](Error::is_removed). Removing the same
    /// member again succeeds. With the autopilot, the removed replica can still join as a new
    /// member, but only with an empty directory.
    #[doc(alias = "MemberRemove")]
    pub fn remove(&self, id: NodeId) -> Call<()> {
        Call::new(&self.store, async move |context| {
            let is_own = context.store.info().member == id;
            match change(&context, MemberChange::Remove { id }).await {
                Ok(_) => Ok(()),
                // This member has removed itself. It learns of the removal only from a reply that
                // halts the member, so this error means success.
                Err(error) if is_own && error.is_removed() => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    /// Demotes a voter to a learner. The member stays a learner until it is
    /// [promoted](Self::promote).
    ///
    /// If the member is the Raft leader, it transfers its leadership first. If it is already a
    /// learner, this call only prevents its promotion.
    pub fn demote(&self, id: NodeId) -> Call<()> {
        self.change(MemberChange::Demote { id })
    }

    /// Promotes a learner to a voter now. Does nothing if the member is already a voter.
    ///
    /// Fails with [`Unavailable`](ErrorKind::Unavailable) if the learner does not catch up within
    /// two election timeouts. Fails with [`is_invalid`](Error::is_invalid) if the learner is
    /// configured [never to vote](crate::Config::may_vote).
    ///
    /// The autopilot keeps the number of voters constant. After the promotion, it therefore makes
    /// another voter a standby, unless that would leave the zones uneven, or the promoted member
    /// has the lowest [priority](crate::Config::voter_priority).
    #[doc(alias = "MemberPromote")]
    pub fn promote(&self, id: NodeId) -> Call<()> {
        self.change(MemberChange::Promote { id })
    }

    /// Changes the address of a member. The member must be running, and must be reachable at the
    /// new address.
    ///
    /// The Raft leader tries the address first. If the member does not respond there within two
    /// election timeouts, the call fails with [`Unavailable`](ErrorKind::Unavailable). The other
    /// voters must have a quorum meanwhile, so you can change a voter's address only if there are
    /// at least three voters.
    ///
    /// If you restart the member anyway, you can instead set the new address in its
    /// [`Config::address`](crate::Config::address). That setting takes effect at every start.
    #[doc(alias = "MemberUpdate")]
    pub fn set_address(&self, id: NodeId, address: impl Into<String>) -> Call<()> {
        let address = address.into();
        Call::new(&self.store, async move |context| {
            check_argument("the address", &address, MAX_ADDRESS_BYTES)?;
            change(&context, MemberChange::Move { id, address }).await?;
            Ok(())
        })
    }

    /// Changes the address of a member from `old` to `new`, without trying the new one.
    ///
    /// Returns whether the member has the address `new` afterwards. If its address is not `old`,
    /// nothing changes. Unlike [`set_address`](Self::set_address), this works for a member that is
    /// down or only invited, and for any number of voters.
    ///
    /// **A wrong address cuts the member off, and can cost the quorum.** The cluster then cannot
    /// undo the change, until the member starts with a [`Config::address`](crate::Config::address).
    /// If the transport accepts lists, first add the new address, and remove the old one later:
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node, id: quorate::NodeId) -> quorate::Result<()> {
    /// let old = "10.0.0.1:7000";
    /// let both = "10.0.0.1:7000,10.0.0.9:7000";
    /// assert!(node.members().compare_and_set_address(id, old, both).await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn compare_and_set_address(
        &self,
        id: NodeId,
        old: impl Into<String>,
        new: impl Into<String>,
    ) -> Call<bool> {
        let old = old.into();
        let new = new.into();
        Call::new(&self.store, async move |context| {
            check_argument("the old address", &old, MAX_ADDRESS_BYTES)?;
            check_argument("the address", &new, MAX_ADDRESS_BYTES)?;
            change(&context, MemberChange::SwapAddress { id, old, new: new.clone() }).await?;
            Ok(local_list(&context).await?.get(id).is_some_and(|member| member.address == new))
        })
    }

    /// Changes the number of [voters](crate::Config::voters) of the cluster, from 1 to 32.
    ///
    /// The autopilot then promotes standbys, or makes voters standbys. The call does not wait for
    /// that. Change the setting of the replicas too, or they warn.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// node.members().set_voters(5).await
    /// # }
    /// ```
    pub fn set_voters(&self, count: usize) -> Call<()> {
        Call::new(&self.store, async move |context| {
            if !(1..=MAX_MEMBERS).contains(&count) {
                let text = format!("voters is {count}: it must be 1 to {MAX_MEMBERS}");
                return Err(Error::invalid(text));
            }
            change(&context, MemberChange::SetVoters { count }).await?;
            Ok(())
        })
    }

    /// Returns whether a member can stop now while the cluster keeps its quorum.
    ///
    /// The result is true if a quorum of the other voters acknowledges a new log entry. That shows
    /// that they are running and have caught up. One of them must also have working links to a
    /// quorum, so that it can win an election. A negative result can take two election timeouts.
    ///
    /// The result reserves nothing. If several processes may stop members at the same time, they
    /// must take turns, for example with a [lock](crate::Store::lock).
    pub fn may_stop(&self, id: NodeId) -> Call<bool> {
        Call::new(&self.store, async move |context| {
            match change(&context, MemberChange::CheckStop { id }).await {
                Ok(_) => Ok(true),
                Err(error) if error.kind() == ErrorKind::NoQuorum => Ok(false),
                Err(error) => Err(error),
            }
        })
    }

    fn change(&self, request: MemberChange) -> Call<()> {
        Call::new(&self.store, async move |context| {
            change(&context, request).await?;
            Ok(())
        })
    }

    fn add(&self, invite: InviteCommand) -> Call<NodeId> {
        Call::new(&self.store, async move |context| {
            if !invite.name.is_empty() || invite.replaces.is_some() {
                check_argument("the name", &invite.name, MAX_NAME_BYTES)?;
            }
            check_argument("the address", &invite.address, MAX_ADDRESS_BYTES)?;
            change(&context, MemberChange::Invite(invite)).await
        })
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members").finish_non_exhaustive()
    }
}

/// A stream of the lists of members: see [`Members::watch`].
///
/// The first item is this member's current list, as soon as the member has one. Each further item
/// has a higher [`version`](MemberList::version). A slow reader skips to the newest list.
///
/// The watcher is a [`Stream`](futures_core::Stream), and [`into_iter`](IntoIterator::into_iter)
/// returns a blocking iterator. It ends only with an [error that ends loops](crate::role#errors).
///
/// ```no_run
/// # async fn example(node: quorate::Node) -> quorate::Result<()> {
/// let mut changes = node.members().watch();
/// while let Some(list) = changes.next().await {
///     println!("there are {} members", list?.members.len());
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "a watcher ends when it is dropped"]
pub struct MemberWatcher {
    store: Store,
    next_list: StepsLeft<MemberList>,
    end_state: WatchEndState,
}

impl MemberWatcher {
    /// Returns a future for the next list. The future yields `None` after the watcher has ended.
    ///
    /// Await the future, or block with [`wait`](Next::wait). Dropping the future loses no item.
    #[expect(clippy::should_implement_trait, reason = "returns a future, as for streams")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }

    /// Blocks until the next list arrives. Returns `None` if the timeout expires before.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the watcher has ended.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<MemberList>, WatchEnd> {
        self.pull_timeout(timeout)
    }

    /// Returns the steps that wait for a list with a version above `seen`, and retry after errors.
    fn list_after(store: &Store, seen: Index) -> StepsLeft<MemberList> {
        let store = store.clone();
        StepsLeft::new(async move {
            let mut retry = LoopMonitor::of_reader(&store, "watcher of members".to_owned()).retry();
            loop {
                match changed_list(&store, seen).await {
                    Ok(list) => return Ok(list),
                    Err(error) => retry.pause_after(error).await?,
                }
            }
        })
    }
}

impl Pull for MemberWatcher {
    type Item = MemberList;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<MemberList> {
        match self.next_list.poll(&mut Context::from_waker(waker.unwrap_or(Waker::noop()))) {
            Poll::Ready(Ok(list)) => {
                self.next_list = Self::list_after(&self.store, list.version);
                PullResult::Item(list)
            }
            Poll::Ready(Err(error)) => PullResult::End(end_after_error(&self.store, error)),
            Poll::Pending => PullResult::Pending,
        }
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

impl_stream!(MemberWatcher, MemberList);

impl fmt::Debug for MemberWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberWatcher").finish_non_exhaustive()
    }
}

/// Creates a call that waits until this member has a list with a version above `seen`.
pub(super) fn changed_list(store: &Store, seen: Index) -> Call<MemberList> {
    let changed = Call::new(store, async move |context| {
        context.store.start(wait::MembersChange { after: seen }, Duration::MAX)?.await?;
        local_list(&context).await
    });
    changed.waits_until("the members changed")
}

/// Requests a membership change, and returns the id of the affected member.
async fn change(context: &CallContext, change: MemberChange) -> Result<NodeId> {
    let MemberChanged(id) = context.submit(encode_unchecked(Box::new(change))?).await?;
    Ok(id)
}

async fn local_list(context: &CallContext) -> Result<MemberList> {
    Ok(*context.submit(read::Members).await?)
}

fn check_argument(what: &str, value: &str, max_bytes: usize) -> Result<()> {
    check_text(what, value, max_bytes).map_err(|error| Error::invalid(error.to_string()))
}
