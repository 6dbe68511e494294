//! Calls that manage the cluster: its Raft leader, its format, and the readiness of a member.

use std::time::Duration;

use super::call::{Call, CallContext};
use super::encode::encode_unchecked;
use super::members::changed_list;
use super::retry::pause;
use crate::api::{Members, Store};
use crate::base::format::Format;
use crate::base::ids::NodeId;
use crate::base::members::{MemberList, MemberRole};
use crate::base::time::{Instant, timeouts};
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::RaiseFormat;
use crate::requests::{control, read, stopping_error};

/// Creates a call that transfers the leadership to another member.
pub(crate) fn transfer_leader(store: &Store, to: NodeId) -> Call<()> {
    Call::new(store, async move |context| {
        context.submit(control::Transfer { to, is_explicit: true }).await
    })
}

/// Implements [`Node::raise_format`](crate::Node::raise_format).
pub(crate) fn raise_format(store: &Store, wanted: Format) -> Call<()> {
    Call::new(store, async move |context| {
        let store = &context.store;
        let limits = store.backend_limits();
        if !limits.formats.contains(wanted) {
            let text = format!("the format is {wanted}: this release has {}", limits.formats);
            return Err(Error::invalid(text));
        }
        let deadline = store.now().after(context.request_timeout());
        loop {
            context.submit(read::Barrier).await?;
            let before = store.info().format;
            if before >= wanted {
                return Ok(());
            }
            let lacking = members_without(&*context.submit(read::Members).await?, wanted);
            if lacking.is_empty() {
                context.submit(encode_unchecked(RaiseFormat { format: before.next() })?).await?;
                // The format stays if a rollback or a change of the members has come first.
                if store.info().format > before {
                    continue;
                }
            }

            // A member that has just started may not have announced its formats yet.
            let left = deadline.since(store.now());
            if left.is_zero() {
                let reason = if lacking.is_empty() {
                    "the members are changing: retry".to_owned()
                } else {
                    format!("upgrade {}, or remove max_format", lacking.join(", "))
                };
                let text = format!("the deadline passed before the format was {wanted}: {reason}");
                return Err(Error::new(ErrorKind::Timeout, text));
            }
            pause(store, left.min(timeouts::MEMBER_POLL.of(limits.election_timeout))).await?;
        }
    })
}

/// Returns the quoted names of the members that have a data directory, and lack `format`.
fn members_without(list: &MemberList, format: Format) -> Vec<String> {
    let bound = list.members.iter().filter(|member| member.role != MemberRole::Invited);
    let lacking = bound.filter(|member| !member.formats.is_some_and(|own| own.contains(format)));
    lacking.map(|member| format!("{:?}", member.name)).collect()
}

/// Creates a call that waits until a member is ready.
pub(crate) fn wait_ready(store: &Store, timeout: Duration) -> Call<()> {
    let wait = Call::new(store, async move |context| wait_until_ready(&context, timeout).await);
    wait.timeout(timeout)
}

/// Implements [`Node::check_readiness`](crate::Node::check_readiness).
pub(crate) fn check_readiness(store: &Store, timeout: Duration) -> Call<()> {
    let check = Call::new(store, async move |context| {
        wait_until_ready(&context, timeout).await?;
        if context.store.backend().has_room_only_elsewhere() {
            let text = "the disk of this member is full, and a quorum has room: use another \
                        member, and free the disk";
            return Err(Error::new(ErrorKind::NoSpace, text));
        }
        Ok(())
    });
    check.timeout(timeout)
}

async fn wait_until_ready(context: &CallContext, timeout: Duration) -> Result<()> {
    let deadline = context.store.now().after(timeout);
    check_not_stopping(&context.store)?;
    context.submit(read::Probe).await?;
    wait_for_final_role(&context.store, deadline).await?;
    check_not_stopping(&context.store)
}

/// Implements [`Node::begin_stop`](crate::Node::begin_stop).
pub(crate) fn begin_stop(store: &Store) {
    store.backend().caller_state().stopping.set();
    // This fails only if the node has ended, and then nothing is left to announce.
    let _ = store.start(control::BeginStop, Duration::MAX);
}

fn check_not_stopping(store: &Store) -> Result<()> {
    store.check_open()?;
    if store.backend().is_stopping() { Err(stopping_error()) } else { Ok(()) }
}

/// Waits until this member is a voter, or the cluster does not need its vote. Also waits for
/// the end of a stall, during which a quorum still confirms reads.
async fn wait_for_final_role(store: &Store, deadline: Instant) -> Result<()> {
    let members = Members::new(store.clone());
    loop {
        let list = members.list_local().await?;
        let own = list.get(store.info().member);
        let stall = list.stall_obstacle(store.info().member);
        if stall.is_none() && own.is_some_and(|own| own.has_final_role) {
            return Ok(());
        }

        let left = deadline.since(store.now());
        if left.is_zero() {
            let reason = stall.unwrap_or_else(|| match own.and_then(|own| own.promotion_delay) {
                Some(delay) => format!("it {delay}"),
                None => "it waits for a change of the members".to_owned(),
            });
            let text = format!(
                "the deadline passed before this member was ready: {reason}: do not \
                 stop another member yet"
            );
            return Err(Error::new(ErrorKind::Timeout, text));
        }

        // Read the list again after a short interval even if its version stays the same, because
        // the leader's reports about a standby do not change the version.
        let interval = left.min(timeouts::MEMBER_POLL.of(store.backend_limits().election_timeout));
        if let Err(error) = changed_list(store, list.version).timeout(interval).await
            && error.kind() != ErrorKind::Timeout
        {
            return Err(error);
        }
    }
}
