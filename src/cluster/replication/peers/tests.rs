use super::*;
use crate::base::codec::{ByteReader, Encode};
use crate::base::format::Format;
use crate::base::ids::ClusterId;
use crate::state_machine::Member;

const NOW: Instant = Instant::from_nanos(0);
/// The size of the envelopes in these tests: each contains a piece of 2,000 bytes.
const ENVELOPE_BYTES: usize = 2_000 + HEADER_BYTES + MessagePiece::HEADER_BYTES;

/// Returns a message that starts with `start`. The rest depends only on `len`.
fn message(start: &str, len: usize) -> Bytes {
    let rest = (start.len()..len).map(|at| u8::try_from(at % 251).unwrap());
    start.bytes().chain(rest).collect()
}

fn receive(
    messages: &mut IncomingMessages,
    pieces: impl IntoIterator<Item = MessagePiece>,
) -> Vec<(u8, Bytes)> {
    let pieces = pieces.into_iter();
    pieces.filter_map(|piece| messages.add(piece, NOW, usize::MAX)).collect()
}

/// Cuts a message for the given attempt to send it.
fn cut_in_attempt(attempt: u64, kind: u8, key: u64, body: &Bytes) -> Vec<MessagePiece> {
    cut(kind, key, body, ENVELOPE_BYTES, attempt)
}

#[test]
fn pieces_arrive_in_any_order_and_more_than_once() {
    let mut receiver = IncomingMessages::default();
    for len in [2_001, 4_000, 4_001, 31_999] {
        let body = message("", len);
        let pieces = cut_in_attempt(0, 3, 0, &body);
        assert_eq!(pieces.len(), len.div_ceil(2_000));
        let last = pieces.last().cloned().unwrap();
        let (first, rest) = pieces.split_first().unwrap();
        assert_eq!(receive(&mut receiver, rest.iter().rev().chain(rest).cloned()), []);
        assert_eq!(receive(&mut receiver, [first.clone()]), [(3, body)]);
        assert_eq!(receive(&mut receiver, [last]), [], "a late copy");
    }
}

/// A leader repeats an append with its current commit index, so the two messages start differently.
#[test]
fn a_repeated_message_completes_the_first_attempt() {
    let mut receiver = IncomingMessages::default();
    let mut first = cut_in_attempt(0, 1, 0, &message("commit 5", 9_000));
    first.retain(|piece| !matches!(piece.number, 0 | 3));
    assert_eq!(receive(&mut receiver, first), []);
    let repeated = message("commit 6", 9_000);
    let mut second = cut_in_attempt(1, 1, 0, &repeated);
    second.retain(|piece| matches!(piece.number, 0 | 3));
    assert_eq!(receive(&mut receiver, second), [(1, repeated)]);
}

/// Two members may write the same large value under different keys.
#[test]
fn messages_with_the_same_end_do_not_mix() {
    let mut receiver = IncomingMessages::default();
    let bodies = [message("key 1", 9_000), message("key 2", 9_000)];
    let [first, second] = [0, 1].map(|at: usize| {
        let mut pieces = cut_in_attempt(0, 3, at as u64, &bodies[at]);
        pieces.sort_by_key(|piece| piece.number);
        pieces
    });
    let alternating = first.into_iter().zip(second).flat_map(|(first, second)| [first, second]);
    assert_eq!(receive(&mut receiver, alternating), bodies.map(|body| (3, body)));
}

/// A transport, or the mailbox of the receiver, drops what exceeds its queue.
#[test]
fn a_message_passes_a_queue_that_is_shorter_than_the_message() {
    let mut receiver = IncomingMessages::default();
    let body = message("", 1_000 * 2_000);
    let mut attempts = 0;
    loop {
        attempts += 1;
        let pieces = cut_in_attempt(attempts, 1, 0, &body);
        if let [received] = &*receive(&mut receiver, pieces.into_iter().take(100)) {
            assert_eq!(received.1, body);
            break;
        }
        assert!(attempts < 30, "the queue takes a tenth of the pieces");
    }
}

/// Members do not wait for a response before they send the next message.
#[test]
fn pieces_of_several_messages_may_be_mixed() {
    let mut receiver = IncomingMessages::default();
    let pieces = (9_000..9_032).flat_map(|len| cut_in_attempt(0, 1, 0, &message("", len)));
    let mut pieces: Vec<_> = pieces.collect();
    pieces.sort_by_key(|piece| piece.number);
    assert_eq!(receive(&mut receiver, pieces).len(), 32);
}

#[test]
fn incomplete_messages_are_limited_and_expire() {
    let mut receiver = IncomingMessages::default();
    for len in 0..2_000 {
        let mut pieces = cut_in_attempt(0, 1, 0, &message("", 9_000 + len));
        pieces.pop();
        assert_eq!(receive(&mut receiver, pieces), []);
    }
    assert_eq!(receiver.0.len(), MAX_INCOMPLETE_MESSAGES);
    let timeout = Duration::from_secs(1);
    let later = NOW.after(timeout);
    let piece = cut_in_attempt(0, 1, 0, &message("", 9_000)).remove(0);
    assert!(receiver.add(piece, later, usize::MAX).is_none());
    receiver.expire(later, timeout);
    assert_eq!(receiver.0.len(), 1, "only the last message is new enough");
}

#[test]
fn an_invalid_piece_is_rejected() {
    let piece = cut_in_attempt(0, 1, 0, &message("", 9_000)).remove(4);
    let decode = |piece: &MessagePiece| {
        let mut out = BytesMut::new();
        piece.encode_to(&mut out);
        MessagePiece::decode_from(&mut ByteReader::new(out.freeze()), "piece")
    };
    assert_eq!(format!("{:?}", decode(&piece).unwrap()), format!("{piece:?}"));
    let assert_invalid = |change: &dyn Fn(&mut MessagePiece)| {
        let mut piece = piece.clone();
        change(&mut piece);
        assert!(decode(&piece).is_err(), "{piece:?}");
    };
    assert_invalid(&|piece| piece.kind = EnvelopeBody::Piece(piece.clone()).kind());
    assert_invalid(&|piece| piece.total_bytes = u32::MAX);
    assert_invalid(&|piece| piece.total_bytes = 0);
    assert_invalid(&|piece| piece.piece_bytes = 0);
    assert_invalid(&|piece| piece.piece_bytes = 1_000);
    assert_invalid(&|piece| piece.number = 3);
    assert_invalid(&|piece| piece.number = u32::MAX);
    assert_invalid(&|piece| piece.bytes = Bytes::new());
}

/// MEM-4.
#[test]
fn only_envelopes_between_bound_directories_are_accepted() {
    let address = |node, incarnation| EnvelopeAddress {
        boot: BootId::new(1),
        format: Format::FIRST,
        cluster: ClusterId::new(7),
        node: NodeId::new(node),
        incarnation: Incarnation::new(incarnation),
        max_message_bytes: MIN_MESSAGE_BYTES,
    };
    let receiver = address(1, 5);
    let mut peers = Peers::new(receiver, ClusterView::default());
    let member = |id, incarnation| Member { id: NodeId::new(id), incarnation, ..Member::default() };
    peers.update(&Membership::new([member(2, Some(Incarnation::new(9))), member(3, None)]));
    peers.add_stranger(Peer::new(NodeId::new(4), "d", "d:1"), NOW);
    for peer in peers.by_id.values_mut() {
        peer.greeted_boot = Some(BootId::new(1));
    }
    let mut accepts = |sender: EnvelopeAddress, meant| {
        let sealed = EnvelopeBody::DiskFull { allows_cleanup: false }.seal(
            &sender,
            receiver.node,
            Incarnation::new(meant),
            BootId::default(),
        );
        peers.check_sender(&Envelope::open(&receiver, sender.node, sealed).unwrap(), NOW)
    };
    assert!(accepts(address(2, 9), 5));
    let other_boot = EnvelopeAddress { boot: BootId::new(2), ..address(2, 9) };
    assert!(!accepts(other_boot, 5), "no hello has introduced this boot");
    assert!(!accepts(address(2, 8), 5), "the sender has lost its disk");
    assert!(!accepts(address(2, 9), 6), "the receiver has lost its disk");
    for (other, what) in [(3, "only invited"), (4, "removed"), (5, "unknown")] {
        assert!(!accepts(address(other, 9), 5), "{what}");
    }
}

/// MEM-34. The id of the next member can be guessed, and used before the transport knows it.
#[test]
fn a_node_counts_only_after_the_transport_has_known_it_for_a_tick() {
    let mut peers = crate::cluster::replication::context::tests::context().peers;
    peers.publish(&mut VecDeque::new());
    let member = |id, address: &str| Member {
        id: NodeId::new(id),
        address: address.to_owned(),
        ..Member::default()
    };
    let later = NOW.after(Duration::from_secs(1));
    let verified =
        |peers: &Peers| Vec::from_iter((2..=7).filter(|id| peers.is_verified(NodeId::new(*id))));
    let pass_ticks = |peers: &mut Peers| {
        for _ in 0..2 {
            assert!(!peers.update_routes(NOW, Duration::MAX));
        }
    };
    for id in [5, 6] {
        peers.add_stranger(Peer::new(NodeId::new(id), "", "x"), later);
    }
    pass_ticks(&mut peers);
    assert_eq!(verified(&peers), [2, 3, 5, 6]);

    // 4 is new, 5 and 6 have another address now, and the transport never lists 7.
    peers.add_stranger(Peer::new(NodeId::new(6), "", "2"), later);
    let members = [(1, "1"), (2, "2"), (4, "4"), (5, "5"), (7, "1")];
    peers.update(&Membership::new(members.map(|(id, address)| member(id, address))));
    assert_eq!(verified(&peers), [2]);
    pass_ticks(&mut peers);
    assert_eq!(verified(&peers), [2, 4, 5, 6]);
}

/// MEM-35. The state of this member still lists a member whose removal it knows from a newer view.
#[test]
fn a_member_that_has_left_receives_no_secret() {
    let mut peers = crate::cluster::replication::context::tests::context().peers;
    let mut view = ClusterView { version: Index::new(9), secrets: vec![7], ..peers.view.clone() };
    view.members.pop();
    peers.adopt(&view);
    assert_eq!([2, 3].map(|id| peers.view_for(NodeId::new(id)).secrets), [vec![7], vec![]]);
}

#[test]
fn few_strangers_are_remembered_and_only_for_a_while() {
    let mut peers = crate::cluster::replication::context::tests::context().peers;
    peers.by_id.clear();
    let later = NOW.after(Duration::from_secs(1));
    for id in 10..100 {
        peers.add_stranger(Peer::new(NodeId::new(id), "d", "d:1"), later);
    }
    assert!(!peers.update_routes(NOW, Duration::MAX));
    assert_eq!((peers.by_id.len(), peers.others().len()), (MAX_STRANGERS, 0));
    assert!(peers.update_routes(later, Duration::MAX) && peers.by_id.is_empty());
}
