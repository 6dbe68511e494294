//! A command on its way from a caller to the log.

use bytes::BytesMut;

use super::codec::decode_unstamped;
use super::{Command, CommandProperties, CommandPurpose};
use crate::base::codec::Malformed;
use crate::state_machine::cost::Workload;
use crate::state_machine::restriction::Restriction;

/// Only a command of up to this size can be urgent, and pass other writes. It fits many acks.
pub const MAX_URGENT_BYTES: usize = 16 << 10;

/// The bytes of a command, and all that a backend needs to know to queue and send them.
///
/// The caller's thread creates it. The command itself does not travel, because its values would
/// take their memory twice, and the event loop would have to free them.
#[derive(Clone, Debug)]
pub struct EncodedCommand {
    /// Free space for the header, then the command and its restriction.
    pub payload: BytesMut,
    pub properties: CommandProperties,
    pub workload: Workload,
    /// Whether the command is short and adds no data, like the entry of a lock or a deletion.
    pub is_light: bool,
    /// Whether a member relays the command for a client.
    pub is_relayed: bool,
    /// Whether the command is an attempt of a call of `transact`.
    pub is_attempt: bool,
    /// Whether the command enters a wait queue, and its caller would leave again instead of
    /// waiting. The member of a client then does not propose it if the queue is busy.
    pub is_try: bool,
}

impl EncodedCommand {
    pub fn new(command: &Command) -> Self {
        Self::restricted(command, &Restriction::default())
    }

    pub fn restricted(command: &Command, restriction: &Restriction) -> Self {
        let properties = command.properties();
        let payload = command.encode_as(properties.format, restriction);
        Self {
            is_light: payload.len() <= MAX_URGENT_BYTES && !command.adds_data(),
            payload,
            properties,
            workload: Workload::of(command),
            is_relayed: restriction.client.is_some(),
            is_attempt: restriction.attempt.is_some(),
            is_try: false,
        }
    }

    /// Copies a command that the backend itself repeats. Such a command waits in no queue.
    pub fn repeated(payload: &[u8], properties: CommandProperties) -> Self {
        Self {
            payload: BytesMut::from(payload),
            properties,
            workload: Workload::default(),
            is_light: true,
            is_relayed: false,
            is_attempt: false,
            is_try: false,
        }
    }

    /// Returns whether the command is small, and ends a lease, the hold of a lock or a claim.
    pub fn is_small_release(&self) -> bool {
        self.properties.purpose == CommandPurpose::Release && self.payload.len() <= MAX_URGENT_BYTES
    }

    /// Moves the command out, and leaves its properties with an empty payload.
    pub fn take(&mut self) -> Self {
        let payload = std::mem::take(&mut self.payload);
        Self { payload, workload: std::mem::take(&mut self.workload), ..*self }
    }

    /// Returns a copy of the command. Only a contended key and a full store need one.
    pub fn decode(&self) -> Result<(Command, Restriction), Malformed> {
        decode_unstamped(&self.payload)
    }
}
