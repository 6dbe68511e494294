use super::*;
use crate::mvcc::tests::fixtures::{assert_fixture, encoded};

fn origin(boot: u64, sequence: u64, watermark: u64) -> Origin {
    let node = NodeId::new(1);
    let incarnation = Incarnation::new(10);
    Origin { node, incarnation, boot: BootId::new(boot), sequence, watermark }
}

fn put(revision: u64) -> CommandResponse {
    CommandResponse::Put { revision: Revision::new(revision), prev: None }
}

/// Admits a proposal. If it is new, applies it as a put with the next revision.
fn apply(windows: &mut DedupWindows, revision: &mut u64, origin: Origin) -> CommandResponse {
    match windows.admit(&origin) {
        Execution::Repeat(response) | Execution::Skip(response) => response,
        Execution::Apply => {
            *revision += 1;
            let response = put(*revision);
            windows.record(&origin, &response);
            response
        }
    }
}

#[test]
fn a_repeat_gets_the_first_response_and_a_late_proposal_is_superseded() {
    let mut windows = DedupWindows::default();
    let mut revision = 1;
    let mut apply = |boot, sequence, watermark| {
        apply(&mut windows, &mut revision, origin(boot, sequence, watermark))
    };
    assert_eq!(apply(1, 1, 1), put(2));
    assert_eq!(apply(1, 3, 1), put(3), "a proposal can overtake another");
    assert_eq!(apply(1, 2, 1), put(4));
    assert_eq!(apply(1, 3, 1), put(3), "a repeat");
    assert_eq!(apply(1, 4, 3), put(5), "the watermark moves to 3");
    assert_eq!(apply(1, 2, 1), CommandResponse::Superseded);
    assert_eq!(apply(1, 3, 1), put(3), "the watermark never moves back");
    assert_eq!(apply(2, 1, 1), put(6), "sequences restart with a new boot");
    assert_eq!(apply(1, 5, 3), CommandResponse::Superseded, "the old boot has ended");
}

#[test]
fn an_abandoned_proposal_is_never_applied() {
    let mut windows = DedupWindows::default();
    let mut revision = 1;
    apply(&mut windows, &mut revision, origin(1, 9, 9));
    let late = apply(&mut windows, &mut revision, origin(1, 8, 5));
    assert_eq!(late, CommandResponse::Superseded);
    assert_eq!(
        windows.recorded_response(NodeId::new(1), BootId::new(1), 8),
        Some(CommandResponse::Superseded)
    );
}

#[test]
fn a_recorded_response_can_be_read_later() {
    let mut windows = DedupWindows::default();
    let mut revision = 1;
    apply(&mut windows, &mut revision, origin(2, 3, 1));
    let one = NodeId::new(1);
    assert_eq!(windows.recorded_response(one, BootId::new(2), 3), Some(put(2)));
    assert_eq!(windows.recorded_response(one, BootId::new(2), 1), None, "it may still be applied");
    assert_eq!(windows.recorded_response(one, BootId::new(2), 4), None);
    assert_eq!(
        windows.recorded_response(one, BootId::new(3), 1),
        None,
        "no proposal of that boot has arrived"
    );
    assert_eq!(
        windows.recorded_response(one, BootId::new(1), 3),
        Some(CommandResponse::Superseded)
    );
    assert_eq!(windows.recorded_response(NodeId::new(2), BootId::new(2), 3), None);
}

#[test]
fn the_window_is_bounded() {
    let mut windows = DedupWindows::default();
    let mut revision = 1;
    let last = u64::try_from(MAX_WINDOW).unwrap();
    let full = CommandResponse::Rejected(Rejection::WindowFull(NodeId::new(1)));
    assert_eq!(apply(&mut windows, &mut revision, origin(1, last + 1, 1)), full);
    assert_eq!(apply(&mut windows, &mut revision, origin(1, u64::MAX, 1)), full);
    assert_eq!(apply(&mut windows, &mut revision, origin(1, last, 1)), put(2));
    let (_, window) = windows.iter().next().unwrap();
    assert_eq!(window.responses.slots.len(), MAX_WINDOW);
    let moved = apply(&mut windows, &mut revision, origin(1, u64::MAX, u64::MAX));
    assert_eq!(moved, put(3), "the watermark can move any distance");
    let (_, window) = windows.iter().next().unwrap();
    assert_eq!(window.responses.slots.len(), 1);
}

#[test]
fn a_recorded_response_is_small() {
    assert!(size_of::<Option<RecordedResponse>>() <= 24, "a full window takes 1.5 MiB");
}

/// The directory of a node was restored from an image, so it repeats its boot count and sequences.
#[test]
fn a_repeated_boot_count_gets_no_response_of_the_first_one() {
    let mut windows = DedupWindows::default();
    let mut revision = 1;
    let first = origin(2, 1, 1);
    let restored = Origin { boot: BootId { random: 7, ..first.boot }, ..first };
    let response = apply(&mut windows, &mut revision, first);
    let rejected = CommandResponse::Rejected(Rejection::BootRepeated(first.node));
    assert_eq!(apply(&mut windows, &mut revision, restored), rejected);
    let recorded = windows.recorded_response(first.node, restored.boot, 1);
    assert_eq!(recorded, Some(CommandResponse::Superseded));
    assert_eq!(apply(&mut windows, &mut revision, first), response);
}

#[test]
fn recorded_responses_match_their_fixture() {
    let revision = Revision::new(20);
    let lease = LeaseId::new(21);
    let index = Index::new(22);
    let responses = [
        RecordedResponse::Put { revision },
        RecordedResponse::Deleted { revision, count: 2 },
        RecordedResponse::Txn { revision, succeeded: true },
        RecordedResponse::NoJob { ready: 3 },
        RecordedResponse::Compacted { revision },
        RecordedResponse::Announced,
        RecordedResponse::Granted(Box::new(RecordedGrant { lease, ttl: 2, granted_at: index })),
        RecordedResponse::Revoked { lease, revision },
        RecordedResponse::Rejected(Rejection::KeyNotFound),
        RecordedResponse::MemberChanged(NodeId::new(23)),
        RecordedResponse::AttributeSet { existed: true },
        RecordedResponse::OriginOpened(index),
        RecordedResponse::Job(Box::new(JobResponse {
            revision,
            position: 1,
            effect: JobEffect::Replaced,
        })),
        RecordedResponse::JobChanged { revision },
        RecordedResponse::ExtendedPut { revision, granted: lease },
        RecordedResponse::KeyExisted { revision },
    ];
    assert_fixture("recorded-responses", responses.iter().map(encoded));
}
