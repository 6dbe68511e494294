//! The first message that a member sends on a link: a welcome or a refusal.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use super::ServedClient;
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{ClusterId, Revision, Term};
use crate::base::members::MAX_NAME_BYTES;
use crate::base::time::Instant;
use crate::client::frame::{MemberFrame, MemberMessage, Shortcuts, WelcomeShortcuts};
use crate::client::link::{LinkEnd, LinkFailure};
use crate::client::stream::LinkStream;
use crate::config::tokens_match;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{BackendInfo, read};
use crate::transport::Lane;

impl ServedClient {
    /// Hands `stream` over to the administration protocol, and returns the `LinkEnd` that serves
    /// it.
    pub(super) fn accept_administrator(
        &self,
        formats: FormatRange,
        stream: &mut LinkStream,
    ) -> Result<Box<dyn LinkEnd>> {
        check_release(formats)?;
        let admin = self
            .server
            .admin
            .as_ref()
            .ok_or_else(|| Error::denied("this server does not accept administrators"))?;
        Ok(admin.accept(&self.name, &self.store, std::mem::take(stream)))
    }

    /// Waits until this member can serve a client that has seen the revision `seen` of `cluster`.
    pub(super) async fn welcome(
        &self,
        formats: FormatRange,
        cluster: ClusterId,
        seen: Revision,
        token: &str,
    ) -> Result<MemberMessage> {
        if !tokens_match(&self.server.token, token) {
            // Both tokens are shown, because they can differ only in an invisible character.
            let token = String::from_iter(token.chars().take(MAX_NAME_BYTES));
            let text = format!(
                "the member has the cluster_token {:?}, and the client has {token:?}: correct its \
                 endpoints or its token",
                self.server.token
            );
            return Err(Error::new(ErrorKind::Foreign, text));
        }
        check_release(formats)?;
        self.store.check_open()?;
        self.server.backend.check_readable()?;
        let before = self.store.info();
        let limits = self.store.backend_limits();
        // If this member lags behind the client or is in another cluster, catch up with a
        // linearizable read. A new client sends the cluster id 0, so it always causes this read.
        // The read keeps a new client from binding itself to a cluster that may never accept
        // requests.
        if before.cluster != cluster || before.revision < seen {
            self.store.submit(read::Probe, limits.election_timeout).await?;
        }

        let info = self.store.info();
        if cluster.get() != 0 && (info.cluster != cluster || info.revision < seen) {
            // Leave this member's revision out of the text. All members then return the same text,
            // which the client lists only once among its recent failures.
            let cause = if info.cluster == cluster {
                format!("the member lacks revision {seen}, which the client has seen")
            } else {
                format!("the member is in cluster {}, but the client in {cluster}", info.cluster)
            };
            let text = format!("{cause}: if the cluster was replaced, connect anew");
            return Err(Error::new(ErrorKind::Foreign, text));
        }

        let format = info.format.min(formats.newest());
        self.presence.lock().report_connection();
        let BackendInfo { cluster, member, .. } = info;
        let clients = self.server.reported_clients();
        let shortcuts = WelcomeShortcuts((format >= Format::SECOND).then(|| Shortcuts {
            name: self.name.clone(),
            applied: self.local_data().applied(),
            chooses_lease_ids: self.owns_all_leases,
        }));
        Ok(MemberMessage::Welcome { format, cluster, member, limits, clients, shortcuts })
    }
}

/// Fails for a client or a CLI of the first release, whatever the format of the cluster.
fn check_release(formats: FormatRange) -> Result<()> {
    if formats.contains(Format::SECOND) {
        return Ok(());
    }
    let text = format!(
        "the client is too old: it supports {formats}, but the member serves only clients that \
         support format 2: build the client with a newer release of quorate, or upgrade the CLI"
    );
    Err(Error::new(ErrorKind::UnsupportedFormat, text))
}

/// A link that only sends a refusal. It first waits for the client's first bytes.
///
/// The wait is needed because closing a socket that has unread bytes could discard the refusal.
pub(super) struct RefusedLink {
    refusal: Option<Bytes>,
    has_received: bool,
}

impl RefusedLink {
    pub(super) fn new(error: Error) -> Self {
        let mut stream = LinkStream::default();
        let message = MemberMessage::Refused(error);
        stream.send(
            Lane::Bulk,
            &MemberFrame { term: Term::default(), revision: Revision::default(), message },
        );
        Self {
            refusal: stream.take_output(Instant::default(), Duration::ZERO),
            has_received: false,
        }
    }
}

impl LinkEnd for RefusedLink {
    fn receive(&mut self, _: &[u8]) {
        self.has_received = true;
    }

    fn wants_input(&self) -> bool {
        true
    }

    fn poll_output(&mut self, _: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.has_received { Poll::Ready(self.refusal.take()) } else { Poll::Pending }
    }

    fn poll_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn fail(&mut self, _: LinkFailure) {}
}
