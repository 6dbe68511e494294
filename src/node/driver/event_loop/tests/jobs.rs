//! Which of the waiting consumers a job wakes, and the search for jobs that none takes.

use super::*;
use crate::base::ids::LeaseId;
use crate::error::ErrorKind;
use crate::mvcc::RangeSet;
use crate::requests::wait;
use crate::state_machine::queue::{ClaimCommand, JobChange, JobCommand, NewJob};
use crate::state_machine::reserved::ReservedKind;

type Waiter = oneshot::Receiver<Result<Response>>;

impl SingleMember {
    fn wait_for_job(&mut self, queue: &[u8]) -> Waiter {
        let lookup = wait::Job {
            queue: ReservedKind::Queue.directory(queue).unwrap(),
            lease: LeaseId::default(),
        };
        let (submission, receiver) = Submission::new(lookup, Duration::MAX);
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

    fn run_until_next_check(&mut self) {
        self.now.set(self.now.get().after(Duration::from_millis(100)));
        self.run_once(|_, _| ());
    }
}

pub(super) fn batch(max_jobs: usize) -> ClaimCommand {
    let queue = ReservedKind::Queue.directory(b"q").unwrap();
    ClaimCommand { queue, lease: LEASE, max_jobs, ..ClaimCommand::default() }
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
