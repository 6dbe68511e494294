//! Tests of the command that acknowledges and claims several jobs, and of standing claims.

use super::*;
use crate::mvcc::Record;
use crate::state_machine::{KeyIdentity, MAX_CHANGES, Rejection, Restriction};

const SPENT: CommandResponse = CommandResponse::Rejected(Rejection::ClaimSpent);

impl QueueTester {
    /// Creates a queue with one job for each size.
    fn with_jobs(max_changes: usize, sizes: &[usize]) -> Self {
        let mut tester = Self::new(max_changes);
        for bytes in sizes {
            let new = NewJob { value: vec![7; *bytes].into(), ..NewJob::default() };
            tester.apply(&Command::Job(job(JobChange::Enqueue(new))));
        }
        tester
    }

    fn claim(&mut self, command: ClaimCommand) -> ClaimResponse {
        match self.apply(&Command::Claim(command)) {
            CommandResponse::Claimed(response) => *response,
            other => panic!("{other:?}"),
        }
    }
}

fn standing(tag: u64, max_jobs: usize) -> ClaimCommand {
    ClaimCommand { is_standing: true, ..batch(tag, max_jobs) }
}

fn ack(job: &ClaimedJob) -> JobAck {
    JobAck { id: JobKey::parse(job.value.key()).unwrap().0.id.to_vec().into(), token: job.token }
}

/// JOB-24
#[test]
fn each_ack_and_claim_has_a_revision_and_a_lost_ack_affects_no_other() {
    let mut tester = QueueTester::with_jobs(100, &[0; 7]);
    let mut acks = Vec::from_iter(tester.claim(batch(1, 4)).jobs.iter().map(ack));
    tester.apply(&Command::Job(job(JobChange::Cancel { id: acks[1].id.clone() })));
    acks[2].token = acks[3].token;
    acks.push(acks[0].clone());

    let before = tester.0.mvcc.revision().get();
    let response = tester.claim(ClaimCommand { acks, ..batch(2, 2) });
    assert_eq!(response.acks, [true, false, false, true, false]);
    assert_eq!(Vec::from_iter(response.jobs.iter().map(|job| job.token.get() - before)), [3, 4]);
    assert_eq!((response.ready, tester.records().len()), (1, 4));
}

/// JOB-24
#[test]
fn a_batch_does_bounded_work_and_one_entry_releases_it() {
    let mut tester = QueueTester::with_jobs(8, &[0; 9]);
    let jobs = (1..=3).flat_map(|tag| tester.claim(batch(tag, 9)).jobs);
    let acks = Vec::from_iter(jobs.map(|job| ack(&job)));
    assert_eq!(acks.len(), 6);
    let response = tester.claim(ClaimCommand { acks, ..batch(4, 9) });
    assert_eq!(response, ClaimResponse { acks: vec![true; 4], jobs: Vec::new(), ready: 3 });
    tester.apply(&Command::Job(batch(3, 9).unclaim()));
    assert_eq!(tester.claim(batch(5, 0)).ready, 5);
}

/// JOB-24, JOB-25
#[test]
fn only_the_first_job_of_a_sent_claim_may_exceed_the_limit_in_bytes() {
    for (command, bytes, expected) in [
        (batch(1, 3), 500_000, 2),
        (batch(1, 3), 1 << 20, 1),
        (ClaimCommand { max_bytes: Some(2_500), ..batch(1, 3) }, 1_000, 2),
        (ClaimCommand { max_bytes: Some(0), ..batch(1, 3) }, 1_000, 1),
        (ClaimCommand { max_bytes: Some(usize::MAX), ..batch(1, 3) }, 500_000, 2),
        (standing(1, 3), 60_000, 2),
        (standing(1, 3), 128 << 10, 0),
    ] {
        let response = QueueTester::with_jobs(MAX_CHANGES, &[bytes; 3]).claim(command);
        assert_eq!((response.jobs.len(), response.ready), (expected, 3 - expected), "{bytes}");
    }
}

/// JOB-32
#[test]
fn a_standing_claim_runs_once_and_never_after_its_release() {
    let mut tester = QueueTester::with_jobs(100, &[0; 3]);
    assert_eq!(tester.claim(standing(5, 1)).jobs.len(), 1);
    assert_eq!(tester.apply(&Command::Claim(standing(5, 1))), SPENT);
    for tag in [7, 1] {
        tester.apply(&Command::Job(standing(tag, 1).unclaim()));
    }
    let mut tester = tester.restored();
    assert_eq!(tester.apply(&Command::Claim(standing(7, 1))), SPENT);
    for command in [batch(6, 1), standing(8, 1)] {
        assert_eq!(tester.claim(command).jobs.len(), 1);
    }
}

/// JOB-25
#[test]
fn a_standing_claim_never_begins_the_last_attempt() {
    let mut tester = QueueTester::with_jobs(100, &[0]);
    for tag in 1..=2 {
        assert_eq!(tester.claim(standing(tag, 1)).jobs.len(), 1);
        let claim = tester.first_claim();
        let fail = JobChange::Fail { claim, reason: "no".into(), is_permanent: false };
        tester.apply(&Command::Job(job(fail)));
        tester.apply(&Command::Tick { advance: 7 });
    }
    tester.apply(&Command::Job(job(new_job("later", 0))));
    assert_eq!(
        tester.claim(standing(3, 2)),
        ClaimResponse { ready: 2, ..ClaimResponse::default() }
    );
    assert_eq!(tester.claim(batch(4, 1)).jobs[0].attempts, 2);
}

/// JOB-24, JOB-25
#[test]
fn no_member_accepts_a_batch_beyond_the_limits() {
    let tester = QueueTester::new(1);
    let decode = |command| decode_command(tester.encode(&Command::Claim(command)));
    let acks = |count, id_bytes| {
        vec![JobAck { id: vec![b'a'; id_bytes].into(), token: Revision::new(2) }; count]
    };
    decode(ClaimCommand { acks: acks(MAX_BATCH_JOBS, MAX_ID_BYTES), ..batch(1, MAX_BATCH_JOBS) })
        .unwrap();
    for command in [
        batch(1, MAX_BATCH_JOBS + 1),
        ClaimCommand { acks: acks(MAX_BATCH_JOBS + 1, 1), ..batch(1, 0) },
        ClaimCommand { acks: acks(1, MAX_ID_BYTES + 1), ..batch(1, 0) },
        ClaimCommand { acks: acks(1, 1), ..standing(1, 1) },
        standing(1, 0),
    ] {
        decode(command).unwrap_err();
    }
}

/// JOB-35: A key outside the scope of its lease would make each later snapshot invalid.
#[test]
fn an_offer_needs_a_lease_for_the_whole_queue() {
    let mut tester = QueueTester::new(100);
    let lease = LeaseId::new(8);
    let scope = JobPart::State(JobState::Claimed).prefix(&directory("", "q"));
    tester.apply(&Command::Grant { lease, ttl: 30, scope, process: None });
    let claim = ClaimCommand { lease, offer: Some(offer(1)), ..batch(1, 0) };
    let rejection = CommandResponse::Rejected(Rejection::LeaseNotFound(lease));
    assert_eq!(tester.apply(&Command::Claim(claim)), rejection);
}

/// JOB-25, JOB-35
#[test]
fn a_worker_whose_conditions_cannot_be_stored_receives_no_hand_over() {
    let fence = |key: &Bytes| KeyIdentity {
        key: key.clone(),
        create_revision: Revision::new(2),
        lease: LEASE,
    };
    let [short, long] = [10, 600].map(|bytes| Bytes::from(vec![b'k'; bytes]));
    for (key, attributes, is_handed_over) in
        [(&short, vec![], true), (&long, vec![], false), (&short, vec![("a".into(), None)], false)]
    {
        let mut tester = QueueTester::new(100);
        let put = PutCommand { lease: LEASE, ..PutCommand::new(key.clone(), Bytes::new()) };
        tester.apply(&Command::Put(put));
        let restriction =
            Restriction { fences: vec![fence(key)], attributes, ..Default::default() };
        let claim = ClaimCommand { offer: Some(offer(1)), ..batch(1, 0) };
        tester.0.run_claim(NodeId::new(1), &claim, &restriction).unwrap();
        tester.apply(&Command::Job(job(new_job("a", 0))));
        let handed = tester.0.handed_jobs(&claim.queue, LEASE, Revision::default()).unwrap();
        assert_eq!((handed.capacity, handed.jobs.len()), (1, usize::from(is_handed_over)));
    }
}

/// JOB-14: The first release has counted the same bytes for a job.
#[test]
fn a_job_counts_with_one_error_before_and_after_its_failure() {
    let counted = |tester: &QueueTester| {
        let size = |kv: &KeyValue| Record::size_of(kv.key().len(), kv.value_len());
        let part = |kv: &KeyValue| JobKey::parse(kv.key()).unwrap().1;
        let sizes = tester.keys().into_iter().map(|kv| match part(&kv) {
            JobPart::Value => size(&kv) + Record::size_of(kv.key().len(), SHORT_REASON_BYTES),
            JobPart::Error | JobPart::Failures => 0,
            _ => size(&kv),
        });
        sizes.sum::<usize>() as u64
    };
    let mut tester = QueueTester::with_jobs(100, &[0]);
    assert_eq!(tester.0.mvcc.live_bytes(), counted(&tester));

    tester.claim(ClaimCommand { offer: Some(offer(1)), ..batch(1, 1) });
    let claim = tester.first_claim();
    let reason = vec![b'x'; SHORT_REASON_BYTES].into();
    tester.apply(&Command::Job(job(JobChange::Fail { claim, reason, is_permanent: false })));
    assert!(tester.keys().iter().any(|kv| JobKey::parse(kv.key()).unwrap().1 == JobPart::Failures));
    assert_eq!(tester.0.mvcc.live_bytes(), counted(&tester));
}
