//! Equal events for several watchers of a client cross its link once.

use std::future::poll_fn;

use futures_executor::block_on;
use quorate::internals::{
    ClientFrame, EventFilter, LinkIdentity, LinkStream, MemberFrame, MemberMessage, whole_frame,
};
use quorate::watch::Watcher;
use quorate::{
    Access, ClusterId, Event, Format, FormatRange, KeyRange, Lane, LocalCluster, Revision,
};

use super::cluster::{ClusterChecks, open, open_with};
use super::watch_options::next_batch;

/// Starts six watchers on the link of a client of the release `newest`. Returns the watchers of
/// each page.
fn first_pages(cluster: &LocalCluster, newest: u8) -> Vec<Vec<u64>> {
    let store = cluster.store_at(0);
    store.put("a", "1").wait().unwrap();
    let from = store.put("a", "2").wait().unwrap().header.revision;
    store.put("b", "3").wait().unwrap();

    let mut link = cluster.at(0).client_server().accept("worker", Access::all());
    let mut stream = LinkStream::default();
    let mut exchange = |frames: &[ClientFrame]| {
        for frame in frames {
            link.receive(&whole_frame(Lane::Bulk, &frame.encode()));
        }
        let output = block_on(poll_fn(|context| link.poll_output(context))).unwrap();
        let frames = stream.receive_frames(&output).into_iter();
        Vec::from_iter(frames.map(|frame| MemberFrame::decode(frame).unwrap().message))
    };
    exchange(&[ClientFrame::Hello {
        formats: FormatRange::new(Format::FIRST, Format::new(newest).unwrap()).unwrap(),
        cluster: ClusterId::default(),
        seen: Revision::default(),
        link: LinkIdentity::default(),
        token: "*".to_owned(),
    }]);

    let watch = |id, key: &'static str, include_prev| {
        let filter = EventFilter::default();
        ClientFrame::Watch { id, range: KeyRange::key(key), from, filter, include_prev }
    };
    let mut unsent = vec![
        watch(1, "a", false),
        watch(2, "a", false),
        watch(3, "a", false),
        watch(4, "a", true),
        watch(5, "b", true),
        watch(6, "b", true),
    ];
    let mut pages: Vec<Vec<u64>> = Vec::new();
    while pages.concat().len() < 6 {
        for message in exchange(&std::mem::take(&mut unsent)) {
            match message {
                MemberMessage::Page { id, .. } => pages.push(vec![id]),
                MemberMessage::SharedPage { ids, .. } => pages.push(ids),
                MemberMessage::Pong { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
    pages
}

/// WAT-45
#[test]
fn only_equal_pages_are_shared() {
    assert_eq!(first_pages(&open(1), 3), [vec![1, 2, 3], vec![4], vec![5, 6]]);
}

/// WAT-45
#[test]
fn no_page_is_shared_before_format_3() {
    let separate = [[1], [2], [3], [4], [5], [6]];
    assert_eq!(first_pages(&open(1), 2), separate);
    assert_eq!(first_pages(&open_with(1, |_, config| config.max_format(2)), 3), separate);
}

/// WAT-45
#[test]
fn each_watcher_of_a_client_keeps_its_own_pace() {
    let cluster = open(1);
    let client = cluster.connect(&[0], "worker", Access::all());
    let start = || client.watch("k").start().unwrap();
    let mut slow = start();
    let mut fast: Vec<Watcher> = (0..200).map(|_| start()).collect();
    let mut local = cluster.store_at(0).watch("k").start().unwrap();
    let mut all: Vec<Event> = Vec::new();
    for round in 0..5 {
        client.put("k", round.to_string()).wait().unwrap();
        let expected = next_batch(&mut local);
        // This watcher ends while its page can be in flight.
        drop(fast.remove(round));
        for watcher in &mut fast {
            assert_eq!(next_batch(watcher).events(), expected.events());
        }
        all.extend(expected);
    }
    let mut late: Vec<Event> = Vec::new();
    while late.len() < all.len() {
        late.extend(next_batch(&mut slow));
    }
    assert_eq!(late, all);
}
