//! The overview, and the requests of administrators.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use quorate::admin::Admin;
use quorate::client::{LocalConnector, connect};
use quorate::inspect::{StateQuery, StateRow};
use quorate::members::MemberState;
use quorate::schedule::Schedule;
use quorate::{Access, Config, ErrorKind, KeyRange, LocalNetwork, Node, Op, Result, WriteOutcome};

use super::cluster::{ClusterChecks, TIMEOUT, open_with};

fn empty_node() -> (tempfile::TempDir, Node) {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::new("a", dir.path()).voters(1);
    (dir, Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap())
}

fn bootstrapped_node() -> (tempfile::TempDir, Node) {
    let (dir, node) = empty_node();
    node.bootstrap().wait().unwrap();
    node.wait_ready(TIMEOUT).wait().unwrap();
    (dir, node)
}

fn connector(node: &Node, name: &'static str, access: Access) -> LocalConnector {
    let server = node.client_server();
    LocalConnector::new(move || server.accept(name, access.clone()))
}

pub(crate) fn admin(node: &Node, access: Access) -> Admin {
    Admin::new(connector(node, "operator", access)).timeout(TIMEOUT)
}

pub(crate) fn rows(admin: &Admin, query: &StateQuery) -> Result<Vec<StateRow>> {
    let mut rows = Vec::new();
    admin.query(query, |row| {
        rows.push(row);
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

/// An upload that must not be read.
struct UnreadBackup;

impl Read for UnreadBackup {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        panic!("the node has asked for the upload")
    }
}

/// `Admin` checks nothing itself, so these are the frames that any client could make.
#[test]
fn each_administrative_request_needs_the_right() {
    for (_dir, node) in [empty_node(), bootstrapped_node()] {
        let admin = admin(&node, Access::all());
        let mut backup = Vec::new();
        let before = admin.summary().unwrap();
        let results = [
            admin.backup(&mut backup),
            admin.salvage(&mut backup).map(drop),
            admin.bootstrap(),
            admin.bootstrap_from(UnreadBackup, 9),
            admin.remove_member(node.id()),
            admin.set_voters(3),
            admin.transfer_leader(node.id()),
        ];
        for error in results.map(Result::unwrap_err) {
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
            assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
        }
        let after = admin.summary().unwrap();
        assert!(backup.is_empty());
        assert_eq!((after.state, after.target_voters), (before.state, before.target_voters));
    }
}

#[test]
fn only_an_administrator_revokes_the_sessions_of_others() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let client = |name, access| connect(connector(&node, name, access)).wait();
    let worker = client("worker", Access::all())?;
    let other = client("other", Access::all())?;
    let operator = client("operator", Access::all().administration())?;
    for owner in [&worker, &node.store()] {
        let lease = owner.grant(TIMEOUT * 9).wait()?.id;
        let error = other.revoke(lease).wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
        operator.revoke(lease).wait()?;
        assert_eq!(other.revoke(lease).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
    }
    worker.revoke(worker.grant(TIMEOUT * 9).wait()?.id).wait()?;
    Ok(())
}

#[test]
fn a_broken_upload_changes_nothing_and_an_intact_one_bootstraps_a_cluster() -> Result<()> {
    let (_old_dir, old) = bootstrapped_node();
    let (dir, new) = empty_node();
    for key in 0..4 {
        old.store().put([key].to_vec(), vec![key; 900_000]).wait()?;
    }
    let [old_admin, new_admin] =
        [&old, &new].map(|node| admin(node, Access::none().administration()));
    let mut backup = Vec::new();
    old_admin.backup(&mut backup)?;
    let bytes = backup.len() as u64;
    let mut corrupt = backup.clone();
    corrupt[2_000_000] ^= 1;
    assert_eq!(
        old_admin.bootstrap_from(UnreadBackup, bytes).unwrap_err().kind(),
        ErrorKind::ClusterExists
    );
    assert_eq!(
        new_admin.bootstrap_from(UnreadBackup, u64::MAX).unwrap_err().kind(),
        ErrorKind::NoSpace
    );
    assert!(new_admin.bootstrap_from(&corrupt[..], bytes).unwrap_err().is_corrupt());
    assert_eq!(
        new_admin.bootstrap_from(&backup[..100_000], bytes).unwrap_err().kind(),
        ErrorKind::Io
    );
    assert_eq!(new_admin.summary()?.state, MemberState::Searching);
    // The node notices the end of the last link a moment later.
    let attempt = || new_admin.bootstrap_from(&backup[..], bytes);
    std::iter::repeat_with(attempt)
        .find(|result| !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Overloaded))
        .unwrap()?;
    assert_eq!(new.store().get([3].to_vec()).wait()?.kv.unwrap().value(), vec![3; 900_000]);
    assert!(!dir.path().join("upload").exists());
    Ok(())
}

#[test]
fn a_client_sees_only_the_keys_that_it_may_read() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let session = node.store().session(TIMEOUT * 9).wait()?;
    let mut guards = Vec::new();
    for scope in ["own/", "other/"].map(|prefix| store.scoped(prefix)) {
        scope.put("key", "value").wait()?;
        scope.queue("jobs").enqueue("job").wait()?;
        guards.push(scope.lock("lock").acquire().session(&session).wait()?);
    }
    let admin = admin(&node, Access::none().read(KeyRange::prefix("own/")));
    let overview = admin.overview()?;
    assert_eq!((overview.locks.len(), overview.queues.len()), (1, 1));
    assert!(!format!("{overview:?}{:?}", rows(&admin, &StateQuery::Locks)?).contains("other/"));
    assert_eq!(rows(&admin, &StateQuery::History("own/key".into()))?.len(), 1);
    for query in [
        StateQuery::Keys(KeyRange::all(), None),
        StateQuery::Get("other/key".into(), None),
        StateQuery::History("other/key".into()),
        StateQuery::Usage(KeyRange::all(), 1),
    ] {
        assert_eq!(
            rows(&admin, &query).unwrap_err().kind(),
            ErrorKind::PermissionDenied,
            "{query:?}"
        );
    }
    Ok(())
}

#[test]
fn the_overview_and_the_lists_name_members_and_clients() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let client = connect(connector(&node, "worker", Access::all())).wait()?;
    let sessions = [client.session(TIMEOUT * 9).wait()?, store.session(TIMEOUT * 9).wait()?];
    let _guard = client.lock("report").acquire().session(&sessions[0]).wait()?;
    let _leader =
        store.scoped("eu/").election("cron").campaign("value").session(&sessions[1]).wait()?;
    let jobs = client.queue("mail");
    for id in ["1", "2", "3"] {
        jobs.enqueue("").id(id).wait()?;
    }
    jobs.claim().session(&sessions[0]).wait()?.reject("failed").wait()?;
    let _claimed = jobs.claim().session(&sessions[0]).wait()?;
    store
        .schedules()
        .declare(Schedule::every(
            "daily",
            Duration::from_secs(86_400),
            store.queue("mail").enqueue(""),
        ))
        .wait()?;
    for handle in [&store, &client] {
        let holder = handle.lock("report").contenders().wait()?.holders.remove(0);
        assert!(holder.to_string().starts_with("client \"worker\""), "{holder}");
        let job = handle.queue("mail").info("2").wait()?.unwrap();
        assert_eq!((job.client.as_deref(), job.lease), (Some("worker"), Some(holder.lease)));
    }

    let overview = node.monitor().overview().wait()?;
    let [election, lock] = &overview.locks[..] else { panic!("{overview:?}") };
    assert_eq!((&*election.name, election.holders[0].member.as_deref()), ("eu/cron", Some("a")));
    assert_eq!((&*lock.kind, lock.holders[0].client.as_deref()), ("lock", Some("worker")));
    let queue = &overview.queues[0];
    assert_eq!((queue.ready, queue.claimed, queue.dead), (1, 1, 1));
    assert_eq!(queue.oldest.as_ref().unwrap().0, "3");
    assert_eq!((&*overview.schedules[0].name, &*overview.schedules[0].queue), ("daily", "mail"));
    assert!(overview.node.alarms.iter().any(|alarm| alarm.problem.contains("dead jobs")));
    assert!(overview.omitted.is_empty() && overview.node.data_age.is_none());
    Ok(())
}

#[test]
fn the_overview_of_many_keys_skips_most_and_says_so() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let fill = |prefix: &str| {
        let puts = |first| (first..first + 100).map(|key| Op::put(format!("{prefix}{key:06}"), ""));
        for at in 0..600 {
            store.txn().then(Vec::from_iter(puts(at * 100))).wait()?;
        }
        Ok::<_, quorate::Error>(())
    };
    fill("data/")?;
    for scope in ["", "data/", "data/9/", "later/", "z/"] {
        store.scoped(scope).queue("jobs").enqueue("").wait()?;
    }
    let scopes = |overview: quorate::admin::Overview| {
        (
            Vec::from_iter(overview.queues.into_iter().map(|queue| queue.scope)).join(","),
            overview.omitted,
        )
    };
    let (found, omitted) = scopes(node.monitor().overview().wait()?);
    assert_eq!(found, ",data/,later/,z/");
    assert!(omitted[0].contains("the scopes in \"data/\""), "{omitted:?}");
    fill("without a directory ")?;
    let (found, omitted) = scopes(node.monitor().overview().wait()?);
    assert_eq!(found, ",data/,later/");
    assert!(omitted[1].contains("the keys from about \"without"), "{omitted:?}");
    let complete = scopes(admin(&node, Access::all()).overview()?);
    assert_eq!(complete, (",data/9/,data/,later/,z/".to_owned(), Vec::new()));
    Ok(())
}

#[test]
fn neither_backlogs_nor_the_values_of_candidates_hide_the_rest_of_the_overview() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let session = node.store().session(TIMEOUT * 9).wait()?;
    let campaign =
        |at| store.election(format!("{at}")).campaign(vec![0; 900_000]).session(&session).wait();
    let _leaders = (0..10).map(campaign).collect::<Result<Vec<_>>>()?;
    for queue in (0..300).map(|at| store.queue(format!("{at}"))) {
        store.txn().then(Vec::from_iter((0..3).map(|_| queue.enqueue("")))).wait()?;
    }
    let overview = node.monitor().overview().wait()?;
    assert_eq!((overview.locks.len(), overview.queues.len(), overview.omitted.len()), (10, 300, 0));
    Ok(())
}

#[test]
fn the_results_for_an_administrator_follow_the_budget() -> Result<()> {
    for (budget, fits) in [(8 << 20, false), (64 << 20, true)] {
        let cluster = open_with(1, move |_, config| config.memory_bytes(budget));
        let store = cluster.store_at(0);
        let acquire = |number| store.lock(format!("{number:03000}")).acquire().wait();
        let _guards = (0..800).map(acquire).collect::<Result<Vec<_>>>()?;

        let operator = admin(&cluster.at(0), Access::all());
        assert_eq!(operator.overview()?.omitted.is_empty(), fits);
        let refusal = rows(&operator, &StateQuery::Locks).err().map(|error| error.kind());
        assert_eq!(refusal, (!fits).then_some(ErrorKind::TooLarge));
    }
    Ok(())
}

/// Calls `innermost` while `depth` queries wait for their reader.
fn nest(reader: &Admin, depth: usize, innermost: &dyn Fn()) {
    if depth == 0 {
        return innermost();
    }
    let visit = |_| {
        nest(reader, depth - 1, innermost);
        ControlFlow::Break(())
    };
    reader.query(&StateQuery::History("k".into()), visit).unwrap();
}

#[test]
fn clients_without_the_right_leave_calls_for_each_other_and_for_administrators() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    // More than the windows of a link hold, so that each call waits for its reader.
    for _ in 0..24 {
        node.store().put("k", vec![0; 900_000]).wait()?;
    }
    let server = node.client_server();
    let admin = |name: &'static str, access: Access| {
        let server = server.clone();
        Admin::new(LocalConnector::new(move || server.accept(name, access.clone())))
    };
    let [first, second, third] =
        ["first", "second", "third"].map(|name| admin(name, Access::all()));
    let operator = admin("first", Access::all().administration());
    nest(&first, 2, &|| {
        assert_eq!(first.summary().unwrap_err().kind(), ErrorKind::Overloaded);
        nest(&second, 2, &|| {
            assert_eq!(third.summary().unwrap_err().kind(), ErrorKind::Overloaded);
            operator.summary().unwrap();
        });
    });
    Ok(())
}

#[test]
fn a_holder_has_its_address_and_the_time_since_its_turn_came() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let [first, second] = ["host:1", "host:2"].map(|address| {
        let server = node.client_server();
        let accept = move || server.accept_from("worker", address, Access::all());
        let store = connect(LocalConnector::new(accept)).wait().unwrap();
        (store.lock("l"), store.session(TIMEOUT * 9).wait().unwrap())
    });
    let (lock, session) = &first;
    let _guard = lock.acquire().session(session).wait()?;
    let waiter = std::thread::spawn(move || {
        let (lock, session) = second;
        (lock.acquire().session(&session).wait().unwrap(), session)
    });
    let summary = || node.monitor().overview().wait().unwrap().locks.remove(0);
    let held = || summary().holders[0].held.unwrap().duration;
    let deadline = Instant::now() + TIMEOUT;
    while summary().waiters.is_empty() {
        assert!(Instant::now() < deadline, "no waiter");
    }
    let wait = Duration::from_millis(600);
    let end = held() + wait;
    while held() < end {
        assert!(Instant::now() < deadline, "the time stands still");
        node.store().put("k", "").wait()?;
    }
    assert_eq!(summary().holders[0].address.as_deref(), Some("host:1"));
    assert_eq!(summary().waiters[0].held, None);

    let revoked_at = Instant::now();
    node.store().revoke(session.lease()).wait()?;
    let _next = waiter.join().unwrap();
    assert_eq!(summary().holders[0].address.as_deref(), Some("host:2"));
    assert!(held() < revoked_at.elapsed() + wait / 2, "the wait does not count");
    assert!(!summary().holders[0].held.unwrap().is_lower_bound);
    Ok(())
}
