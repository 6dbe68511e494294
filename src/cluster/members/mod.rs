//! The members: whether this node may take part in the cluster, and how the leader changes them.
//!
//! | file | content |
//! |---|---|
//! | `probe.rs` | the messages with which nodes find each other by address |
//! | `plan.rs` | the identity and the first state of a new member |
//! | `hello.rs` | members introduce themselves, and say what they know about each other |
//! | `strangers.rs` | what the hellos of a node that is not a member can achieve |
//! | `admission.rs` | what this node concludes from the replies to its hellos |
//! | `health.rs` | the leader observes all members |
//! | `lag.rs` | for how long a voter has lacked committed entries |
//! | `links.rs` | links that lose only large messages, and cut links between followers |
//! | `echoes.rs` | the round trips between the members that can vote |
//! | `fitness.rs` | how well each member could lead or vote, compared with the leader |
//! | `stability.rs` | how stable the members with a higher priority are |
//! | `autopilot/` | the policy that derives changes of the members from these observations |
//! | `report.rs` | the leader reports its observations; whether a member is ready, or may close |
//! | `changes.rs` | the leader carries out or refuses a requested change |
//! | `served_time.rs` | the hour for which each member serves before the format rises |
//! | `upgrade.rs` | the leader raises the format, and this node follows it or halts |
//!
//! The list itself is replicated state: see `state_machine/members/mod.rs`.

mod admission;
pub mod autopilot;
mod changes;
mod echoes;
mod fitness;
mod health;
mod hello;
mod lag;
mod links;
mod plan;
mod probe;
mod report;
mod served_time;
mod stability;
mod strangers;
mod upgrade;

pub use self::admission::{Admission, ReplicaEnd};
pub use self::changes::{ChangeCoordinator, ChangeHandler};
pub use self::echoes::Echo;
#[cfg(test)]
pub use self::echoes::EchoReport;
#[cfg(test)]
pub use self::fitness::Fitness;
pub use self::fitness::{Standing, Standings};
pub use self::health::{HealthHandler, MemberHealth};
pub use self::hello::{Hello, HelloHandler};
#[cfg(any(test, feature = "internals"))]
pub use self::hello::{HelloReply, Verdict};
pub use self::links::LinkReport;
pub use self::plan::{BootstrapRequest, CreatedMember, MemberPlan, OldFiles, SecretSeed};
pub use self::probe::{
    AcknowledgedEntry, Answer, Contact, JoinRequest, MAX_REASON_BYTES, NodeReport, OldData, Probe,
    SearchInput, SearchMessage, outdated_proof, removal_proof,
};
pub use self::report::{CloseDelay, ProgressReport, ReportedMembers};
#[cfg(any(test, feature = "internals"))]
pub use self::served_time::RISE_MINUTES;
pub use self::served_time::describe_rise;
pub use self::stability::StabilityReport;
use super::io::Input;
use crate::error::Result;

/// An event that concerns the membership of this node.
#[derive(Debug)]
pub enum MemberInput {
    Search(SearchInput),
    /// A request to bootstrap a cluster.
    Bootstrap(BootstrapRequest),
    /// The result of a `CreateMember`. After an error, no file has changed.
    Created(Result<Box<CreatedMember>>),
    /// The disk had no room for the files of a joining member, or unmerged files are in the way.
    /// The `CreateMember` can be repeated.
    NoRoom(String),
    /// An `Output::MarkOutdated`, `MarkDiverged` or `MarkForked` has finished: its marker is
    /// durable, or the disk could not store it.
    Marked,
    /// The lost data directory is back, and has every log write that was reported as durable.
    DirectoryReturned,
}

impl From<MemberInput> for Input {
    fn from(input: MemberInput) -> Self {
        Self::Member(Box::new(input))
    }
}
