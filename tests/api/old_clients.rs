//! The first frames of clients and administrators of earlier releases.

use std::future::poll_fn;

use futures_executor::block_on;
use quorate::internals::{
    ClientFrame, LinkIdentity, LinkStream, MemberFrame, MemberMessage, Response, whole_frame,
};
use quorate::{Access, ClusterId, Format, FormatRange, Lane, LocalCluster, Revision};

use super::cluster::{ClusterChecks, open_with};

/// Returns what a member replies to a client, and to an administrator, of the release `newest`.
fn greet(cluster: &LocalCluster, newest: u8) -> [MemberMessage; 2] {
    let formats = FormatRange::new(Format::FIRST, Format::new(newest).unwrap()).unwrap();
    let hello = ClientFrame::Hello {
        formats,
        cluster: ClusterId::default(),
        seen: Revision::default(),
        link: LinkIdentity::default(),
        token: "*".to_owned(),
    };
    [hello, ClientFrame::Administer { formats }].map(|frame| {
        let mut link = cluster.at(0).client_server().accept("old", Access::all());
        link.receive(&whole_frame(Lane::Bulk, &frame.encode()));
        let output = block_on(poll_fn(|context| link.poll_output(context))).unwrap();
        let first = LinkStream::default().receive_frames(&output).remove(0);
        MemberFrame::decode(first).unwrap().message
    })
}

/// BST-28. Programs of the first release show the text of a refusal of this kind.
#[test]
fn a_member_refuses_the_first_release_in_each_format() {
    for format in 1..=FormatRange::SUPPORTED.newest().get() {
        for reply in greet(&open_with(1, move |_, config| config.max_format(format)), 1) {
            let MemberMessage::Refused(error) = reply else { panic!("{reply:?}") };
            assert!(error.is_unsupported_format(), "{error}");
            let text = error.to_string();
            assert!(text.starts_with("the client is too old: it supports format 1,"), "{text}");
            assert!(text.ends_with("a newer release of quorate, or upgrade the CLI"), "{text}");
        }
    }
}

/// BST-28
#[test]
fn a_member_serves_the_second_release_in_each_format() {
    for max in 1..=FormatRange::SUPPORTED.newest().get() {
        let cluster = open_with(1, move |_, config| config.max_format(max));
        match greet(&cluster, 2) {
            [
                MemberMessage::Welcome { format, .. },
                MemberMessage::Reply { response: Response::Done, .. },
            ] => assert_eq!(format.get(), max.min(2)),
            replies => panic!("{replies:?}"),
        }
    }
}
