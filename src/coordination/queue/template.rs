//! What a schedule needs from a queue: a job that can be stored, and enqueued many times.

use std::fmt;

use bytes::{Bytes, BytesMut};

use super::metadata::JobMetadata;
use crate::base::codec::{Encode, checksum, impl_encode};

/// The parts of an [`Enqueue`](super::Enqueue) that are the same in each run of a schedule.
///
/// The template stores only the name of its queue. So the job always goes to a queue in the scope
/// of the handle that enqueues it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::coordination) struct JobTemplate {
    /// The name of the queue.
    pub(in crate::coordination) queue: Bytes,
    pub(in crate::coordination) value: Bytes,
    pub(super) metadata: JobMetadata,
    pub(super) priority: i16,
    /// The delay before the job becomes ready, in milliseconds.
    pub(in crate::coordination) delay: u64,
    pub(super) max_len: Option<u64>,
}

impl_encode!(struct JobTemplate { queue, value, metadata, priority, delay, max_len });

/// Shows only checksums of the value and the metadata, which may be large or secret.
impl fmt::Display for JobTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, value, metadata, priority, delay, max_len } = self;
        write!(f, "queue \"{}\", ", queue.escape_ascii())?;
        write!(f, "value of {} bytes with CRC {:08x}, ", value.len(), checksum(0, value))?;
        if !metadata.is_empty() {
            let mut encoded = BytesMut::new();
            metadata.encode_to(&mut encoded);
            write!(f, "metadata with CRC {:08x}, ", checksum(0, &encoded))?;
        }
        write!(f, "priority {priority}, delay {delay} ms")?;
        if let Some(max_len) = max_len {
            write!(f, ", max_len {max_len}")?;
        }
        Ok(())
    }
}
