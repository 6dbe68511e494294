mod frames;

use super::*;
use crate::client::backend::state::ClientState;

/// SEL-26
#[test]
fn a_ping_is_rounded_only_while_a_quorum_confirms_the_member() {
    let at = |millis: u64| Instant::from_nanos(millis * 1_000_000);
    for (is_current, due) in [(true, 500), (false, 600)] {
        let ClientState { mut cx, mut connection, .. } = ClientState::new(at(100), 1, "*");
        connection.tick(&mut cx);
        connection.on_welcome(&mut cx);
        let number = connection.next_ping(cx.now);
        connection.on_pong(&mut cx, number, is_current, true);
        let interval = Duration::from_millis(500);
        assert_eq!(connection.ping_at(&cx, Phase::default(), interval), Some(at(due)));
    }
}

#[test]
fn a_member_that_is_down_does_not_hide_the_reasons_of_the_others() {
    let mut failures = RecentFailures::default();
    let texts =
        ["old", "denied", "down", "silent", "down"].map(|reason| failures.add(reason.to_owned()));
    assert_eq!(texts[0], "old");
    assert_eq!(texts[4], "down; before that: silent; before that: denied");
}
