//! The *origin* of a client: the id under which all members record the responses to its writes.
//!
//! In format 2, a client chooses the id of its first origin, and sends its first writes right after
//! the request that opens it. Otherwise the cluster chooses the id, and the writes wait for it.
//!
//! A client gives an origin up only when no write with it can be applied any more. This ensures
//! that a delayed write is never applied after the cleanup that was meant to undo it. The rejection
//! of a write does not show that for a chosen origin, because the write may have overtaken the
//! request. So the client waits for the response to that request, or repeats the request.

use crate::base::format::Format;
use crate::base::ids::Index;
use crate::base::time::Instant;
use crate::client::frame::ClientFrame;
use crate::state_machine::ChosenOrigin;

pub(super) struct OriginKeeper {
    stage: OriginStage,
    chooser: IdChooser,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OriginStage {
    /// The client requests an origin when a write needs it, but not before this time.
    Missing(Instant),
    Requested,
    /// Like `Requested`, but a write has overtaken the request. Further writes wait.
    Overtaken,
    Open(Index),
    /// The cluster has evicted the origin. Writes that use it may still be in flight.
    Evicted,
}

/// What chooses the id of the current origin.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IdChooser {
    /// The client has not requested an origin yet.
    Undecided,
    Client {
        origin: ChosenOrigin,
        id: Index,
    },
    Cluster,
}

impl OriginKeeper {
    pub(super) fn new() -> Self {
        Self { stage: OriginStage::Missing(Instant::default()), chooser: IdChooser::Undecided }
    }

    /// Chooses the first origin, unless that is decided already.
    pub(super) fn offer(&mut self, origin: ChosenOrigin, name: &[u8]) {
        if self.chooser == IdChooser::Undecided {
            self.chooser = IdChooser::Client { origin, id: origin.id(name) };
        }
    }

    pub(super) fn on_new_link(&mut self) {
        if self.is_requested() {
            self.stage = OriginStage::Missing(Instant::default());
        }
    }

    /// Returns the frame that requests an origin, if one is due and a write `is_waiting`.
    pub(super) fn request(
        &mut self,
        now: Instant,
        format: Format,
        is_waiting: impl FnOnce() -> bool,
    ) -> Option<ClientFrame> {
        if !matches!(self.stage, OriginStage::Missing(at) if at <= now) || !is_waiting() {
            return None;
        }
        let frame = match self.chooser {
            // This member has not applied the rise of the format yet.
            IdChooser::Client { .. } if format < Format::SECOND => return None,
            IdChooser::Client { origin, .. } => ClientFrame::OpenChosenOrigin(origin),
            IdChooser::Undecided | IdChooser::Cluster => {
                self.chooser = IdChooser::Cluster;
                ClientFrame::OpenOrigin
            }
        };
        self.stage = OriginStage::Requested;
        Some(frame)
    }

    pub(super) fn on_opened(&mut self, opened: Index) {
        self.stage = OriginStage::Open(opened);
        // The client has another name than at its first welcome, so its origin is out of reach.
        if matches!(self.chooser, IdChooser::Client { id, .. } if id != opened) {
            self.chooser = IdChooser::Cluster;
            self.stage = OriginStage::Evicted;
        }
    }

    /// Records that a request has failed, or that no write with an evicted origin is in flight.
    pub(super) fn request_again(&mut self, at: Instant) {
        self.stage = OriginStage::Missing(at);
    }

    /// Records that the cluster will never open the requested origin.
    pub(super) fn on_request_rejected(&mut self, retry_at: Instant) {
        self.stage = match std::mem::replace(&mut self.chooser, IdChooser::Cluster) {
            IdChooser::Client { .. } => OriginStage::Evicted,
            IdChooser::Undecided | IdChooser::Cluster => OriginStage::Missing(retry_at),
        };
    }

    /// Records that the cluster has rejected a write, because its origin is unknown.
    pub(super) fn on_write_rejected(&mut self) {
        self.stage = match (self.chooser, self.stage) {
            (IdChooser::Client { .. }, OriginStage::Open(_)) => {
                OriginStage::Missing(Instant::default())
            }
            (IdChooser::Client { .. }, OriginStage::Requested) => OriginStage::Overtaken,
            (IdChooser::Client { .. }, stage) => stage,
            (IdChooser::Undecided | IdChooser::Cluster, _) => OriginStage::Evicted,
        };
    }

    /// Returns the id with which writes can be sent now.
    pub(super) fn id(&self) -> Option<Index> {
        match (self.stage, self.chooser) {
            (OriginStage::Open(id), _) => Some(id),
            (OriginStage::Requested, IdChooser::Client { id, .. }) => Some(id),
            _ => None,
        }
    }

    pub(super) fn is_requested(&self) -> bool {
        matches!(self.stage, OriginStage::Requested | OriginStage::Overtaken)
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.stage == OriginStage::Evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: ChosenOrigin = ChosenOrigin { client: 7, since: Index::new(1) };

    fn request(keeper: &mut OriginKeeper) -> Option<ClientFrame> {
        keeper.request(Instant::default(), Format::SECOND, || true)
    }

    fn requested() -> OriginKeeper {
        let mut keeper = OriginKeeper::new();
        keeper.offer(ORIGIN, b"app");
        assert_eq!(request(&mut keeper), Some(ClientFrame::OpenChosenOrigin(ORIGIN)));
        assert_eq!(keeper.id(), Some(ORIGIN.id(b"app")));
        keeper
    }

    #[test]
    fn only_the_response_to_a_request_ends_a_chosen_origin() {
        let mut keeper = requested();
        keeper.on_write_rejected();
        assert_eq!((keeper.id(), request(&mut keeper)), (None, None));
        keeper.on_opened(ORIGIN.id(b"app"));
        assert_eq!(keeper.id(), Some(ORIGIN.id(b"app")));

        keeper.on_write_rejected();
        keeper.offer(ChosenOrigin { since: Index::new(9), ..ORIGIN }, b"app");
        assert_eq!(request(&mut keeper), Some(ClientFrame::OpenChosenOrigin(ORIGIN)));
        keeper.on_request_rejected(Instant::default());
        assert!(keeper.is_evicted());
        keeper.request_again(Instant::default());
        assert_eq!((request(&mut keeper), keeper.id()), (Some(ClientFrame::OpenOrigin), None));
    }

    #[test]
    fn a_client_with_a_new_name_has_lost_its_origin() {
        let mut keeper = requested();
        keeper.on_opened(ORIGIN.id(b"renamed"));
        assert!(keeper.is_evicted() && keeper.id().is_none());
    }
}
