//! The node's side: checks the request of an administrator, and runs it on a thread of its own.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Monitor;
use super::clients::list_clients;
use super::frame::{AdminReply, AdminRequest, DATA_BYTES};
use super::overview::{ScanLimits, scan};
use super::pipe::{Pipe, PipeSide, pipe};
use super::summary::NodeSummary;
use crate::admin::stopped::{Rescue, StateQuery, StateRow, salvage};
use crate::api::{
    Bootstrap, Members, Store, bootstrap, check_above_revision, raise_format, transfer_leader,
};
use crate::base::ids::{Revision, Term};
use crate::base::members::MemberState;
use crate::base::sync::Mutex;
use crate::client::{
    AdminAcceptor, LinkEnd, LinkStream, MemberFrame, MemberMessage, log_administration,
};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::node::BlockingCall;
use crate::requests::InitialData;
use crate::requests::Response;
use crate::transport::Lane;

/// The maximum number of concurrent admin calls. Once half as many calls are running, the server
/// refuses clients that lack the right to administer.
const MAX_CALLS: usize = 8;

/// The maximum number of concurrent calls of one client name without the right to administer. So
/// one such client cannot keep the others out.
const MAX_CALLS_OF_NAME: usize = 2;

/// How long a call waits for its client. Meanwhile the call occupies a thread, and keeps old
/// versions from being collected.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct AdminServer {
    monitor: Monitor,
    /// The client name of each running call.
    calls: Arc<Mutex<Vec<Bytes>>>,
}

impl AdminServer {
    pub(super) fn new(monitor: Monitor) -> Self {
        Self { monitor, calls: Arc::default() }
    }

    /// Returns the work for the request that has arrived in `pipe`, or refuses the request.
    fn start_call(self, client: Bytes, restricted: Store, pipe: Pipe) -> Option<BlockingCall<()>> {
        match self.take_slot(&client, restricted.scope().may_administer()) {
            Ok(slot) => {
                let call =
                    AdminCall { monitor: self.monitor, client, restricted, _slot: slot, pipe };
                Some(BlockingCall::new(move || call.serve()))
            }
            Err(error) => {
                // This cannot block, because the stream has room for its second small frame. It
                // fails only if the link has ended.
                let _ = pipe.send(&AdminReply::Failed(error));
                None
            }
        }
    }

    /// Counts a new call of the client `name`, or fails if too many calls are running.
    fn take_slot(&self, name: &Bytes, may_administer: bool) -> Result<CallSlot> {
        let mut calls = self.calls.lock();
        let limit = if may_administer { MAX_CALLS } else { MAX_CALLS / 2 };
        if calls.len() >= limit {
            let text = format!("the node runs too many calls of operators (limit {limit}): retry");
            return Err(Error::new(ErrorKind::Overloaded, text));
        }
        let own_calls = calls.iter().filter(|other| *other == name).count();
        if !may_administer && own_calls >= MAX_CALLS_OF_NAME {
            let text = format!(
                "the node runs too many calls of this client (limit {MAX_CALLS_OF_NAME}): retry"
            );
            return Err(Error::new(ErrorKind::Overloaded, text));
        }
        calls.push(name.clone());
        Ok(CallSlot { calls: Arc::clone(&self.calls), name: name.clone() })
    }
}

impl AdminAcceptor for AdminServer {
    fn accept(&self, name: &Bytes, store: &Store, mut stream: LinkStream) -> Box<dyn LinkEnd> {
        let message = MemberMessage::Reply { id: 0, response: Response::Done };
        let frame = MemberFrame { term: Term::default(), revision: Revision::default(), message };
        stream.send(Lane::Bulk, &frame);

        let max_frame_bytes = store.backend_limits().max_request_bytes + 2 * DATA_BYTES;
        let (pipe, mut link) = pipe(stream, PipeSide::Node(CLIENT_TIMEOUT), max_frame_bytes);
        // A link takes neither a slot nor a thread before its request, so silent links keep no
        // other client out.
        let server = self.clone();
        let client = name.clone();
        let restricted = store.clone();
        link.start = Some(Box::new(move || server.start_call(client, restricted, pipe)));
        Box::new(link)
    }
}

/// One request of a client.
struct AdminCall {
    monitor: Monitor,
    client: Bytes,
    /// A store handle that is restricted to the client's access rights.
    restricted: Store,
    _slot: CallSlot,
    pipe: Pipe,
}

impl AdminCall {
    fn serve(self) -> Result<()> {
        let result = self.pipe.receive().and_then(|request| self.run(request));
        self.pipe.send(&result.unwrap_or_else(AdminReply::Failed))
    }

    /// Checks and runs a request. Sends all replies except the last, which it returns.
    fn run(&self, request: AdminRequest) -> Result<AdminReply> {
        let node = &self.monitor.node;
        let store = self.monitor.node.store();
        if let Some(action) = request.restricted_action() {
            self.restricted.scope().check_administration(&action)?;
            log_administration(&store, &self.client, action);
        }
        // The host may have suspended the default timeout, but an operator needs a response.
        let timeout = store.backend_limits().request_timeout;
        match request {
            AdminRequest::Summary => {
                let summary = NodeSummary::new(&self.monitor, &self.restricted)?;
                self.pipe.send(&AdminReply::ClientVersions(summary.client_versions.clone()))?;
                return Ok(AdminReply::Summary(Box::new(summary)));
            }
            AdminRequest::Overview => return self.overview(ScanLimits::COMPLETE),
            AdminRequest::List(list) => return self.overview(ScanLimits::of_list(list)),
            AdminRequest::Clients => {
                let clients = list_clients(&self.monitor, &self.restricted, None);
                return Ok(AdminReply::Clients(clients));
            }
            AdminRequest::ClientsWithVersions => {
                let clients = list_clients(&self.monitor, &self.restricted, None);
                let versions = clients.iter().map(|client| client.versions.clone()).collect();
                return Ok(AdminReply::ClientsWithVersions { clients, versions });
            }
            AdminRequest::DashboardUrl => {
                return self.monitor.dashboard_url().map(AdminReply::DashboardUrl);
            }
            AdminRequest::FormatRise => {
                return Ok(AdminReply::FormatRise(node.status().format_rise));
            }
            AdminRequest::RaiseFormat(format) => {
                raise_format(&store, format).timeout(timeout).wait()?;
            }
            AdminRequest::Query(query) => self.query(&query)?,
            AdminRequest::Backup => {
                node.backup_to(BackupWriter(&self.pipe))?;
            }
            AdminRequest::Salvage => {
                let rescue = salvage(&node.intact_snapshot()?, BackupWriter(&self.pipe))?;
                let Rescue { backup, lost_keys, is_history_lost } = rescue;
                for key in lost_keys {
                    self.pipe.send(&AdminReply::Row(Box::new(StateRow::Key(key))))?;
                }
                return Ok(AdminReply::Salvaged { backup, is_history_lost });
            }
            AdminRequest::Bootstrap { upload_bytes: None, above_revision } => {
                let data = InitialData { above_revision, ..InitialData::default() };
                bootstrap(&store, Ok(data)).wait()?;
            }
            AdminRequest::Bootstrap { upload_bytes: Some(bytes), above_revision } => {
                self.bootstrap_from_upload(bytes, above_revision)?;
            }
            AdminRequest::RemoveMember(id) => {
                Members::new(store).remove(id).timeout(timeout).wait()?;
            }
            AdminRequest::SetVoters(count) => {
                Members::new(store).set_voters(count).timeout(timeout).wait()?;
            }
            AdminRequest::TransferLeader(to) => {
                transfer_leader(&store, to).timeout(timeout).wait()?;
            }
        }
        Ok(AdminReply::Done)
    }

    fn overview(&self, limits: ScanLimits) -> Result<AdminReply> {
        let overview = scan(&self.monitor, limits, &self.restricted)?;
        self.pipe.send(&AdminReply::ClientVersions(overview.node.client_versions.clone()))?;
        Ok(AdminReply::Overview(Box::new(overview)))
    }

    fn query(&self, query: &StateQuery) -> Result<()> {
        let scope = self.restricted.scope();
        match query {
            StateQuery::Keys(range, _) | StateQuery::Usage(range, _) => scope.check_read(range)?,
            StateQuery::Get(key, _) | StateQuery::History(key) => {
                scope.check_read(&KeyRange::key(key))?;
            }
            StateQuery::Locks => {}
        }
        self.monitor.node.backend().check_readable()?;
        let mut sent = Ok(());
        let mut view = self.monitor.view(&self.restricted)?;
        view.repairing = Some(self.monitor.node.store());
        view.query(query, &self.monitor, &mut |row| {
            sent = self.pipe.send(&AdminReply::Row(Box::new(row)));
            if sent.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        sent
    }

    fn bootstrap_from_upload(&self, bytes: u64, above_revision: Revision) -> Result<()> {
        let node = &self.monitor.node;
        // The bootstrap makes these checks too, but only after the whole upload.
        check_above_revision(above_revision)?;
        let status = node.status();
        if status.raft.applied.get() > 0 && status.state != MemberState::Searching {
            let evidence = format!("this node has the data of cluster {}", status.cluster);
            return Err(Error::cluster_exists(&evidence));
        }
        let mut upload = node.start_upload(bytes)?;
        self.pipe.send(&AdminReply::Ready)?;
        while !upload.is_complete() {
            upload.append(&self.pipe.receive::<Bytes>()?)?;
        }
        let backup = Ok(Some(upload.path().to_owned()));
        Bootstrap::new(&node.store(), backup).above_revision(above_revision).wait()
    }
}

/// The place of one running call in `AdminServer::calls`.
struct CallSlot {
    calls: Arc<Mutex<Vec<Bytes>>>,
    name: Bytes,
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let mut calls = self.calls.lock();
        if let Some(position) = calls.iter().position(|name| *name == self.name) {
            calls.swap_remove(position);
        }
    }
}

/// Sends the bytes of a backup as frames.
struct BackupWriter<'a>(&'a Pipe);

impl Write for BackupWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(DATA_BYTES)];
        self.0.send(&AdminReply::Data(Bytes::copy_from_slice(part))).map_err(io::Error::other)?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
