//! The text form of envelope bodies, for traces and golden scripts.

use std::fmt;

use super::EnvelopeBody;
use crate::cluster::consensus::{QuorumMessage, ROUND_COUNTER_BITS};

impl fmt::Display for EnvelopeBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft(message) | Self::ExplicitTransfer(message) => write!(f, "{message}"),
            Self::Quorum(message) => write!(f, "{message}"),
            Self::Forward(writes) => write!(f, "forward {} write(s)", writes.len()),
            Self::ReadIndex { request } => {
                write!(f, "read-index request ({})", RoundNumber(*request))
            }
            Self::ReadIndexResponse { request, index } => {
                write!(f, "read index {index} ({})", RoundNumber(*request))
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
            Self::Stability(report) => write!(f, "stable for {:?}", report.stable_for),
            Self::Echo(echo) => write!(f, "echo {}", echo.sequence),
            Self::WallTime { time } => write!(f, "a job is overdue at {time}"),
            Self::Progress(_) => f.write_str("progress of the members"),
        }
    }
}

impl fmt::Display for QuorumMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommitNotice { term, index } => write!(f, "commit notice {index} (term {term})"),
            Self::ReadRequest { term, round } => {
                write!(f, "read request ({}, term {term})", RoundNumber(*round))
            }
            Self::ReadResponse { round, durable, from_leader } => {
                write!(f, "read response, durable {durable}")?;
                if let Some(leader) = from_leader {
                    write!(f, ", commit {}", leader.commits.commit)?;
                    if let Some(highest) = leader.commits.notices.values().max() {
                        write!(f, ", notice {highest}")?;
                    }
                }
                write!(f, " ({})", RoundNumber(*round))
            }
        }
    }
}

/// The number of a read round, displayed as the boot number and the count since that boot.
struct RoundNumber(u64);

impl fmt::Display for RoundNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counter = self.0 & ((1 << ROUND_COUNTER_BITS) - 1);
        write!(f, "round {}.{counter}", self.0 >> ROUND_COUNTER_BITS)
    }
}
