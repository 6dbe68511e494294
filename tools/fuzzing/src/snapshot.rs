//! The target `snapshot_read`: restores state machines from received and corrupt snapshots.
//!
//! Guarantees:
//! - Received bytes are rejected if they are not an intact snapshot file. Otherwise the bytes
//!   restore a state machine, and a snapshot of that machine restores the same state again.
//! - A snapshot file that has changed on the disk is never used. The node starts from an older
//!   snapshot or from the initial state (genesis), with all later entries. If the log does not
//!   reach back that far, the directory is rejected (`DUR-18`).
//! - A snapshot with changed sections is rejected, or restores a state machine that writes the same
//!   bytes again. That machine applies further entries, or rejects them with an error.

use super::corruption::{add, corrupt};
use super::input::CaseReader;
use super::members::{CLUSTER, genesis};
use super::{command, disk};
use quorate::internals::{
    ErrorKind, OpenedStorage, Section, SnapshotFileId, SnapshotHeader, SnapshotInfo,
    SnapshotMetadata, StateMachine, StateSnapshot,
};
use quorate::{Error, Format, Index, Result, Term};
use quorate_sim::MemoryDisk;

/// Runs a case.
pub fn snapshot_read(data: &[u8]) {
    let mut input = CaseReader::new(data);
    match input.byte() % 3 {
        0 => check_received_file(&mut input),
        1 => check_corruption_on_disk(&mut input),
        _ => check_changed_sections(&mut input),
    }
}

fn opened(disk: &MemoryDisk) -> Result<OpenedStorage> {
    disk::open(disk, 4 << 10, 2)
}

fn write(opened: &OpenedStorage, snapshot: &StateSnapshot) -> SnapshotInfo {
    let revision = snapshot.revision();
    let compacted = snapshot.compacted();
    let head = SnapshotHeader {
        format: Format::FIRST,
        cluster: CLUSTER,
        metadata: snapshot.metadata().clone(),
        revision,
        compacted,
    };
    opened.snapshots.write(&head, snapshot.sections()).unwrap()
}

/// Checks the error for an invalid file.
fn check_rejection(error: &Error) {
    let kinds = [ErrorKind::Corrupt, ErrorKind::Foreign, ErrorKind::UnsupportedFormat];
    assert!(kinds.contains(&error.kind()), "{error:?}");
    assert!(!error.to_string().is_empty());
}

// ---- received

/// Returns the number at offset `at` of a file, or 0 if the file is too short.
fn read_u64(file: &[u8], at: usize) -> u64 {
    let bytes = file.get(at..).and_then(|rest| rest.first_chunk::<8>());
    bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Receives a corrupt snapshot file whose announced size and hash match the corrupt bytes.
fn check_received_file(input: &mut CaseReader<'_>) {
    let sender = MemoryDisk::new();
    let machine = command::machine(&mut CaseReader::new(input.bytes()));
    if machine.applied().0 == genesis().metadata.index {
        return; // no member sends a snapshot of the initial state
    }
    write(&opened(&sender).unwrap(), &machine.snapshot());
    let mut file = disk::read(&sender, disk::list(&sender, "data/snap").first().unwrap());
    for _ in 0..input.below(4) {
        corrupt(input, &mut file);
    }
    let disk = MemoryDisk::new();
    let node = opened(&disk).unwrap();
    let index = Index::new(read_u64(&file, 32));
    let term = Term::new(read_u64(&file, 40));
    let hash = read_u64(&file, file.len().saturating_sub(8));
    let key = SnapshotFileId { index, term, file_bytes: file.len() as u64, hash };
    let mut stage = node.snapshots.receive(key).unwrap();
    for piece in file.chunks(700) {
        let have = stage.received_bytes();
        stage.write(have, piece).unwrap();
    }
    match stage.finish() {
        Err(error) => check_rejection(&error),
        Ok((head, sections)) => match StateMachine::restore(sections, &head.metadata) {
            Err(error) => check_rejection(&error),
            Ok(machine) => {
                check_round_trip(&machine);
                let info = node.snapshots.adopt(&mut stage).unwrap();
                assert_eq!((info.hash, info.metadata), (hash, head.metadata));
                let (_, sections) = node.snapshots.open(index).unwrap();
                let found = StateMachine::restore(sections, machine.snapshot().metadata()).unwrap();
                assert_eq!(found.snapshot().hash(), machine.snapshot().hash());
            }
        },
    }
    drop(node);
    // The log does not refer to the received snapshot yet, so the next open does not use it.
    let node = opened(&disk).unwrap();
    assert_eq!((node.metadata.index, node.snapshots.list().len()), (genesis().metadata.index, 0));
}

/// Checks that taking a snapshot of `machine` and restoring it yields the same state.
fn check_round_trip(machine: &StateMachine) {
    let snapshot = machine.snapshot();
    let restored = StateMachine::restore(snapshot.sections(), snapshot.metadata()).unwrap();
    assert_eq!(restored.snapshot().hash(), snapshot.hash());
}

// ---- on disk

/// Writes two snapshots, corrupts one or both of them, and opens the directory again.
fn check_corruption_on_disk(input: &mut CaseReader<'_>) {
    let disk = MemoryDisk::new();
    let mut node = opened(&disk).unwrap();
    let mut machine = StateMachine::new(genesis());
    let mut snapshots = Vec::new();
    for _ in 0..2 {
        let mut case = CaseReader::new(input.bytes());
        let mut entries = Vec::new();
        command::apply(&mut machine, &mut case, &mut entries);
        // Each batch fills its segment, so the next batch starts a new one.
        node.wal.append(&entries, None).unwrap();
        node.wal.sync().unwrap();
        if !entries.is_empty() {
            snapshots.push(machine.snapshot());
            write(&node, &machine.snapshot());
        }
    }
    let released = input.flag();
    if released && let Some(oldest) = snapshots.first() {
        node.wal.prepare(0).unwrap();
        node.wal.release(oldest.metadata().index).unwrap();
    }
    drop(node);
    let files = disk::list(&disk, "data/snap");
    for (path, changes) in files.iter().rev().zip([true, input.flag()]) {
        let intact = disk::read(&disk, path);
        let mut bytes = disk::read(&disk, path);
        for _ in 0..1 + input.below(2) {
            corrupt(input, &mut bytes);
        }
        if changes && bytes != intact {
            disk.put(path, &bytes);
            snapshots.retain(|snapshot| {
                !path.to_string_lossy().contains(&file_stem(snapshot.metadata()))
            });
        }
    }
    super::inspect::inspect_all(&disk);
    check_reopen(&disk, &snapshots, machine.applied().0, released);
}

fn file_stem(metadata: &SnapshotMetadata) -> String {
    format!("{:016x}-{:016x}", metadata.index.get(), metadata.term.get())
}

/// Checks that the directory reopens from the newest of the `intact` snapshots.
fn check_reopen(disk: &MemoryDisk, intact: &[StateSnapshot], last: Index, released: bool) {
    let node = match opened(disk) {
        Ok(node) => node,
        Err(error) => {
            check_rejection(&error);
            // The corruption may also have changed the version or the cluster id, with a valid
            // checksum. The error then has another kind.
            let needed = released && intact.is_empty();
            assert!(
                needed || !error.is_corrupt(),
                "the directory was rejected, although its log is sufficient for recovery: {error}"
            );
            return;
        }
    };
    let newest = intact.iter().map(StateSnapshot::metadata).max_by_key(|metadata| metadata.index);
    let start = newest.cloned().unwrap_or(genesis().metadata);
    assert_eq!(node.metadata, start, "DUR-18");
    let indexes: Vec<u64> = node.entries.iter().map(|entry| entry.index.get()).collect();
    assert_eq!(indexes, (start.index.next().get()..=last.get()).collect::<Vec<_>>());
    if let Some(info) = &node.snapshot {
        let (head, sections) = node.snapshots.open(info.metadata.index).unwrap();
        let machine = StateMachine::restore(sections, &head.metadata).unwrap();
        let snapshot =
            intact.iter().find(|snapshot| *snapshot.metadata() == info.metadata).unwrap();
        assert_eq!(machine.snapshot().hash(), snapshot.hash());
    }
}

// ---- sections

/// Changes the sections of a state snapshot.
fn check_changed_sections(input: &mut CaseReader<'_>) {
    let snapshot = command::machine(&mut CaseReader::new(input.bytes())).snapshot();
    let mut sections: Vec<(u8, Vec<u8>)> = snapshot
        .sections()
        .map(Result::unwrap)
        .map(|section| (section.kind, section.bytes.to_vec()))
        .collect();
    for _ in 0..1 + input.below(4) {
        let at = input.below(sections.len());
        let Some((_, bytes)) = sections.get_mut(at) else { break };
        match input.byte() % 4 {
            0 => {
                let offset = usize::from(input.short()) % bytes.len().max(1);
                add(input, bytes, offset);
            }
            1 => {
                sections.remove(at);
            }
            2 => {
                let again = sections[at].clone();
                sections.insert(at, again);
            }
            _ => corrupt(input, bytes),
        }
    }
    let sections: Vec<Section> =
        sections.into_iter().map(|(kind, bytes)| Section { kind, bytes: bytes.into() }).collect();
    let given: Vec<_> = sections.iter().cloned().map(Ok).collect();
    match StateMachine::restore(given.into_iter(), snapshot.metadata()) {
        Err(error) => check_rejection(&error),
        Ok(mut machine) => {
            let written: Vec<Section> = machine.snapshot().sections().map(Result::unwrap).collect();
            let bytes = |sections: Vec<Section>| -> Vec<u8> {
                sections.into_iter().flat_map(|section| section.bytes).collect()
            };
            assert_eq!(bytes(written), bytes(sections), "the restored state writes other bytes");
            check_round_trip(&machine);
            let mut case = CaseReader::new(input.bytes());
            command::apply(&mut machine, &mut case, &mut Vec::new());
        }
    }
}
