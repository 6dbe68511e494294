//! Appends batches of entries to the log and syncs them, in a directory below `target`.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use quorate::internals::{
    Entry, EntryKind, HardState, Incarnation, InitialContents, LogRoom, OpenedStorage,
    StorageOptions, open_storage,
};
use quorate::{ClusterId, Disk};

use crate::{MEMBER, VALUE, log_start};

/// More than a record of the log needs for an entry with [`VALUE`].
const RECORD_BYTES: u64 = 512;
/// More than a batch needs besides its entries.
const BATCH_BYTES: u64 = 4096;

pub(crate) fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log/append-and-sync");
    for batch in [1, 64, 1024] {
        // Not the system's folder for temporary files, which may be in memory.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut storage = open(dir.path());
        let mut index = storage.metadata.index;
        let term = storage.metadata.term;
        group.throughput(Throughput::Elements(batch));
        group.bench_function(batch.to_string(), |bench| {
            bench.iter(|| {
                let entry = |_| {
                    index = index.next();
                    Entry { index, term, kind: EntryKind::Normal, data: Bytes::from_static(&VALUE) }
                };
                let entries: Vec<_> = (0..batch).map(entry).collect();
                let room = storage.wal.prepare(BATCH_BYTES + batch * RECORD_BYTES).unwrap();
                assert!(room != LogRoom::None, "the disk is full");
                storage.wal.append(&entries, None).unwrap();
                storage.wal.sync().unwrap();
                // As after a snapshot, so that the log reuses its segments.
                storage.wal.release(index).unwrap();
            });
        });
    }
}

fn open(dir: &Path) -> OpenedStorage {
    let data_dir = dir.to_owned();
    let wal_dir = dir.join("wal");
    let options = StorageOptions { data_dir, wal_dir, segment_bytes: 16 << 20, max_snapshots: 2 };
    let metadata = log_start();
    let initial_contents = InitialContents {
        cluster: ClusterId::new(1),
        node: MEMBER,
        name: String::new(),
        incarnation: Incarnation::new(1),
        hard_state: HardState::after(&metadata),
        metadata,
        initial_snapshot: None,
    };
    open_storage(Arc::new(Disk::default()), options, initial_contents).unwrap()
}
