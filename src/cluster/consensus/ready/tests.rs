//! Unit tests of `ready.rs`.

use raft::eraftpb::Message;

use super::*;

fn message_to(to: u64) -> Message {
    Message { to, ..Default::default() }
}

fn release(tracker: &mut DurabilityTracker) -> Vec<u64> {
    tracker.take_released().iter().map(|message| message.to).collect()
}

/// The example of the module documentation.
#[test]
fn empty_ready_is_durable_with_earlier_readies() {
    let mut tracker = DurabilityTracker::default();
    for number in 1..=7 {
        tracker.add_ready(number, number == 3);
        tracker.hold(number, message_to(number));
        match number {
            3 | 6 => tracker.add_write(number, None),
            _ if tracker.is_idle() => {
                tracker.handle_sync(number);
            }
            _ => {}
        }
    }
    assert_eq!(release(&mut tracker), [1, 2]);
    assert!(!tracker.is_durable(tracker.last_vote_change()));
    assert_eq!(tracker.handle_sync(3).map(|progress| progress.upto), Some(5));
    assert_eq!(release(&mut tracker), [3, 4, 5]);
    assert!(tracker.is_durable(tracker.last_vote_change()) && !tracker.is_idle());
    assert!(tracker.handle_sync(3).is_none());
    assert_eq!(tracker.handle_sync(6).map(|progress| progress.upto), Some(7));
    assert_eq!(release(&mut tracker), [6, 7]);
    assert!(tracker.is_idle());
}

/// A disk that hangs for a long time must not fill the memory with obsolete responses.
#[test]
fn held_messages_are_bounded() {
    let mut tracker = DurabilityTracker::default();
    tracker.add_ready(1, true);
    tracker.add_write(1, None);
    for receiver in 1..=MAX_HELD_MESSAGES as u64 + 2 {
        tracker.hold(1, message_to(receiver));
    }
    // R14: without this message, the leader would wait forever for the outcome of the transfer.
    tracker.hold(1, Message { msg_type: MessageType::MsgSnapshot, to: 7, ..Default::default() });
    tracker.handle_sync(1);
    let released_messages = release(&mut tracker);
    assert_eq!(
        (released_messages.len(), released_messages.last()),
        (MAX_HELD_MESSAGES + 1, Some(&7))
    );
    // New messages are held again.
    tracker.hold(2, message_to(8));
    tracker.handle_sync(2);
    assert_eq!(tracker.held.len(), 1);
}

#[test]
fn one_sync_of_two_installs_reports_the_newer_one() {
    let metadata = |index| SnapshotMetadata { index: Index::new(index), ..Default::default() };
    let mut tracker = DurabilityTracker::default();
    for number in 1..=2 {
        tracker.add_ready(number, false);
        tracker.add_write(number, Some(metadata(number * 10)));
    }
    assert!(tracker.is_installing());
    let progress = tracker.handle_sync(2).unwrap();
    assert_eq!((progress.upto, progress.install), (2, Some(metadata(20))));
    assert!(!tracker.is_installing());
}
