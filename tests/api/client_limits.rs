//! What a narrow or a busy client leaves to the others.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use quorate::queue::JobState;
use quorate::{Access, ErrorKind, KeyRange};

use super::clients::Started;
use super::cluster::{ClusterChecks, TIMEOUT, open, open_with};

const TTL: Duration = Duration::from_secs(600);

fn jobs() -> Access {
    Access::none().read_write(KeyRange::prefix("jobs/"))
}

struct WakeSender(Sender<()>);

impl Wake for WakeSender {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

#[test]
fn the_job_of_a_dropped_claim_returns_after_its_response_is_lost() {
    let cluster = open(1);
    let connector = cluster.connector(&[0], "worker", jobs());
    let worker = quorate::client::connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();
    let session = worker.session(TTL).wait().unwrap();
    let store = cluster.store_at(0);
    let queue = store.scoped("jobs/").queue("q");
    let (sender, woken) = channel();
    let mut claim = Box::pin(worker.scoped("jobs/").queue("q").claim().session(&session));
    let waker = Waker::from(Arc::new(WakeSender(sender)));
    let mut poll = || claim.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(poll().is_pending());
    queue.enqueue("job").id("1").wait().unwrap();
    let mut changes = store.watch(..).include_reserved().start().unwrap();
    // The second poll requests the job, and the response arrives only after the call is dropped.
    woken.recv_timeout(TIMEOUT).unwrap();
    connector.mute();
    assert!(poll().is_pending());
    changes.next_timeout(TIMEOUT).unwrap().expect("the job is claimed");
    drop(claim);
    connector.cut();
    changes.next_timeout(TIMEOUT).unwrap().expect("the job is released");
    let job = queue.info("1").wait().unwrap().unwrap();
    assert_eq!((job.state, job.failures, session.is_lost()), (JobState::Ready, 0, false));
}

#[test]
fn the_leases_of_one_name_have_a_limit() {
    let cluster = open(1);
    let [greedy, other] = ["a", "b"].map(|name| cluster.connect(&[0], name, Access::none()));
    let greedy = greedy.scoped(vec![b'x'; 900_000]);
    let grants = (0..100).map_while(|_| greedy.grant(TTL).wait().ok());
    let granted: Vec<_> = grants.map(|granted| granted.id).collect();
    assert_eq!(granted.len(), (32 << 20) / 900_257);
    assert_eq!(greedy.grant(TTL).wait().unwrap_err().kind(), ErrorKind::NoSpace);
    other.grant(TTL).wait().unwrap();
    greedy.revoke(granted[0]).wait().unwrap();
    greedy.grant(TTL).wait().unwrap();
}

#[test]
fn a_client_repeats_a_cleanup_that_the_cluster_has_rejected() {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let worker = cluster.connect(&[0], "worker", Access::all().only_while("frozen", None));
    // With a lease of its own, the release would not depend on the attribute.
    let lease = store.grant(TTL).wait().unwrap().id;
    let session = worker.session(TTL).lease(lease).wait().unwrap();
    let guard = worker.lock("jobs").acquire().session(&session).wait().unwrap();
    store.attributes().put("frozen", "").wait().unwrap();
    assert_eq!(guard.release().wait().unwrap_err().kind(), ErrorKind::Conflict);
    // The first of these writes lets the client propose the deletion again, if it has not yet.
    for _ in 0..2 {
        assert_eq!(worker.put("jobs/k", "").wait().unwrap_err().kind(), ErrorKind::Conflict);
    }
    store.attributes().delete("frozen").wait().unwrap();
    let own = store.session(TTL).wait().unwrap();
    drop(store.lock("jobs").acquire().session(&own).timeout(TIMEOUT).wait().unwrap());
}

#[test]
fn busy_clients_do_not_overload_their_member() {
    let cluster = open_with(1, |_, config| config.max_pending_requests(32));
    let workers = [(); 3].map(|()| cluster.connect(&[0], "worker", jobs()));
    let put = |nth: usize| Started::new(workers[nth % 3].put("jobs/k", "").timeout(TIMEOUT));
    for put in (0..600).map(put).collect::<Vec<_>>() {
        put.finish().unwrap();
    }
}

/// ALM-7
#[test]
fn concurrent_writes_leave_the_reserve_of_the_quota() {
    let cluster = open_with(1, |_, config| config.quota_bytes(8 << 20));
    let store = cluster.store_at(0);
    let puts = (0..400).map(|at| store.put(format!("key{at}"), vec![7; 100_000]));
    let mut puts = puts.collect::<Vec<_>>();
    let context = &mut Context::from_waker(Waker::noop());
    puts.retain_mut(|put| std::pin::Pin::new(put).poll(context).is_pending());
    let errors: Vec<_> = puts.into_iter().filter_map(|put| put.wait().err()).collect();
    assert!(errors.iter().all(|error| error.kind() == ErrorKind::NoSpace), "{errors:?}");
    let session = store.session(TIMEOUT).wait().unwrap();
    let _guard = store.lock("cleanup").acquire().session(&session).wait().unwrap();
}
