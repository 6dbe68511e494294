//! The waits for a turn, for the end of a claim, and for a change of the members.

use super::jobs::batch;
use super::*;
use crate::base::ids::Revision;
use crate::requests::wait;
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::queue::{JobChange, JobCommand};
use crate::state_machine::{EntryRole, Turn, TurnQuery};

impl SingleMember {
    fn revision(&self) -> Revision {
        self.driver.core.reader().revision()
    }

    fn wait_for(&mut self, request: impl Into<Request>) -> oneshot::Receiver<Result<Response>> {
        let waiter = self.submit(request);
        self.run_until_idle();
        waiter
    }
}

/// REC-8: The holder's key is the first of many that one command deletes.
#[test]
fn a_turn_comes_only_when_the_release_is_readable() {
    let mut member = SingleMember::filled(3 * MAX_CHANGES, b"");
    for key in ["/7-1-1", "/7"] {
        let put = PutCommand { lease: LEASE, ..PutCommand::new(key.into(), Bytes::new()) };
        member.write(&Command::Put(put));
    }
    let token = member.revision();
    let query = TurnQuery { key: "/7".into(), token: Some(token), role: EntryRole::Waiter };
    let waiter = member.wait_for(wait::NextTurn { query });
    assert!(!waiter.has_message());

    let range = KeyRange::from("/7-".."9");
    let _deleted = member.start(&Command::Delete(DeleteCommand { range, prev: false }));
    assert!(member.iterations_until(|| waiter.has_message()) > 3);
    assert!(matches!(waiter.recv(), Ok(Ok(Response::Turn(Turn::Granted)))));
    assert_eq!(member.revision(), token.next());
}

/// JOB-27
#[test]
fn the_end_of_a_claim_is_reported_whenever_the_request_arrives() {
    let mut member = SingleMember::filled(0, b"");
    member.enqueue(b"q");
    member.write(&Command::Claim(batch(1)));
    let wait = |after, owner| {
        let filter = LeaseFilter { owner, ..LeaseFilter::default() };
        wait::ClaimEnd { lease: LEASE, filter, after }
    };
    let token = member.revision();
    member.enqueue(b"q");
    assert!(member.wait_for(wait(token, None)).has_message(), "the member cannot know yet");
    let checked = member.revision();
    let waiter = member.wait_for(wait(checked, None));
    let of_stranger = member.wait_for(wait(checked, Some("other".into())));
    member.enqueue(b"q");
    assert!(of_stranger.has_message() && !waiter.has_message());

    member.write(&Command::Job(JobCommand { queue: batch(1).queue, change: JobChange::Clear }));
    assert!(waiter.has_message());
    assert!(member.wait_for(wait(checked, None)).has_message(), "the request is repeated");
    assert!(!member.wait_for(wait(member.revision(), None)).has_message());
}

#[test]
fn each_kind_of_watchers_has_a_limit_that_dropped_ones_do_not_use() {
    let mut member = SingleMember::new();
    let of_members = || wait::MembersChange { after: Index::new(u64::MAX) };
    let mut watchers = Vec::from_iter((0..10).map(|_| member.wait_for(of_members())));
    let refused = member.wait_for(of_members());
    assert!(refused.has_message() && !watchers.iter().any(oneshot::Receiver::has_message));
    assert_eq!(refused.recv().unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
    assert!(!member.wait_for(wait::AttributesChange { after: u64::MAX }).has_message());
    watchers.pop();
    assert!(!member.wait_for(of_members()).has_message());
}
