//! The members: whether this node may take part in the cluster, and how the leader changes them.
//!
//! | file | content |
//! |---|---|
//! | `hello.rs` | nodes introduce themselves, and say what they know about each other |
//! | `strangers.rs` | what a node that is not a member can achieve and learn |
//! | `admission.rs` | what this node concludes from these responses |
//! | `founding.rs` | the founders of a new cluster agree on their data directories |
//! | `health.rs` | the leader measures all members, reports this, and promotes learners |
//! | `changes.rs` | the leader carries out or refuses a requested change |
//!
//! The list itself is replicated state: see `state_machine/member.rs`.
//!
//! A node starts outside of consensus. It neither votes nor proposes until it is *admitted*:
//!
//! ```text
//!   new cluster ──► founding ── all founders agree ──────────────┐
//!                                                                ▼
//!   has data, or invited ──► checking ── others confirm it ──► admitted ──► removed: halts
//!                               ▲                                │
//!                               └── rejoins with a new id ◄── data lost ──► halts
//! ```
//!
//! Other members can report lost data or a removal in every stage.

mod admission;
mod changes;
mod founding;
mod health;
mod hello;
mod strangers;

pub use self::admission::Admission;
pub use self::changes::ChangeCoordinator;
pub use self::health::{MemberHealth, ProgressReport};
pub use self::hello::Hello;
#[cfg(any(test, feature = "internals"))]
pub use self::hello::{HelloReply, Verdict};
use super::Replica;

impl Replica {
    /// Adopts the current members, and passes the other ones to the transport.
    pub(super) fn on_members_changed(&mut self) {
        self.cx.peers.update(self.machine.members());
        self.snapshots.outgoing.retain(|id, _| self.cx.peers.is_member(*id));
        if let Some(own) = self.cx.peers.by_id.get(&self.cx.identity.node) {
            self.admission.address.clone_from(&own.address);
        }
        self.cx.publish_peers();
    }

    /// Discards what holds only for one leader in one term.
    pub(super) fn on_leader_changed(&mut self) {
        self.health.on_leader_changed();
        self.end_attempt();
    }
}
