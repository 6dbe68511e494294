//! Notes the sessions that end by a tick while they hold something, so that a member can log them.
//!
//! The holder cannot log this itself, because it has usually crashed or is cut off.

use std::time::Duration;

use bytes::Bytes;

use super::StateMachine;
use super::holder_keys::entry_member;
use super::wait_queues::queue_directory;
use crate::base::ids::LeaseId;
use crate::state_machine::Effect;

/// The maximum number of locks and elections that are named for one session.
const MAX_NAMED: usize = 5;

/// A session that has held locks or leaderships until a tick has deleted its lease.
#[derive(Clone, Debug)]
pub struct ExpiredHolder {
    pub lease: LeaseId,
    /// The TTL if it has passed, or `None` if the lease has ended with its process.
    pub passed_ttl: Option<Duration>,
    /// The name of the member on which the session ran, unless it ran on a client.
    pub member: Option<String>,
    /// The name and the address of its client, or empty.
    pub client: Bytes,
    pub address: Bytes,
    /// The directories of the first wait queues in which it was a holder.
    pub held: Vec<Bytes>,
    /// The number of further such queues.
    pub further_held: usize,
}

impl StateMachine {
    /// Sets whether the next entries report the attempts of jobs and the holders that expire.
    pub fn set_reporting(&mut self, is_enabled: bool) {
        self.jobs.is_reporting = is_enabled;
        self.is_reporting = is_enabled;
    }

    /// Notes what the lease `id` holds.
    ///
    /// Call this before a tick deletes any lease, because a deletion lets the next waiter in.
    pub(super) fn note_expiry(&mut self, id: LeaseId) {
        let leases = &self.state.leases;
        let Some(lease) = leases.get(id).filter(|_| self.is_reporting) else { return };
        // Examine no more keys than one entry deletes. Reserved keys are the last of their scope.
        let keys = lease.keys().rev().take(self.limits.max_changes);
        let mut held =
            Vec::from_iter(keys.filter(|key| leases.wait_queues.start_of(key).is_some()));
        held.reverse();
        let Some(first) = held.first() else { return };

        // A client can put the id of any member into its key.
        let member = entry_member(first).filter(|_| lease.owner.is_empty());
        let member = member.and_then(|id| self.state.members.get(id));
        let directory = |key: &&[u8]| queue_directory(&Bytes::copy_from_slice(key));
        let holder = ExpiredHolder {
            lease: id,
            passed_ttl: (!leases.is_alive(lease)).then(|| Duration::from_millis(lease.ttl)),
            member: member.map(|member| member.name.clone()),
            client: lease.owner.clone(),
            address: lease.address.clone(),
            held: held.iter().take(MAX_NAMED).map(directory).collect(),
            further_held: held.len().saturating_sub(MAX_NAMED),
        };
        self.effects.push(|| Effect::HolderExpired(Box::new(holder)));
    }
}
