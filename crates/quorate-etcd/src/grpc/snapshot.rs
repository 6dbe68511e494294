//! The file that the Snapshot call sends: a database of etcd, and then its SHA-256.
//!
//! The member needs no room on its disk for it, and no copy of its data. It reads one state twice:
//! first to measure the file, and then to send it.

use std::io::{self, BufWriter, Read, Write};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use quorate::backup::BackupReader;
use quorate_tcp::internals::run_blocking;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::Status;

use super::alarm::members_of;
use crate::database::DatabaseContent;
use crate::proto::etcdserverpb::{Member, ResponseHeader, SnapshotResponse};

/// A database's size is always a multiple of this value, so a file's size reveals whether a digest
/// follows the database.
const BLOCK_BYTES: u64 = 512;
const DIGEST_BYTES: u64 = 32;

const CHUNK_BYTES: usize = 32 * 1024;
const MAX_QUEUED_CHUNKS: usize = 8;

/// A download fails if the client reads nothing for this long. The limit is needed because an open
/// snapshot keeps memory from being freed.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Verifies the digest at the end of a snapshot.
///
/// # Errors
///
/// Fails with [`InvalidData`](io::ErrorKind::InvalidData) if the digest is missing or wrong.
pub fn check_digest(mut file: impl Read, file_bytes: u64) -> io::Result<()> {
    let invalid = |text: String| Err(io::Error::new(io::ErrorKind::InvalidData, text));
    if file_bytes % BLOCK_BYTES != DIGEST_BYTES {
        return invalid(format!(
            "it ends at byte {file_bytes} without a digest: it is incomplete, or a copy of \
             member/snap/db, which needs --skip-hash-check"
        ));
    }
    let content_bytes = file_bytes - DIGEST_BYTES;
    let mut expected = [0; 32];
    let mut digest = DigestWriter { digest: Context::new(&SHA256), out: io::sink() };
    io::copy(&mut file.by_ref().take(content_bytes), &mut digest)?;
    file.read_exact(&mut expected)?;
    if digest.digest.finish().as_ref() != expected {
        return invalid(format!("its SHA-256 digest does not match bytes 0 to {content_bytes}"));
    }
    Ok(())
}

/// Starts writing a snapshot on a blocking thread, and returns the stream of its messages. The
/// thread advances only as fast as the client reads.
pub(super) fn download(
    reader: BackupReader,
    members: Vec<Member>,
    header: Option<ResponseHeader>,
    permit: OwnedSemaphorePermit,
) -> BoxStream<'static, Result<SnapshotResponse, Status>> {
    let (sender, responses) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let chunks = ChunkWriter { sender, runtime: Handle::current(), header, remaining_bytes: 0 };
    let task = run_blocking(move || {
        let _permit = permit;
        write_snapshot(&reader, &members, chunks)
    });
    let responses =
        stream::try_unfold((responses, Box::pin(task)), async |(mut responses, task)| {
            if let Some(response) = responses.recv().await {
                return Ok(Some((response, (responses, task))));
            }
            match task.await.unwrap_or_else(Err) {
                Ok(()) => Ok(None),
                Err(error) => Err(Status::internal(format!("cannot send the snapshot: {error}"))),
            }
        });
    responses.boxed()
}

fn write_snapshot(
    reader: &BackupReader,
    members: &[Member],
    mut chunks: ChunkWriter,
) -> io::Result<()> {
    let head = reader.head();
    let content = DatabaseContent {
        head,
        members: members.iter().map(describe_member).collect(),
        alarms: members_of(head.attributes.keys()).iter().map(|member| member.get()).collect(),
    };
    let layout = content.measure(reader.versions())?;
    chunks.remaining_bytes = layout.file_bytes() + DIGEST_BYTES;
    let digest = DigestWriter { digest: Context::new(&SHA256), out: chunks };
    let mut buffer = BufWriter::with_capacity(CHUNK_BYTES, digest);
    let written = content.write(reader.versions(), layout, &mut buffer);
    // Take the buffer apart before checking the result. Dropping it after an error would flush it,
    // and so wait for the client again.
    let (DigestWriter { digest, mut out }, _) = buffer.into_parts();
    written?;
    out.write_all(digest.finish().as_ref())
}

fn describe_member(member: &Member) -> (u64, String) {
    let json = json!({
        "id": member.id,
        "name": member.name,
        "peerURLs": member.peer_urls,
        "clientURLs": member.client_urls,
        "isLearner": member.is_learner,
    });
    (member.id, json.to_string())
}

/// Computes the digest of the bytes that it passes on.
struct DigestWriter<W> {
    digest: Context,
    out: W,
}

impl<W: Write> Write for DigestWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A writer that sends its bytes to the client as snapshot messages. It blocks while the queue is
/// full.
struct ChunkWriter {
    sender: mpsc::Sender<SnapshotResponse>,
    runtime: Handle,
    header: Option<ResponseHeader>,
    remaining_bytes: u64,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(chunk) = bytes.chunks(CHUNK_BYTES).next() else { return Ok(0) };
        let remaining_bytes = self.remaining_bytes.checked_sub(chunk.len() as u64);
        let remaining_bytes = remaining_bytes.expect("the file has the size that was measured");
        self.remaining_bytes = remaining_bytes;
        let response = SnapshotResponse {
            header: self.header,
            remaining_bytes,
            blob: Bytes::copy_from_slice(chunk),
            version: super::CLUSTER_VERSION.to_owned(),
        };
        let sent = self.runtime.block_on(self.sender.send_timeout(response, SEND_TIMEOUT));
        sent.map(|()| chunk.len()).map_err(|_| io::Error::other("the client has stopped reading"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
