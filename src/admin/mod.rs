//! Shows and manages a running cluster, from its own process or over the port of its clients.
//!
//! A [`Monitor`] describes a node of this process. An [`Admin`] sends requests to one node of
//! another process. Neither needs a quorum to read. The CLI `quorate` and the dashboard of
//! `quorate-tcp` are built on them: see the [guide](crate::guides::administration).
//!
//! ```no_run
//! # async fn example(node: quorate::Node) -> quorate::Result<()> {
//! for alarm in node.monitor().overview().await?.node.alarms {
//!     println!("{}: {}", alarm.problem, alarm.remedy);
//! }
//! # Ok(())
//! # }
//! ```

// `live/` talks to a running node. `stopped/` reads the files of a stopped member or a backup, and
// is public as `quorate::inspect`. Both use the queries in `view.rs` and `locks.rs`.
pub(crate) mod live;
mod locks;
pub(crate) mod stopped;
pub(crate) mod view;

pub use self::live::{
    Admin, ClientSummary, ClientVersion, ConnectionVersion, ContenderSummary, GroupMemberSummary,
    GroupSummary, LockSummary, MemberSummary, Monitor, NodeSummary, Overview, OverviewList,
    QueueSummary, ScheduleSummary, ShardsSummary, WorkerSummary,
};
