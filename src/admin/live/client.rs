//! The administrator's side: each call opens a link, and sends one request.

use std::fmt;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::frame::{AdminReply, AdminRequest, DATA_BYTES};
use super::pipe::{Pipe, PipeSide, pipe};
use super::{ClientSummary, NodeSummary, Overview, OverviewList};
use crate::admin::stopped::{Rescue, StateQuery, StateRow};
use crate::base::format::{Format, FormatRange, FormatRise};
use crate::base::ids::{NodeId, Revision};
use crate::client::{
    ClientFrame, Connector, Link, LinkStream, MAX_MEMBER_FRAME_BYTES, MemberFrame, MemberMessage,
};
use crate::error::{Error, ErrorKind, Result};

/// Like `match`, but returns an error for the replies that the request cannot have.
macro_rules! match_reply {
    ($reply:expr, { $($arms:tt)+ }) => {
        match $reply {
            $($arms)+
            _ => return Err(mismatch()),
        }
    };
}

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the requests of an operator to one node, over its port for [clients](crate::client).
///
/// All calls block. Each has a link of its own, and is never repeated. A call that only reads
/// needs no quorum, and shows only the keys that the client may read. The other calls need the
/// right to [administer](crate::Access::administration), and the node logs them with the name of
/// the client. `quorate_tcp::administer` creates this type for TCP.
///
/// # Errors
///
/// - [`PermissionDenied`](ErrorKind::PermissionDenied) if the node refuses the client or the
///   request, or if either side rejects the TLS handshake. Nothing has changed.
/// - [`Unavailable`](ErrorKind::Unavailable) or [`Timeout`](ErrorKind::Timeout) if the link
///   fails. [`Unknown`](crate::WriteOutcome::Unknown) tells whether a change may still take effect.
/// - [`Overloaded`](ErrorKind::Overloaded) if the node runs 4 such calls already, or 2 for this
///   client's name. For a client with the right to administer, the only limit is 8 calls.
///
/// ```no_run
/// # fn example(admin: quorate::admin::Admin) -> quorate::Result<()> {
/// if admin.summary()?.state == quorate::members::MemberState::Searching {
///     admin.bootstrap()?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Admin {
    connector: Arc<dyn Connector>,
    timeout: Duration,
    above_revision: Revision,
}

impl Admin {
    /// Creates a handle for the node at [position](Link::position) 0 of a connector.
    pub fn new(connector: impl Connector) -> Self {
        Self {
            connector: Arc::new(connector),
            timeout: DEFAULT_TIMEOUT,
            above_revision: Revision::default(),
        }
    }

    /// Sets how long the node may send nothing before a call fails. The default is 10 seconds.
    ///
    /// A node that works on a long request answers a ping each second, so use at least 2 seconds.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Lets [`bootstrap`](Self::bootstrap) and [`bootstrap_from`](Self::bootstrap_from) begin
    /// [above a revision](crate::members::Bootstrap::above_revision).
    #[must_use]
    pub fn above_revision(self, revision: Revision) -> Self {
        Self { above_revision: revision, ..self }
    }

    /// Returns the state of the node, its members and its alarms.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`].
    pub fn summary(&self) -> Result<NodeSummary> {
        match_reply!(receive(&self.start(&AdminRequest::Summary)?)?, {
            AdminReply::Summary(summary) => Ok(*summary),
        })
    }

    /// Like [`Monitor::overview`](super::Monitor::overview), but has no limit of keys, lists all
    /// members of groups and all connections, and copies up to 32 MiB.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`].
    pub fn overview(&self) -> Result<Overview> {
        match_reply!(receive(&self.start(&AdminRequest::Overview)?)?, {
            AdminReply::Overview(overview) if overview.clients.is_empty() => Ok(*overview),
            // The encoding of an overview lacks the versions of the connections.
            AdminReply::Overview(overview) => {
                Ok(Overview { clients: self.clients()?, ..*overview })
            }
        })
    }

    /// Returns an [overview](Self::overview) with only one list, and examines only its keys.
    ///
    /// The node also looks at one key of each other kind in each scope. A node of 0.1.0 examines
    /// all keys, and fills all lists.
    ///
    /// ```no_run
    /// # fn example(admin: quorate::admin::Admin) -> quorate::Result<()> {
    /// for queue in admin.list(quorate::admin::OverviewList::Queues)?.queues {
    ///     println!("{} has {} dead jobs", queue.name, queue.dead);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`].
    pub fn list(&self, list: OverviewList) -> Result<Overview> {
        match_reply!(self.ask_if_known(&AdminRequest::List(list))?, {
            Some(AdminReply::Overview(overview)) => Ok(*overview),
            None => self.overview(),
        })
    }

    /// Returns the [`clients`](Overview::clients) of an overview, without examining any key.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`].
    pub fn clients(&self) -> Result<Vec<ClientSummary>> {
        match_reply!(self.ask_if_known(&AdminRequest::ClientsWithVersions)?, {
            Some(AdminReply::ClientsWithVersions { clients, versions }) => {
                let complete = |(client, versions)| ClientSummary { versions, ..client };
                Ok(clients.into_iter().zip(versions).map(complete).collect())
            }
            None => match_reply!(receive(&self.start(&AdminRequest::Clients)?)?, {
                AdminReply::Clients(clients) => Ok(clients),
            }),
        })
    }

    /// Returns the URL of the node's dashboard, with its secret.
    ///
    /// The call needs the right to [administer](crate::Access::administration). The host of the URL
    /// is usually a loopback address of the node's machine.
    ///
    /// # Errors
    ///
    /// - The errors of [`Admin`].
    /// - [`Config`](ErrorKind::Config) if the node has no port for a dashboard, or if it runs a
    ///   release whose dashboard has no secret.
    pub fn dashboard_url(&self) -> Result<String> {
        match_reply!(self.ask_if_known(&AdminRequest::DashboardUrl)?, {
            Some(AdminReply::DashboardUrl(url)) => Ok(url),
            None => {
                let text = "the member runs an older release: its log has the address";
                Err(Error::new(ErrorKind::Config, text))
            }
        })
    }

    /// Calls `visit` with each result of a query on the node's own state, until it breaks.
    ///
    /// The node gives up if `visit` blocks for a minute.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`StoredState::query`](crate::inspect::StoredState::query),
    /// and [`TooLarge`](ErrorKind::TooLarge) if the locks or the prefixes exceed 32 MiB.
    pub fn query(
        &self,
        query: &StateQuery,
        mut visit: impl FnMut(StateRow) -> ControlFlow<()>,
    ) -> Result<()> {
        let pipe = self.start(&AdminRequest::Query(query.clone()))?;
        loop {
            let flow = match_reply!(receive(&pipe)?, {
                AdminReply::Row(row) => visit(*row),
                AdminReply::Done => return Ok(()),
            });
            if flow.is_break() {
                return Ok(());
            }
        }
    }

    /// Writes a [backup](crate::Node::backup) of the node to `writer`, and flushes it.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`Node::backup_to`](crate::Node::backup_to).
    pub fn backup(&self, mut writer: impl Write) -> Result<()> {
        let pipe = self.start(&AdminRequest::Backup)?;
        loop {
            match_reply!(receive(&pipe)?, {
                AdminReply::Data(bytes) => writer.write_all(&bytes).map_err(write_failed)?,
                AdminReply::Done => return writer.flush().map_err(write_failed),
            });
        }
    }

    /// Like [`backup`](Self::backup), but leaves out what the node cannot read.
    ///
    /// If a value is lost, the backup has no history, but all live keys whose values are readable.
    /// The call waits for no repair, so use it only if no other member has the values.
    ///
    /// # Errors
    ///
    /// The errors of [`backup`](Self::backup), except for those of lost values.
    pub fn salvage(&self, mut writer: impl Write) -> Result<Rescue> {
        let pipe = self.start(&AdminRequest::Salvage)?;
        let mut lost_keys = Vec::new();
        loop {
            match_reply!(receive(&pipe)?, {
                AdminReply::Data(bytes) => writer.write_all(&bytes).map_err(write_failed)?,
                AdminReply::Row(row) => match_reply!(*row, {
                    StateRow::Key(key) => lost_keys.push(key),
                }),
                AdminReply::Salvaged { backup, is_history_lost } => {
                    writer.flush().map_err(write_failed)?;
                    return Ok(Rescue { backup, lost_keys, is_history_lost });
                }
            });
        }
    }

    /// Lets the node [bootstrap a cluster](crate::Node::bootstrap).
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`Node::bootstrap`](crate::Node::bootstrap).
    pub fn bootstrap(&self) -> Result<()> {
        finish(&self.start_bootstrap(None)?)
    }

    /// Uploads a backup of `bytes` bytes, and lets the node bootstrap a cluster from it.
    ///
    /// The node keeps the upload in its data directory until the call ends.
    ///
    /// # Errors
    ///
    /// - The errors of [`Admin`] and of [`Node::bootstrap_from`](crate::Node::bootstrap_from).
    /// - [`Io`](ErrorKind::Io) if `backup` fails or is too short. Nothing has changed.
    /// - [`NoSpace`](ErrorKind::NoSpace) unless the node has room for three times the backup.
    pub fn bootstrap_from(&self, mut backup: impl Read, bytes: u64) -> Result<()> {
        let pipe = self.start_bootstrap(Some(bytes))?;
        match_reply!(receive(&pipe)?, { AdminReply::Ready => {} });
        let mut left = bytes;
        while left > 0 {
            let mut data = vec![0; usize::try_from(left).unwrap_or(DATA_BYTES).min(DATA_BYTES)];
            backup
                .read_exact(&mut data)
                .map_err(|error| Error::io("cannot read the backup", error))?;
            left -= data.len() as u64;
            if let Err(error) = pipe.send(&Bytes::from(data)) {
                // Sending failed because the link has ended. Prefer the node's own error, if it
                // sent one.
                return Err(receive(&pipe).err().unwrap_or(error));
            }
        }
        finish(&pipe)
    }

    /// Removes a member.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`Members::remove`](crate::members::Members::remove).
    pub fn remove_member(&self, id: NodeId) -> Result<()> {
        finish(&self.start(&AdminRequest::RemoveMember(id))?)
    }

    /// Sets the number of voters.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`Members::set_voters`](crate::members::Members::set_voters).
    pub fn set_voters(&self, count: usize) -> Result<()> {
        finish(&self.start(&AdminRequest::SetVoters(count))?)
    }

    /// Lets the node, which must be the Raft leader, transfer the leadership.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`Node::transfer_leader`](crate::Node::transfer_leader).
    pub fn transfer_leader(&self, to: NodeId) -> Result<()> {
        finish(&self.start(&AdminRequest::TransferLeader(to))?)
    }

    /// Returns when the format will rise: see [`Status::format_rise`](crate::Status::format_rise).
    ///
    /// The result is also `None` if the node runs a release whose format rises without a delay.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`].
    pub fn format_rise(&self) -> Result<Option<FormatRise>> {
        match_reply!(self.ask_if_known(&AdminRequest::FormatRise)?, {
            Some(AdminReply::FormatRise(rise)) => Ok(rise),
            None => Ok(None),
        })
    }

    /// Raises the format of the cluster now, which cannot be undone.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin`] and of [`Node::raise_format`](crate::Node::raise_format).
    pub fn raise_format(&self, format: Format) -> Result<()> {
        finish(&self.start(&AdminRequest::RaiseFormat(format))?)
    }

    fn start_bootstrap(&self, upload_bytes: Option<u64>) -> Result<Pipe> {
        self.start(&AdminRequest::Bootstrap { upload_bytes, above_revision: self.above_revision })
    }

    /// Returns the reply to a request, or `None` if the release of the node does not know it.
    ///
    /// The request must have no argument that can be invalid.
    fn ask_if_known(&self, request: &AdminRequest) -> Result<Option<AdminReply>> {
        match receive_with_versions(&self.start(request)?)? {
            AdminReply::Failed(error) if error.kind() == ErrorKind::Invalid => Ok(None),
            AdminReply::Failed(error) => Err(error),
            reply => Ok(Some(reply)),
        }
    }

    /// Opens a link, and sends the request once the node has accepted the link.
    fn start(&self, request: &AdminRequest) -> Result<Pipe> {
        let side = PipeSide::Administrator(self.timeout);
        let (pipe, link) = pipe(LinkStream::default(), side, MAX_MEMBER_FRAME_BYTES);
        pipe.send(&ClientFrame::Administer { formats: FormatRange::SUPPORTED })?;
        self.connector.open(Link::new(link));
        match MemberFrame::decode(pipe.receive_bytes()?).map(|frame| frame.message) {
            Ok(MemberMessage::Reply { .. }) => {
                pipe.send(request)?;
                Ok(pipe)
            }
            Ok(MemberMessage::Refused(error)) => Err(error),
            _ => {
                let text = "the peer is not the port of a member for clients";
                Err(Error::new(ErrorKind::Unavailable, text))
            }
        }
    }
}

fn mismatch() -> Error {
    Error::corrupt("the reply of the node does not match the request")
}

fn write_failed(error: std::io::Error) -> Error {
    Error::io("cannot write the backup", error)
}

fn receive(pipe: &Pipe) -> Result<AdminReply> {
    match receive_with_versions(pipe)? {
        AdminReply::Failed(error) => Err(error),
        reply => Ok(reply),
    }
}

/// Waits for the result of a request that changes something. If the link fails, the outcome is
/// unknown, because the node continues with the change.
fn finish(pipe: &Pipe) -> Result<()> {
    match pipe.receive().map_err(Error::with_unknown_outcome)? {
        AdminReply::Done => Ok(()),
        AdminReply::Failed(error) => Err(error),
        _ => Err(mismatch().with_unknown_outcome()),
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

/// Receives a reply, and completes its summary, if it has one, with the versions.
fn receive_with_versions(pipe: &Pipe) -> Result<AdminReply> {
    let (client_versions, mut reply) = match pipe.receive()? {
        AdminReply::ClientVersions(versions) => (versions, pipe.receive()?),
        reply => (Vec::new(), reply),
    };
    match &mut reply {
        AdminReply::Summary(summary) => summary.add_versions(client_versions),
        AdminReply::Overview(overview) => overview.node.add_versions(client_versions),
        _ => {}
    }
    Ok(reply)
}
