//! The frames of the link of an administrator. Each link carries one request.
//!
//! ```text
//!   administrator                       node
//!   ClientFrame::Administer  ────────►
//!                            ◄────────  MemberFrame: accepted, or refused
//!   AdminRequest             ────────►  checks the number of calls, and the access
//!                            ◄────────  Ready          only for an upload
//!   Data, Data, ..           ────────►
//!                            ◄────────  results, and then Done or Failed
//! ```

use bytes::Bytes;

use super::{ClientSummary, ClientVersion, ConnectionVersion, NodeSummary, Overview, OverviewList};
use crate::admin::stopped::{StateQuery, StateRow};
use crate::base::codec::impl_encode;
use crate::base::format::{Format, FormatRise};
use crate::base::ids::{NodeId, Revision};
use crate::error::Error;
use crate::node::Backup;

/// The maximum number of backup bytes in one frame.
pub(super) const DATA_BYTES: usize = 32 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    Summary,
    Overview,
    Query(StateQuery),
    Backup,
    /// Creates a new cluster.
    Bootstrap {
        /// The size of the backup that will be uploaded for it, if any.
        upload_bytes: Option<u64>,
        above_revision: Revision,
    },
    RemoveMember(NodeId),
    SetVoters(usize),
    TransferLeader(NodeId),
    /// Makes a backup without the values that are lost. A row names each of their keys.
    Salvage,
    Clients,
    /// A member of the first release fails to decode this request, and says so.
    DashboardUrl,
    /// A member of the first release fails to decode this request too.
    List(OverviewList),
    /// A member of the first two releases fails to decode this request and the following ones.
    ClientsWithVersions,
    FormatRise,
    RaiseFormat(Format),
}

impl_encode!(enum AdminRequest {
    1: Summary,
    2: Overview,
    3: Query(query),
    4: Backup,
    5: Bootstrap { upload_bytes, above_revision },
    6: RemoveMember(id),
    7: SetVoters(count),
    8: TransferLeader(id),
    9: Salvage,
    10: Clients,
    11: DashboardUrl,
    12: List(list),
    13: ClientsWithVersions,
    14: FormatRise,
    15: RaiseFormat(format),
});

impl AdminRequest {
    /// Describes a request that needs the right to administer, to follow "The client may not".
    pub(super) fn restricted_action(&self) -> Option<String> {
        Some(match self {
            Self::Summary
            | Self::Overview
            | Self::List(_)
            | Self::Query(_)
            | Self::Clients
            | Self::ClientsWithVersions
            | Self::FormatRise => return None,
            Self::Backup | Self::Salvage => "make a backup".into(),
            Self::Bootstrap { upload_bytes: None, .. } => "bootstrap a cluster".into(),
            Self::Bootstrap { .. } => "bootstrap a cluster from a backup".into(),
            Self::DashboardUrl => "get the address of the dashboard".into(),
            Self::RaiseFormat(format) => format!("raise the format to {format}"),
            Self::RemoveMember(id) => format!("remove the member {id}"),
            Self::SetVoters(count) => format!("set the number of voters to {count}"),
            Self::TransferLeader(id) => format!("transfer the Raft leadership to {id}"),
        })
    }
}

#[derive(Debug)]
pub(super) enum AdminReply {
    Done,
    Failed(Error),
    /// The node waits for the upload.
    Ready,
    Data(Bytes),
    Row(Box<StateRow>),
    Summary(Box<NodeSummary>),
    Overview(Box<Overview>),
    Salvaged {
        backup: Backup,
        is_history_lost: bool,
    },
    Clients(Vec<ClientSummary>),
    DashboardUrl(String),
    /// Precedes a summary or an overview. A member of an earlier release can omit it.
    ClientVersions(Vec<ClientVersion>),
    ClientsWithVersions {
        clients: Vec<ClientSummary>,
        /// For each of `clients`, the field that its encoding leaves out.
        versions: Vec<Vec<ConnectionVersion>>,
    },
    FormatRise(Option<FormatRise>),
}

impl_encode!(enum AdminReply {
    1: Done,
    2: Failed(error),
    3: Ready,
    4: Data(bytes),
    5: Row(row),
    6: Summary(summary),
    7: Overview(overview),
    8: Salvaged { backup, is_history_lost },
    9: Clients(clients),
    10: DashboardUrl(url),
    11: ClientVersions(versions),
    12: ClientsWithVersions { clients, versions },
    13: FormatRise(rise),
});

#[cfg(test)]
mod tests;
