//! The members: whether this node may take part in the cluster, and how the leader changes them.
//!
//! | file | content |
//! |---|---|
//! | `probe.rs` | the messages with which nodes find each other by address |
//! | `search.rs` | this node asks its seeds and silent members, and chooses a cluster |
//! | `joining.rs` | a member answers, and the leader gives a searching node an id |
//! | `founding.rs` | this node begins a new cluster |
//! | `creation.rs` | this node continues as a new member, with a new data directory |
//! | `hello.rs` | members introduce themselves, and say what they know about each other |
//! | `strangers.rs` | what the hellos of a node that is not a member can achieve |
//! | `admission.rs` | what this node concludes from these responses |
//! | `obstacle.rs` | why this node takes no part, in words |
//! | `health.rs` | the leader observes all members for the policy in `autopilot/` |
//! | `changes.rs` | the leader carries out or refuses a requested change |
//! | `upgrade.rs` | the leader raises the format, and this node follows it or halts |
//!
//! The list itself is replicated state: see `state_machine/member.rs`.
//!
//! A node starts outside of consensus. It neither votes nor proposes until it is *admitted*:
//!
//! ```text
//!   empty or damaged ──► searching ── founds, or receives an id ──► creating
//!                            ▲                                         │
//!                            │ an old copy, or removed while away      ▼
//!   has data ──► checking ───┴────── others confirm it ───────────► admitted ──► halted
//! ```
//!
//! Other members can report an old copy or a removal to an admitted node too. It also searches
//! if its state has diverged (`state_checks/`).

mod admission;
mod changes;
mod creation;
mod founding;
mod health;
mod hello;
mod joining;
mod obstacle;
mod probe;
mod search;
mod strangers;
mod upgrade;

pub use self::admission::{Admission, DirectoryState, SearchCause};
pub use self::changes::ChangeCoordinator;
pub use self::creation::{CreatedMember, MemberPlan, OldFiles};
pub use self::founding::{FoundRequest, SecretSeed};
pub use self::health::{MemberHealth, ProgressReport};
pub use self::hello::Hello;
#[cfg(any(test, feature = "internals"))]
pub use self::hello::{HelloReply, Verdict};
#[cfg(any(test, feature = "internals"))]
pub use self::probe::{Answer, JoinRequest, NodeReport, Probe};
pub use self::probe::{Contact, SearchInput, SearchMessage};
#[cfg(any(test, feature = "internals"))]
pub use self::search::MAX_REPORTS;
pub use self::search::Search;
use super::Replica;
use super::io::Input;
use crate::error::Result;

impl Replica {
    /// Adopts the current members, and passes the other ones to the transport.
    pub(super) fn on_members_changed(&mut self) {
        self.adopt_format();
        self.cx.peers.update(self.machine.members());
        self.snapshots.outgoing.retain(|id, _| self.cx.peers.is_member(*id));
        if let Some(own) = self.cx.peers.by_id.get(&self.cx.identity.node) {
            self.admission.address.clone_from(&own.address);
        }
        if self.cx.is_open != self.machine.members().is_open() {
            self.cx.is_open = !self.cx.is_open;
            self.writes.rewind();
        }
        self.cx.publish_peers();
        self.compare_min_voters();
    }

    /// Discards what holds only for one leader in one term.
    pub(super) fn on_leader_changed(&mut self) {
        self.health.on_leader_changed();
        self.end_attempt();
    }

    /// Sends the hellos and probes that are due, and logs a lasting obstacle. Runs once per tick.
    pub(super) fn keep_contact(&mut self) {
        if self.cx.peers.expire_routes(self.cx.now) {
            self.cx.publish_peers();
        }
        self.note_invitations();
        self.send_due_hellos();
        self.advance_search();
        self.report_obstacle();
        self.forget_old_healing();
    }

    pub(super) fn handle_member_input(&mut self, input: MemberInput) -> Result<()> {
        match input {
            MemberInput::Search(input) => self.on_search_input(input),
            MemberInput::Found(request) => self.start_founding(request),
            MemberInput::Created(result) => return self.on_created(result),
            MemberInput::NoRoom(reason) => self.on_no_room(reason),
            MemberInput::Marked => self.admission.is_marking = false,
        }
        Ok(())
    }
}

/// An event that concerns the membership of this node.
#[derive(Debug)]
pub enum MemberInput {
    Search(SearchInput),
    /// A request to found a cluster.
    Found(FoundRequest),
    /// The result of a `CreateMember`. After an error, no file has changed.
    Created(Result<Box<CreatedMember>>),
    /// The disk had no room for a member that joins. The `CreateMember` can be repeated.
    NoRoom(String),
    /// The mark of a `MarkOutdated` or a `MarkDiverged` is durable, or the disk could not store it.
    Marked,
}

impl From<MemberInput> for Input {
    fn from(input: MemberInput) -> Self {
        Self::Member(Box::new(input))
    }
}
