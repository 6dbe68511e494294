//! Which of the waiting consumers a job wakes, and the search for jobs that none takes.

use super::*;
use crate::base::ids::LeaseId;
use crate::error::ErrorKind;
use crate::mvcc::RangeSet;
use crate::state_machine::queue::{ClaimCommand, JobChange, JobCommand, KeyTerms, NewJob};
use crate::state_machine::reserved::ReservedKind;

type Waiter = oneshot::Receiver<Result<Response>>;

impl SingleMember {
    fn wait_for_job(&mut self, queue: &[u8]) -> Waiter {
        let lookup =
            Lookup::AwaitJob(ReservedKind::Queue.directory(queue).unwrap(), LeaseId::default());
        let (submission, receiver) = Submission::new(Request::lookup(lookup), Duration::MAX);
        self.mailbox.push_request(submission, self.now.get()).unwrap();
        self.run_once(|_, _| ());
        receiver
    }

    pub(super) fn enqueue(&mut self, queue: &[u8]) {
        let queue = ReservedKind::Queue.directory(queue).unwrap();
        self.write(&Command::Job(JobCommand {
            queue,
            change: JobChange::Enqueue(NewJob::default()),
        }));
    }

    fn leave_claim(&mut self, tag: u64, max_jobs: usize) -> Waiter {
        let claim = Command::Claim(ClaimCommand { tag, is_standing: true, ..batch(max_jobs) });
        let waiter = self.submit(Request::standing_claim(claim.encode()));
        self.run_once(|_, _| ());
        waiter
    }

    fn run_until_next_check(&mut self) {
        self.now.set(self.now.get().after(Duration::from_millis(100)));
        self.run_once(|_, _| ());
    }
}

pub(super) fn batch(max_jobs: usize) -> ClaimCommand {
    let queue = ReservedKind::Queue.directory(b"q").unwrap();
    ClaimCommand { queue, lease: LEASE, max_jobs, ..ClaimCommand::default() }
}

fn job(change: JobChange) -> Command {
    Command::Job(JobCommand { queue: ReservedKind::Queue.directory(b"q").unwrap(), change })
}

fn claimed_jobs(waiter: Waiter) -> usize {
    assert!(waiter.has_message(), "the claim has no response");
    match waiter.recv().unwrap() {
        Ok(Response::Applied(CommandResponse::Claimed(claimed))) => claimed.jobs.len(),
        other => panic!("{other:?}"),
    }
}

/// JOB-9, JOB-25, JOB-26
#[test]
fn jobs_are_handed_to_the_first_workers_in_the_commit_that_adds_them() {
    let mut member = SingleMember::filled(0, b"").with_room();
    let [first, second, third] = [1, 2, 3].map(|tag| member.leave_claim(tag, 2));
    let enqueues = [(); 3].map(|()| member.start(&job(JobChange::Enqueue(NewJob::default()))));
    member.iterations_until(|| enqueues[0].has_message());
    assert_eq!([first, second].map(claimed_jobs), [2, 1]);
    member.run_until_idle();
    assert!(!third.has_message());
}

/// JOB-25
#[test]
fn no_claim_follows_an_enqueue_that_adds_no_ready_job() {
    let ordering = Some(Box::new(KeyTerms { key: "k".into(), ..KeyTerms::default() }));
    let delayed =
        NewJob { id: "a".into(), delay: 9_000, ordering: ordering.clone(), ..NewJob::default() };
    for (new, is_paused) in [
        (NewJob { delay: 9_000, ..NewJob::default() }, false),
        (NewJob { id: "a".into(), ..NewJob::default() }, false),
        (NewJob { ordering, ..NewJob::default() }, false),
        (NewJob { max_len: Some(1), ..NewJob::default() }, false),
        (NewJob::default(), true),
    ] {
        let mut member = SingleMember::filled(0, b"").with_room();
        member.write(&job(JobChange::Enqueue(delayed.clone())));
        member.write(&job(JobChange::SetPaused(is_paused)));
        let waiter = member.leave_claim(1, 1);
        member.write(&job(JobChange::Enqueue(new.clone())));
        member.run_until_idle();
        assert!(!waiter.has_message(), "{new:?}");

        member.write(&job(JobChange::Retry { id: "a".into() }));
        member.write(&job(JobChange::SetPaused(false)));
        member.run_until_idle();
        assert_eq!(claimed_jobs(waiter), 1);
    }
}

/// JOB-9
#[test]
fn a_job_wakes_one_consumer_and_all_if_it_stays_ready() {
    let mut member = SingleMember::filled(0, b"").with_room();
    // A consumer that no longer waits must not use up the wake-up.
    drop(member.wait_for_job(b"q"));
    let waiters = [b"q", b"q", b"q", b"r"].map(|queue| member.wait_for_job(queue));
    let woken = || waiters.each_ref().map(Waiter::has_message);
    member.enqueue(b"q");
    assert_eq!(woken(), [true, false, false, false]);
    member.run_until_next_check();
    assert_eq!(woken(), [true, false, false, false]);
    member.run_until_next_check();
    assert_eq!(woken(), [true, true, true, false]);
    assert!(member.wait_for_job(b"q").has_message());
}

/// JOB-9
#[test]
#[ignore = "it is slow"]
fn slow_the_waiting_consumers_have_a_limit_in_bytes() {
    let mut member = SingleMember::new();
    let name = [b'q'; 4000];
    let waiters = std::iter::repeat_with(|| member.wait_for_job(&name));
    let waiters = Vec::from_iter(waiters.take(20_000).take_while(|waiter| !waiter.has_message()));
    assert!((15_000..16_000).contains(&waiters.len()));
    assert_eq!(
        member.wait_for_job(b"q").recv().unwrap().unwrap_err().kind(),
        ErrorKind::Overloaded
    );
    drop(waiters);
    member.run_until_next_check();
    assert!(!member.wait_for_job(b"q").has_message());
}

/// ALM-12
#[test]
fn the_search_for_unclaimed_jobs_reaches_every_queue() {
    let mut member = SingleMember::filled(0, b"").with_room();
    for name in 0..1500 {
        member.enqueue(name.to_string().as_bytes());
    }
    let all = RangeSet::of(&KeyRange::all());
    for (seconds, queues) in [(59, 0), (5, 1500)] {
        for _ in 0..seconds {
            member.advance_clock(Duration::from_secs(1));
            member.run_until_idle();
        }
        assert_eq!(member.driver.core.machine().jobs().unclaimed_queues(&all).count(), queues);
    }
}
