//! Turns the frames of a client into the tasks of its link.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;

use super::{LinkStage, MAX_STEPS, MemberLink};
use crate::base::codec::Malformed;
use crate::base::format::Format;
use crate::base::ids::Revision;
use crate::client::frame::{ClientFrame, MemberMessage, RelayedWrite, decode_lookup};
use crate::client::stream::LinkStream;
use crate::error::Result;
use crate::mvcc::watch::WatchSpec;
use crate::requests::{Response, read};
use crate::state_machine::{ChosenOrigin, CommandPurpose, Turn, decode_request};
use crate::transport::Lane;

impl MemberLink {
    pub(super) fn process_frames(&mut self, lane: Lane) -> Result<(), Malformed> {
        for _ in 0..MAX_STEPS {
            if !self.can_process(lane) {
                break;
            }
            let frame = self.stream.next_frame(lane).expect("the frame is complete");
            let bytes = frame.len();
            if lane == Lane::Bulk && self.limits.buffers.is_set() {
                self.large_request.release();
            }
            match (self.stage, lane, ClientFrame::decode(frame)?) {
                (_, _, ClientFrame::Goodbye) => {
                    // Discard the unsent output, which the client would never acknowledge.
                    self.stream = LinkStream::default();
                    self.stage = LinkStage::Ended;
                }
                (LinkStage::Welcomed(_), Lane::Bulk, frame) => self.process(frame, bytes)?,
                (LinkStage::Welcomed(_), _, ClientFrame::Write(write)) if is_renewal(&write) => {
                    self.relay(lane, write, bytes, false)?;
                }
                (_, Lane::Urgent, _) => return Err(Malformed { what: "urgent frame" }),
                (_, _, ClientFrame::Hello { formats, cluster, seen, link, token }) => {
                    self.client.presence.lock().on_hello(link);
                    self.stage = LinkStage::Greeted(seen);
                    self.max_format = formats.newest();
                    let client = Arc::clone(&self.client);
                    self.spawn(Lane::Bulk, 0, async move {
                        let welcome = client.welcome(formats, cluster, seen, &token).await;
                        welcome.unwrap_or_else(MemberMessage::Refused)
                    });
                }
                (_, _, ClientFrame::Administer { formats }) => {
                    match self.client.accept_administrator(formats, &mut self.stream) {
                        Ok(end) => self.successor = Some(end),
                        Err(error) => self.send(MemberMessage::Refused(error)),
                    }
                }
                _ => return Err(Malformed { what: "first frame" }),
            }
        }
        self.stream.check()
    }

    fn process(&mut self, frame: ClientFrame, bytes: usize) -> Result<(), Malformed> {
        match frame {
            ClientFrame::Hello { .. } | ClientFrame::Administer { .. } | ClientFrame::Goodbye => {
                return Err(Malformed { what: "second hello" });
            }
            ClientFrame::OpenChosenOrigin(_) | ClientFrame::TryWrite(_)
                if self.format < Format::SECOND =>
            {
                return Err(Malformed { what: "format of a frame" });
            }
            ClientFrame::Write(write) => self.relay(Lane::Bulk, write, bytes, false)?,
            ClientFrame::TryWrite(write) => self.relay(Lane::Bulk, write, bytes, true)?,
            ClientFrame::Ping { number } => self.ping = Some(number),
            ClientFrame::OpenOrigin => self.open_origin(None, bytes),
            ClientFrame::OpenChosenOrigin(origin) => self.open_origin(Some(origin), bytes),
            ClientFrame::Lookup { id, timeout, lookup } => {
                self.look_up(id, lookup.as_ref(), timeout, bytes)?;
            }
            ClientFrame::Watch { id, range, from, filter, include_prev } => {
                let from = Some(from.max(Revision::new(1)));
                let spec = WatchSpec { from, filter, include_prev, ..WatchSpec::new(range) };
                let room = self.check_wait_room(bytes);
                let start = |bytes| self.watchers.start(&self.client.store, id, spec, bytes);
                if let Err(error) = room.and_then(start) {
                    self.send(reply(id, Err(error)));
                }
            }
            ClientFrame::Pull { id } => self.watchers.pull(id),
            ClientFrame::Cancel { id } => {
                self.watchers.cancel(id);
                self.waits.cancel(id);
            }
        }
        Ok(())
    }

    fn open_origin(&mut self, chosen: Option<ChosenOrigin>, bytes: usize) {
        let client = Arc::clone(&self.client);
        self.spawn(Lane::Bulk, bytes, async move {
            let opened = client.open_origin(chosen).await;
            MemberMessage::Origin(opened.map_or_else(Response::Failed, Response::Applied))
        });
    }

    fn relay(
        &mut self,
        lane: Lane,
        write: RelayedWrite,
        bytes: usize,
        is_try: bool,
    ) -> Result<(), Malformed> {
        // Reject a duplicate of a pending write. Otherwise a client could send many small
        // duplicates, and each could cause a large response.
        if !self.writes.insert(write.sequence) {
            return Err(Malformed { what: "sequence of a write" });
        }
        let client = Arc::clone(&self.client);
        let sequence = write.sequence;
        self.spawn(lane, bytes, async move {
            let response = if is_try && Box::pin(client.is_queue_busy(&write)).await {
                Response::Turn(Turn::Waiting)
            } else {
                client.relay(write).await.map_or_else(Response::Failed, Response::Applied)
            };
            MemberMessage::Written { sequence, response }
        });
        Ok(())
    }

    fn look_up(
        &mut self,
        id: u64,
        lookup: Option<&Bytes>,
        timeout: Duration,
        bytes: usize,
    ) -> Result<(), Malformed> {
        let client = Arc::clone(&self.client);
        let lookup = match lookup.map(decode_lookup).transpose()? {
            None => None,
            Some(Either::Left(lookup)) => Some(lookup),
            Some(Either::Right(event)) => {
                let wait = async move { reply(id, client.wait_for(event).await) };
                match self.check_wait_room(bytes) {
                    Ok(bytes) => self.waits.spawn(id, bytes, wait),
                    Err(error) => self.send(reply(id, Err(error))),
                }
                return Ok(());
            }
        };
        // Cap the timeout, because the request keeps running in the node even if the link ends. If
        // the client's deadline is later, the client resends the request.
        let timeout = timeout.min(self.limits.retry_timeout());
        self.spawn(Lane::Bulk, bytes, async move {
            let result = match lookup {
                Some(lookup) => client.look_up(lookup, timeout).await,
                None => client.forward(read::Barrier, timeout).await,
            };
            reply(id, result)
        });
        Ok(())
    }
}

fn is_renewal(write: &RelayedWrite) -> bool {
    decode_request(write.command.clone())
        .is_ok_and(|(command, _)| command.properties().purpose == CommandPurpose::Renewal)
}

fn reply(id: u64, result: Result<Response>) -> MemberMessage {
    MemberMessage::Reply { id, response: result.unwrap_or_else(Response::Failed) }
}
