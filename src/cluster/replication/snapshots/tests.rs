use bytes::Bytes;

use super::*;
use crate::base::entry::SnapshotMetadata;
use crate::base::format::Format;
use crate::base::ids::Term;
use crate::cluster::consensus::stopped;
use crate::cluster::envelope::{FetchedRecords, TransferStage};
use crate::cluster::replication::context::tests::context;
use crate::state_machine::Genesis;

const PEER: NodeId = NodeId::new(2);

fn file(file_bytes: u64, hash: u64) -> SnapshotFile {
    let metadata = SnapshotMetadata { index: Index::new(9), ..SnapshotMetadata::default() };
    SnapshotFile { format: Format::FIRST, metadata, file_bytes, hash }
}

/// Starts to send a snapshot of this size to the peer.
fn send(snapshots: &mut Snapshots, cx: &mut Context, file_bytes: u64) {
    let file = file(file_bytes, 1);
    snapshots.saved = Some(file.clone());
    snapshots.send(cx, &Mvcc::new(), PEER, Term::new(4), &file.metadata);
}

fn outputs(cx: &mut Context) -> Vec<Output> {
    std::iter::from_fn(|| cx.next_output()).collect()
}

/// R14: a failed read of an earlier transfer does not end the current one.
#[test]
fn a_lost_chunk_ends_only_the_transfer_that_it_was_read_for() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    send(&mut snapshots, &mut cx, 100);
    send(&mut snapshots, &mut cx, 100);
    snapshots.on_chunk_lost(&cx, PEER, 1);
    assert_eq!((snapshots.results.len(), snapshots.outgoing.len()), (0, 1));
    snapshots.on_chunk_lost(&cx, PEER, 2);
    assert_eq!(snapshots.results, [TransferResult { to: PEER, is_sent: false }]);
    assert_eq!(snapshots.outgoing.len(), 0);
}

/// Completes all pending reads from disk and returns their offsets.
fn complete_reads(snapshots: &mut Snapshots, cx: &mut Context) -> Vec<u64> {
    let mut offsets = Vec::new();
    for output in outputs(cx) {
        if let Output::ReadChunk { to, transfer, offset, len, .. } = output {
            let bytes = Bytes::from(vec![0; len as usize]);
            snapshots.on_chunk_read(cx, to, transfer, offset, bytes);
            offsets.push(offset);
        }
    }
    assert_eq!(outputs(cx).len(), offsets.len(), "each chunk is sent");
    offsets
}

/// Acknowledges the first `chunks` chunks of the first transfer.
fn ack(snapshots: &mut Snapshots, cx: &mut Context, chunks: u64) {
    let bytes = chunks * u64::from(chunk_bytes(cx.settings.max_message_bytes));
    snapshots.on_ack(cx, PEER, 1, bytes, TransferStage::Receiving);
}

/// The receiver was restarted and has lost everything that it had acknowledged.
#[test]
fn a_restarted_receiver_gets_one_window_at_a_time() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    let chunk = u64::from(chunk_bytes(cx.settings.max_message_bytes));
    send(&mut snapshots, &mut cx, 100 * chunk);
    for chunks in 0..=50 {
        ack(&mut snapshots, &mut cx, chunks);
        assert!(complete_reads(&mut snapshots, &mut cx).len() <= 4);
    }
    cx.now = cx.now.after(cx.settings.retry_interval());
    snapshots.tick(&mut cx, &Mvcc::new());
    assert!(matches!(*outputs(&mut cx), [Output::Send { .. }]), "a new offer");
    ack(&mut snapshots, &mut cx, 0);
    // Delayed acknowledgements from before the restart do not cause more reads.
    for chunks in [30, 40, 50] {
        ack(&mut snapshots, &mut cx, chunks);
    }
    let offsets = [0, 1, 2, 3].map(|number| number * chunk);
    assert_eq!(complete_reads(&mut snapshots, &mut cx), offsets);
    // After the next offer, only new acknowledgements count.
    cx.now = cx.now.after(cx.settings.retry_interval());
    snapshots.tick(&mut cx, &Mvcc::new());
    ack(&mut snapshots, &mut cx, 1);
    assert_eq!(complete_reads(&mut snapshots, &mut cx).len(), 4);
}

/// DUR-31
#[test]
fn acknowledgements_that_arrive_together_do_not_shorten_the_timeout() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    let chunk = u64::from(chunk_bytes(cx.settings.max_message_bytes));
    let window_time = cx.settings.retry_interval() * 2;
    send(&mut snapshots, &mut cx, 100 * chunk);
    ack(&mut snapshots, &mut cx, 0);
    complete_reads(&mut snapshots, &mut cx);
    cx.now = cx.now.after(window_time);
    for chunks in 1..=WINDOW_CHUNKS {
        ack(&mut snapshots, &mut cx, chunks);
        complete_reads(&mut snapshots, &mut cx);
    }

    cx.now = cx.now.after(window_time);
    snapshots.tick(&mut cx, &Mvcc::new());
    assert!(outputs(&mut cx).is_empty(), "the next window takes as long as the last one");
    cx.now = cx.now.after(window_time);
    snapshots.tick(&mut cx, &Mvcc::new());
    assert!(matches!(*outputs(&mut cx), [Output::Send { .. }]), "a new offer");
}

/// MEM-51
#[test]
fn a_sender_that_cannot_read_records_does_not_blame_the_receiver() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    let fetch = |snapshots: &mut Snapshots, cx: &mut Context, request: u64| {
        snapshots.on_fetch(cx, &Mvcc::new(), PEER, request, std::iter::empty().collect());
    };
    send(&mut snapshots, &mut cx, 100);
    assert!(snapshots.awaits_receiver(PEER));
    fetch(&mut snapshots, &mut cx, 1);
    assert!(!snapshots.awaits_receiver(PEER), "the read is pending");
    snapshots.on_records_read(&mut cx, PEER, 1, None);
    assert!(!snapshots.awaits_receiver(PEER), "the read has failed");

    fetch(&mut snapshots, &mut cx, 2);
    let records = FetchedRecords { items: Bytes::new(), is_final: true };
    snapshots.on_records_read(&mut cx, PEER, 2, Some(records));
    assert!(snapshots.awaits_receiver(PEER));
}

/// Passes an offer to the receiver. Returns whether it opens a staging file.
fn offer(snapshots: &mut Snapshots, cx: &mut Context, hash: u64) -> bool {
    snapshots.on_offer(cx, Index::new(1), PEER, 1, Term::new(4), file(5_000, hash));
    outputs(cx).iter().any(|output| matches!(output, Output::Stage(_)))
}

/// Each chunk is a disk job, and a node with too many jobs halts.
#[test]
fn a_sender_of_tiny_chunks_cannot_fill_the_queue_to_the_disk() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    assert!(offer(&mut snapshots, &mut cx, 1));
    snapshots.on_staged(&mut cx, &StateMachine::new(Genesis::default()), 1, 0);
    let send = |snapshots: &mut Snapshots, cx: &mut Context, offset: u64| {
        snapshots.on_chunk(cx, PEER, 1, offset, Bytes::from_static(b"x"));
        outputs(cx).iter().any(|output| matches!(output, Output::StageChunk { .. }))
    };
    let jobs = (0..3_000).filter(|offset| send(&mut snapshots, &mut cx, *offset)).count();
    assert_eq!(jobs, 8);
    // Each stored chunk makes room for another one.
    snapshots.on_staged(&mut cx, &StateMachine::new(Genesis::default()), 1, 1);
    assert!(send(&mut snapshots, &mut cx, 8) && !send(&mut snapshots, &mut cx, 9));
}

#[test]
fn a_sender_of_many_offers_cannot_fill_the_queue_to_the_disk() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    assert_eq!((0..200).filter(|hash| offer(&mut snapshots, &mut cx, *hash)).count(), 1);
    // Once the disk has opened the staging file, another snapshot may replace it.
    snapshots.on_staged(&mut cx, &StateMachine::new(Genesis::default()), 0, 0);
    assert!(offer(&mut snapshots, &mut cx, 7) && !offer(&mut snapshots, &mut cx, 8));
}

/// MEM-51
#[test]
fn a_transfer_waits_for_the_receiver_only_while_its_disk_works() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    let machine = StateMachine::new(Genesis::default());
    offer(&mut snapshots, &mut cx, 1);
    assert!(snapshots.delays_transfer(&cx), "it opens the file");
    snapshots.on_staged(&mut cx, &machine, 1, 0);
    assert!(!snapshots.delays_transfer(&cx), "it waits for a chunk");
    snapshots.on_chunk(&mut cx, PEER, 1, 0, Bytes::from(vec![0; 5_000]));
    assert!(snapshots.delays_transfer(&cx), "it stores the chunk");
    snapshots.on_staged(&mut cx, &machine, 1, 5_000);
    assert!(snapshots.delays_transfer(&cx), "it verifies the file");
    snapshots.on_records_wanted(&mut cx, 1, std::iter::empty().collect());
    assert!(!snapshots.delays_transfer(&cx), "it waits for records");
    snapshots.on_failed(&cx, Some(1), "the disk is full".to_owned());
    assert!(!snapshots.delays_transfer(&cx), "it has no offer");
    offer(&mut snapshots, &mut cx, 1);
    assert!(snapshots.delays_transfer(&cx), "it ignores the offer");
}

/// DUR-37. Each attempt fills the disk, and frees its files after the failure.
#[test]
fn only_room_from_elsewhere_ends_the_delay_after_a_failed_snapshot() {
    for failures in 1..8 {
        let mut snapshots = Snapshots::new(BootId::new(0));
        let mut cx = context();
        let free_bytes = 1 << 20;
        cx.settings.disk_margin_bytes = free_bytes;
        // Something else fills the disk before the first attempt.
        snapshots.retry_if_room(&cx, 100 * free_bytes);
        for failure in 0..failures {
            cx.now = cx.now.max(snapshots.retry_at);
            snapshots.retry_if_room(&cx, free_bytes);
            assert!(offer(&mut snapshots, &mut cx, 1));
            snapshots.retry_if_room(&cx, 0);
            snapshots.on_failed(&cx, Some(1), "the disk is full".to_owned());
            snapshots.retry_if_room(&cx, 0);
            snapshots.retry_if_room(&cx, free_bytes);
            assert!(snapshots.is_busy(&cx), "after failure {failure}");
        }
        snapshots.retry_if_room(&cx, 2 * free_bytes);
        assert!(!snapshots.is_busy(&cx) && offer(&mut snapshots, &mut cx, 1));
        snapshots.on_failed(&cx, Some(1), "the disk is full again".to_owned());
        assert_eq!(snapshots.retry_at, cx.now.after(cx.settings.election));
    }
}

/// DUR-23
#[test]
fn a_failed_own_snapshot_delays_no_offer() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let mut cx = context();
    for _ in 0..3 {
        cx.now = cx.now.max(snapshots.retry_at);
        snapshots.writing =
            Some(SnapshotInProgress { log_bytes: 0, value_bytes: 0, saves_repair: false });
        snapshots.on_failed(&cx, None, "the disk is full".to_owned());
        assert!(offer(&mut snapshots, &mut cx, 1));
        snapshots.on_failed(&cx, Some(1), "the disk is full".to_owned());
        assert!(!offer(&mut snapshots, &mut cx, 1));
    }
}

/// DUR-37: The leader's snapshot can arrive while this member waits to retry its own.
#[test]
fn a_saved_snapshot_ends_the_delay_after_a_failure() {
    let mut snapshots = Snapshots::new(BootId::new(0));
    let cx = context();
    let init = stopped::init(cx.identity.node, SnapshotMetadata::default(), Vec::new());
    let mut consensus = Consensus::new(init).unwrap();
    snapshots.writing =
        Some(SnapshotInProgress { log_bytes: 0, value_bytes: 0, saves_repair: false });
    snapshots.on_failed(&cx, None, "the disk is full".to_owned());
    assert!(snapshots.is_busy(&cx));

    let saved = SnapshotFile { metadata: SnapshotMetadata::default(), ..file(100, 1) };
    snapshots.set_saved(&mut consensus, saved);
    assert!(!snapshots.is_busy(&cx));
    assert_eq!(snapshots.retry_delay, Duration::ZERO);
}
