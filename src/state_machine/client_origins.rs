//! Client origins: the dedup windows of clients, which are not members.
//!
//! A member proposes the write of a client as its own, with the client's [`ClientStamp`]. If the
//! connection breaks, the client sends the write again, possibly to another member. The two
//! proposals differ, but they have the same stamp, so only the first one is applied:
//!
//! ```text
//!   index  entry                                      response
//!     7    from 1, #4: open an origin for "app"       origin 7
//!     8    from 1, #5: put a, for origin 7, #1        put at revision 2
//!     9    from 2, #9: put a, for origin 7, #1        repeated: put at revision 2
//! ```
//!
//! The id of such an origin is the index of the entry that opened it, so no id is used twice.
//! Origins do not expire. If [`MAX_ORIGINS`] origins exist, opening another one evicts the least
//! recently used origin. A write of an evicted origin is rejected and never creates a window, so it
//! is never applied twice.
//!
//! From format 2 on, a client chooses the id of its first origin, so that its first write need not
//! wait for the id. A delayed request must not open that origin again after an eviction. So the
//! request names an index from before its first copy was sent: see [`ChosenOrigin`].

use std::collections::BTreeMap;

use bytes::Bytes;

use super::command_response::{CommandResponse, Rejection};
use super::dedup::{Execution, ResponseSlots};
use super::restriction::ClientStamp;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::format::Format;
use crate::base::ids::Index;
use crate::base::members::MAX_NAME_BYTES;

/// The maximum number of origins. With full windows, they take about 100 MiB.
pub const MAX_ORIGINS: usize = 4096;

/// The maximum number of sequence numbers in a client's dedup window. The window begins at the
/// watermark: the lowest sequence number for which the client still awaits a response.
pub const MAX_CLIENT_WINDOW: usize = 1024;

/// Returns the size of a client's dedup window, and so the most writes that it has in flight.
pub fn client_window(format: Format) -> usize {
    if format > Format::SECOND { MAX_CLIENT_WINDOW } else { 256 }
}

/// The bit that distinguishes a chosen id from the index of an entry.
const CHOSEN_BIT: u64 = 1 << 63;

/// An origin whose id its client has chosen.
///
/// It can be opened only while less than half of the table was used after `since`. After an origin
/// is evicted, at least half of the table was used after its `since`. That number never falls, so
/// an evicted or refused origin is never opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChosenOrigin {
    /// The random id of the client.
    pub client: u64,
    /// An entry that was applied before the client first used the origin.
    pub since: Index,
}

impl_encode!(struct ChosenOrigin { client, since });

impl ChosenOrigin {
    /// Returns the id of the origin for a client with this name.
    ///
    /// Members keep whole responses under this id, also after an eviction. The hash keeps a client
    /// with another name from opening the same id, and so from reading them.
    pub fn id(self, name: &[u8]) -> Index {
        let hash = hmac_sha256::Hash::hash(&[&self.client.to_le_bytes(), name].concat());
        let start = hash.first_chunk().expect("the hash has 32 bytes");
        Index::new(u64::from_le_bytes(*start) | CHOSEN_BIT)
    }
}

/// The origins of all clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClientOrigins {
    by_id: BTreeMap<Index, ClientOrigin>,
}

/// The recorded responses to the writes of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClientOrigin {
    /// Only a client with this name can use the origin.
    pub(super) name: Bytes,
    /// The last entry that has opened or used the origin.
    pub(super) last_use: Index,
    pub(super) responses: ResponseSlots<MAX_CLIENT_WINDOW>,
}

impl_encode!(struct ClientOrigin { name, last_use, responses });

/// Identifies a client's write that the client's dedup window has accepted, either as a new write
/// or as a repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientWrite {
    pub origin: Index,
    pub sequence: u64,
    pub watermark: u64,
    /// Whether this member's response can contain data that the dedup window does not record.
    ///
    /// False after a restore from a snapshot, because the restore loses that data.
    pub returns_data: bool,
}

impl ClientWrite {
    pub(super) fn new(stamp: &ClientStamp, returns_data: bool) -> Self {
        let ClientStamp { origin, sequence, watermark, .. } = *stamp;
        Self { origin, sequence, watermark, returns_data }
    }
}

impl ClientOrigins {
    /// Opens an origin in the entry at `index`, which is also its id unless the id is `chosen`.
    ///
    /// Adds the cost to `examined`.
    pub(super) fn open(
        &mut self,
        name: &[u8],
        chosen: Option<ChosenOrigin>,
        index: Index,
        max_origins: usize,
        examined: &mut usize,
    ) -> CommandResponse {
        let id = chosen.map_or(index, |chosen| chosen.id(name));
        let mut may_open = is_valid_name(name);
        match (self.by_id.get(&id), chosen) {
            (Some(origin), _) if origin.name == name => return CommandResponse::OriginOpened(id),
            (Some(_), _) => may_open = false,
            (None, Some(ChosenOrigin { since, .. })) => {
                *examined += self.by_id.len();
                let newer = self.by_id.values().filter(|origin| origin.last_use > since).count();
                may_open &= newer < max_origins / 2;
            }
            (None, None) => {}
        }
        if !may_open {
            return CommandResponse::Rejected(Rejection::OriginUnknown);
        }
        if self.by_id.len() >= max_origins {
            *examined += max_origins;
            self.evict(name);
        }
        // Copy the name. A slice would keep the command's whole message in memory.
        let name = Bytes::copy_from_slice(name);
        let responses = ResponseSlots::new(0);
        self.by_id.insert(id, ClientOrigin { name, last_use: index, responses });
        CommandResponse::OriginOpened(id)
    }

    /// Removes the least recently used origin.
    ///
    /// `opener` is the name of the client that opens a new origin. If this name already has half of
    /// all origins, its own least recently used origin is removed. So a client that restarts in a
    /// loop cannot evict the origins of all other clients.
    fn evict(&mut self, opener: &[u8]) {
        let owned = self.by_id.values().filter(|origin| origin.name == opener).count();
        let half = self.by_id.len() / 2;
        let candidates = self.iter().filter(|(_, origin)| owned < half || origin.name == opener);
        let (oldest, _) =
            candidates.min_by_key(|(_, origin)| origin.last_use).expect("the table is full");
        self.by_id.remove(&oldest);
    }

    /// Decides whether to apply the write in the entry at `index`.
    pub(super) fn admit(&mut self, stamp: &ClientStamp, index: Index, format: Format) -> Execution {
        let found = self.by_id.get_mut(&stamp.origin);
        let Some(origin) = found.filter(|origin| origin.name == stamp.name) else {
            return Execution::Skip(CommandResponse::Rejected(Rejection::OriginUnknown));
        };
        origin.last_use = index;
        let ClientStamp { sequence, watermark, .. } = *stamp;
        origin.responses.admit(
            sequence,
            watermark,
            client_window(format),
            Rejection::ClientWindowFull,
        )
    }

    /// Records the response to a write that [`admit`](Self::admit) accepted.
    pub(super) fn record(&mut self, write: &ClientWrite, response: &CommandResponse) {
        // The origin may have been evicted while its command was unfinished.
        if let Some(origin) = self.by_id.get_mut(&write.origin) {
            origin.responses.record(write.sequence, response);
        }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (Index, &ClientOrigin)> {
        self.by_id.iter().map(|(id, origin)| (*id, origin))
    }

    /// Returns whether the origins of a snapshot at `applied` are within their limits.
    pub(super) fn is_valid(&self, applied: Index) -> bool {
        self.by_id.len() <= MAX_ORIGINS
            && self.iter().all(|(id, origin)| {
                let opened_at = if id.get() & CHOSEN_BIT == 0 { id } else { Index::default() };
                is_valid_name(&origin.name)
                    && (opened_at..=applied).contains(&origin.last_use)
                    && origin.responses.is_valid()
            })
    }
}

impl Encode for ClientOrigins {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.by_id.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let mut by_id: BTreeMap<Index, ClientOrigin> = Encode::decode_from(reader, what)?;
        for origin in by_id.values_mut() {
            // Copy the name. A slice would keep the whole input in memory.
            origin.name = Bytes::copy_from_slice(&origin.name);
        }
        Ok(Self { by_id })
    }
}

fn is_valid_name(name: &[u8]) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
}

#[cfg(test)]
mod tests;
