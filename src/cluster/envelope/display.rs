//! The text form of envelope bodies, for traces and golden scripts.

use std::fmt;

use super::EnvelopeBody;

impl fmt::Display for EnvelopeBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft(message) => write!(f, "{message}"),
            Self::Forward(writes) => write!(f, "forward {} write(s)", writes.len()),
            Self::ReadIndex { request } => {
                write!(f, "read-index request ({})", ReadRequestNumber(*request))
            }
            Self::ReadIndexResponse { request, index } => {
                write!(f, "read index {index} ({})", ReadRequestNumber(*request))
            }
            Self::SnapshotOffer { file, .. } => {
                write!(f, "snapshot at {}/{} offered", file.metadata.index, file.metadata.term)
            }
            Self::Chunk { offset, bytes, .. } => write!(f, "chunk {offset}+{}", bytes.len()),
            Self::ChunkAck { stored_bytes, stage, .. } => {
                write!(f, "stored {stored_bytes}, {stage:?}")
            }
            Self::Piece(piece) => {
                let number = piece.number;
                let count = piece.count();
                let bytes = piece.bytes.len();
                write!(f, "piece {number} of {count}, {bytes} bytes")
            }
            Self::FetchRecords { positions, .. } => write!(f, "fetch {} records", positions.len()),
            Self::Records { records, .. } => {
                write!(f, "records: {}", crate::base::codec::byte_strings(&records.items).count())
            }
            Self::DiskFull { allows_cleanup: false } => f.write_str("disk full"),
            Self::DiskFull { allows_cleanup: true } => f.write_str("disk nearly full"),
            Self::Hash { report, .. } => write!(f, "hash at {}/{}", report.index, report.term),
            Self::Hello(hello) => {
                write!(f, "hello of boot {}, view {}", hello.boot, hello.view.version)?;
                hello.reply.iter().try_for_each(|reply| write!(f, ": {:?}", reply.verdict))
            }
            Self::Crash(report) => write!(f, "crash of boot {}", report.boot),
            Self::Links(report) => write!(f, "links, {} cut", report.unheard.len()),
            Self::Progress(_) => f.write_str("progress of the members"),
        }
    }
}

/// The number of a read-index request, displayed as the boot number and the count since that boot.
struct ReadRequestNumber(u64);

impl fmt::Display for ReadRequestNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "number {}.{}", self.0 >> 40, self.0 & ((1 << 40) - 1))
    }
}
