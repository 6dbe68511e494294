//! Applies the entries that concern the members.

use super::change::RequestProgress;
use super::{MemberChange, MemberRejection};
use crate::base::entry::{ConfState, Entry, EntryKind, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::Index;
use crate::error::Result;
use crate::state_machine::{AppliedEntry, CommandResponse, MachineState, Origin, StateMachine};

impl StateMachine {
    /// Applies a committed configuration change. `conf` is the configuration that results from it.
    ///
    /// # Errors
    ///
    /// Fails if the entry is out of order. The node must then halt.
    pub fn apply_conf(&mut self, entry: &Entry, conf: ConfState) -> Result<()> {
        self.check_order(entry, EntryKind::ConfChange)?;
        self.state.members.apply_conf(&conf, entry.index);
        self.state.metadata = SnapshotMetadata { index: entry.index, term: entry.term, conf };
        Ok(())
    }

    /// Raises the cluster's format to `format`, if that is the next one and all members still
    /// agree.
    ///
    /// Fails if this program does not support the new format. The node must then halt.
    pub(in crate::state_machine) fn raise_format(
        &mut self,
        format: Format,
    ) -> Result<CommandResponse> {
        if format == self.state.format.next() && self.state.members.agree_to(format) {
            self.limits.formats.check(format, "the cluster")?;
            self.state.format = format;
        }
        Ok(CommandResponse::Announced)
    }

    /// Applies a request to change the members. It is postponed while another change is pending.
    pub(in crate::state_machine) fn request_change(
        &mut self,
        origin: &Origin,
        change: MemberChange,
        index: Index,
    ) -> CommandResponse {
        let MachineState { cluster, members, .. } = &mut self.state;
        if members.pending().is_some() {
            return CommandResponse::Postponed;
        }
        match members.request(origin, change, *cluster, index) {
            Ok(RequestProgress::Done(id)) => CommandResponse::MemberChanged(id),
            Ok(RequestProgress::Pending) => CommandResponse::Unfinished,
            Err(rejection) => rejection.into(),
        }
    }

    /// Applies the entry that ends the pending change, and returns the response for its requester.
    pub(in crate::state_machine) fn finish_change(
        &mut self,
        requested_at: Index,
        refusal: Option<MemberRejection>,
        secret: u64,
        index: Index,
    ) -> AppliedEntry {
        let MachineState { metadata, members, windows, .. } = &mut self.state;
        let finished = members.finish(requested_at, refusal, secret, &metadata.conf, index);
        let Some((origin, result)) = finished else {
            return AppliedEntry::new(None, CommandResponse::Empty);
        };
        let response = result.map_or_else(CommandResponse::from, CommandResponse::MemberChanged);
        windows.record(&origin, &response);
        windows.retain(|node| members.get(node).is_some());
        AppliedEntry::new(Some(origin), response)
    }
}
