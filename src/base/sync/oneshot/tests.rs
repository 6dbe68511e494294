use super::*;
use crate::base::sync::wake_signal::WakeSignal;

#[test]
fn the_end_of_the_sender_wakes_only_the_last_waker() {
    for message in [Some(7), None] {
        let (sender, mut receiver) = channel();
        let signals = [WakeSignal::new(), WakeSignal::new()];
        assert!(signals.iter().all(|signal| signal.poll(&mut receiver).is_none()));
        match message {
            Some(message) => sender.send(message).unwrap(),
            None => drop(sender),
        }
        assert_eq!(signals.each_ref().map(|signal| signal.take_count()), [0, 1]);
        assert_eq!(receiver.is_closed(), message.is_none());
        assert_eq!(signals[1].poll(&mut receiver), Some(message.ok_or(RecvError)));
    }
}

#[test]
fn a_dropped_receiver_frees_its_waker_and_refuses_the_message() {
    let (sender, mut receiver) = channel();
    let signal = WakeSignal::new();
    assert!(signal.poll(&mut receiver).is_none());
    assert!(!sender.is_closed());
    drop(receiver);
    assert_eq!(Arc::strong_count(&signal), 1);
    assert!(sender.is_closed());
    assert_eq!(sender.send(7), Err(7));
}

#[test]
fn a_message_can_arrive_after_a_timeout() {
    let (sender, receiver) = channel();
    assert_eq!(receiver.recv_timeout(Duration::ZERO), None);
    sender.send(7).unwrap();
    assert_eq!(receiver.recv_timeout(Duration::MAX), Some(7));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "only another thread can wake this one")]
fn the_end_of_the_sender_wakes_a_blocked_thread() {
    // A thread starts slowly, so the receiver is already blocked in nearly every round.
    for message in [Some(7), None].repeat(50) {
        let (sender, receiver) = channel();
        std::thread::scope(|scope| {
            scope.spawn(move || message.map(|message| sender.send(message)));
            assert_eq!(receiver.recv(), message.ok_or(RecvError));
        });
    }
}
