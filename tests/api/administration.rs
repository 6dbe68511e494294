//! The overview, and the requests of administrators.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use quorate::admin::{Admin, ClientSummary, OverviewList};
use quorate::client::{LocalConnector, connect};
use quorate::inspect::{StateQuery, StateRow};
use quorate::kv::Put;
use quorate::members::MemberState;
use quorate::schedule::Schedule;
use quorate::{
    Access, Config, ErrorKind, KeyRange, LeaseId, LocalNetwork, Node, Op, Result, Store,
    WriteOutcome,
};
use serde_json::json;
use tracing::Level;

use super::cluster::{ClusterChecks, TIMEOUT, open_with};
use super::log_events;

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

/// Puts a registration as `Group::join` does, which would need a task for each member.
fn register(store: &Store, lease: LeaseId, name: &str, value: &[u8]) -> Put {
    let key = [b"\xffquorate/group/web/", format!("{name}/{lease}").as_bytes()].concat();
    store.put(key, value.to_vec()).lease(lease)
}

/// ALM-27
#[test]
fn the_overview_lists_the_members_of_groups_within_its_bounds() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let client = connect(connector(&node, "instance", Access::all())).wait()?;
    let join = client.scoped("eu/").group("api").join("a/1", "serving");
    let handle = join.handle();
    let thread = std::thread::spawn(|| join.wait());
    let mut lists = store.scoped("eu/").group("api").watch().wait()?.into_iter();
    lists.find(|list| !list.as_ref().unwrap().is_empty());

    let mut leases = [store.grant(TIMEOUT * 9).wait()?.id, store.grant(TIMEOUT * 9).wait()?.id];
    leases.sort_by_key(LeaseId::to_string);
    // The newest registration of a name counts, wherever its key sorts.
    for (name, [older, newer]) in [("00", leases), ("01", [leases[1], leases[0]])] {
        register(&store, older, name, b"old").wait()?;
        register(&store, newer, name, b"new").wait()?;
    }
    for number in 2..30 {
        register(&store, leases[0], &format!("{number:02}"), &vec![7; 500_000]).wait()?;
    }
    let _guard = store.lock("after the groups").acquire().wait()?;

    let brief = node.monitor().overview().wait()?;
    assert_eq!((brief.locks.len(), brief.omitted.len()), (1, 0));
    let [web, api] = &brief.groups[..] else { panic!("{:?}", brief.groups) };
    assert_eq!((&*web.name, web.member_count, web.members.len()), ("web", 30, 20));
    let values = web.members[..3].iter().map(|member| (&member.value[..], member.value_bytes));
    assert_eq!(Vec::from_iter(values), [(&b"new"[..], 3), (b"new", 3), (b"", 500_000)]);
    let [member] = &api.members[..] else { panic!("{api:?}") };
    assert_eq!((&*api.name, &*member.name, &member.value[..]), ("eu/api", "a/1", &b"serving"[..]));
    assert_eq!(member.client.as_deref(), Some("instance"));

    let complete = admin(&node, Access::none().group("web").read_only()).overview()?;
    let [web] = &complete.groups[..] else { panic!("{:?}", complete.groups) };
    assert_eq!((web.member_count, web.members.len()), (30, 30));
    handle.stop();
    thread.join().unwrap()
}

/// ALM-27
#[test]
fn the_values_of_a_group_displace_nothing_from_the_overview() -> Result<()> {
    let cluster = open_with(1, |_, config| config.memory_bytes(8 << 20));
    let store = cluster.store_at(0);
    let lease = store.grant(TIMEOUT * 9).wait()?.id;
    for number in 0..600 {
        register(&store, lease, &number.to_string(), &[7; 4_096]).wait()?;
    }
    let _guard = store.lock("after the groups").acquire().wait()?;

    let overview = admin(&cluster.at(0), Access::all()).overview()?;
    assert_eq!((overview.locks.len(), overview.omitted.len()), (1, 0));
    let members = &overview.groups[0].members;
    let shown = members.iter().filter(|member| !member.value.is_empty()).count();
    assert_eq!((members.len(), shown), (600, 128));
    Ok(())
}

/// ALM-27
#[test]
fn only_a_reader_of_all_keys_sees_the_connected_clients() -> Result<()> {
    let cluster = open_with(1, |_, config| config);
    let node = cluster.at(0);
    let connect_from = |name: &'static str, address: String| {
        let server = node.client_server();
        connect(LocalConnector::new(move || server.accept_from(name, &address, Access::none())))
    };
    let _router = connect_from("router", String::new()).wait()?;
    let workers = (0..22).map(|number| connect_from("worker", format!("host:{number}")).wait());
    let mut workers = workers.collect::<Result<Vec<_>>>()?;

    let counts = |clients: Vec<ClientSummary>| {
        let describe =
            |client: ClientSummary| (client.name, client.connections, client.addresses.len());
        Vec::from_iter(clients.into_iter().map(describe))
    };
    let router = ("router".to_owned(), 1, 0);
    let brief = node.monitor().overview().wait()?.clients;
    assert_eq!(counts(brief), [router.clone(), ("worker".to_owned(), 22, 20)]);
    let operator = admin(&node, Access::all());
    assert_eq!(counts(operator.clients()?), [router.clone(), ("worker".to_owned(), 22, 22)]);

    let tenant = admin(&node, Access::none().read(KeyRange::prefix("own/")));
    assert!(operator.summary()?.may_read_all && !tenant.summary()?.may_read_all);
    assert_eq!((tenant.clients()?, tenant.overview()?.clients), (Vec::new(), Vec::new()));

    workers.drain(..).try_for_each(|worker| worker.disconnect().wait())?;
    cluster.wait_until("the workers have gone", || {
        counts(operator.clients().unwrap()) == [router.clone()]
    });
    Ok(())
}

/// ALM-28
#[test]
fn the_raft_leader_logs_the_holders_whose_sessions_expire() -> Result<()> {
    log_events::record();
    let cluster = open_with(3, |_, config| config);
    let server = cluster.at(1).client_server();
    let accept = move || server.accept_from("worker", "host:1", Access::all());
    let client = connect(LocalConnector::new(accept)).wait()?;
    let expiries = || {
        let warnings = (0..3).flat_map(|at| log_events::logged(&cluster.at(at), Level::WARN));
        Vec::from_iter(warnings.filter(|event| event.contains("session of a holder has expired")))
    };
    // A lease without renewals expires like the session of a dead process.
    let ttl = Duration::from_secs(2);
    let lease = client.grant(ttl).wait()?.id;
    client.election("scheduler").campaign_with_lease(lease, "").wait()?;
    let forged = format!("quorate/election/forged/{lease}-{}-1", cluster.id(0));
    client.put([&b"\xff"[..], forged.as_bytes()].concat(), "").lease(lease).wait()?;
    client.scoped("eu/").put("plain", "").ttl(ttl).wait()?;
    let holders = cluster.at(1).monitor().overview().wait()?.locks.remove(0).holders;
    assert_eq!(
        (holders[0].member.as_deref(), holders[0].client.as_deref()),
        (None, Some("worker"))
    );
    let released = client.lock("released").acquire().wait()?;
    released.release().wait()?;
    cluster.wait_until("the first expiry", || !expiries().is_empty());
    let [event] = &expiries()[..] else { panic!("{:?}", expiries()) };
    let expected =
        format!("holder=\"client worker at host:1\";held=\"forged, scheduler\";lease={lease};");
    assert!(event.contains(&expected) && event.contains("not renewed for 2s"), "{event}");

    let store = cluster.store_at(0);
    for number in 0..15 {
        let lease = store.grant(ttl).wait()?.id;
        store.lock(format!("lock {number}")).acquire_with_lease(lease).wait()?;
    }
    let has_holders = || !cluster.at(0).monitor().overview().wait().unwrap().locks.is_empty();
    cluster.wait_until("all expiries", || !has_holders() && expiries().len() >= 10);
    // A new Raft leader has a limit of its own.
    assert!(expiries().len() == 10 || cluster.at(0).status().raft.leader_changes > 1);
    Ok(())
}

/// ALM-28
#[test]
fn a_raft_leader_logs_its_transfers_with_their_reasons() -> Result<()> {
    log_events::record();
    let cluster = open_with(3, |_, config| config);
    let [leader, follower, _] = cluster.roles();
    let [old, new] = [leader, follower].map(|member| cluster.at(member));
    let transfers = |node: &Node| {
        let events = log_events::logged(node, Level::INFO).into_iter();
        Vec::from_iter(events.filter(|event| event.contains("transferring the Raft leadership")))
    };
    old.transfer_leader(new.id()).wait()?;
    let expected = format!("peer={:?};reason=\"a caller has requested it\"", new.status().name);
    cluster.wait_until("the transfer", || transfers(&old).concat().contains(&expected));
    cluster.stop(follower).wait()?;
    assert!(transfers(&new).concat().contains("this node is closing"), "{:?}", transfers(&new));
    Ok(())
}

/// ALM-27
#[test]
fn one_list_equals_that_of_the_whole_overview() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let lease = node.store().grant(TIMEOUT * 9).wait()?.id;
    let mut guards = Vec::new();
    for scope in [&b""[..], b"a/", b"a/b/", b"z", b"\xff\xff"] {
        let store = node.store().scoped(scope.to_vec());
        for name in ["first", "second"] {
            let queue = store.queue(name);
            queue.pause().wait()?;
            store
                .schedules()
                .declare(Schedule::every(name, TIMEOUT * 999, queue.enqueue("")))
                .wait()?;
            register(&store, lease, name, b"value").wait()?;
            store.put(name, "").wait()?;
            guards.push(store.lock(name).acquire().wait()?);
        }
        store.put(&b"\xffquorate/shards/set/count"[..], "4").wait()?;
    }

    let restricted = Access::none().queue("second").group("web");
    for (access, queues) in [(Access::all(), 10), (restricted, 1)] {
        let admin = admin(&node, access);
        let whole = admin.overview()?;
        assert_eq!(whole.queues.len(), queues);
        assert_eq!(admin.list(OverviewList::Queues)?.queues, whole.queues);
        assert_eq!(admin.list(OverviewList::Schedules)?.schedules, whole.schedules);
        assert_eq!(admin.list(OverviewList::Shards)?.shards, whole.shards);
        let groups = admin.list(OverviewList::Groups)?;
        assert_eq!(groups.groups, whole.groups);
        assert!(groups.locks.is_empty() && groups.queues.is_empty() && groups.omitted.is_empty());
    }
    Ok(())
}

/// ALM-27
#[test]
fn ordinary_keys_hide_nothing_from_the_overview() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    for prefix in ["data/", "without a directory "] {
        let puts = |first| (first..first + 100).map(|key| Op::put(format!("{prefix}{key:06}"), ""));
        for at in 0..600 {
            store.txn().then(Vec::from_iter(puts(at * 100))).wait()?;
        }
    }
    let mut leaders = Vec::new();
    for scope in ["", "data/", "data/9/", "later/", "z/"] {
        store.scoped(scope).queue("jobs").enqueue("").wait()?;
        leaders.push(store.scoped(scope).election("e").campaign("").wait()?);
    }
    // The keys of a lock with etcd's layout are among the ordinary keys.
    for _ in 0..2 {
        let lease = store.grant(TIMEOUT * 9).wait()?.id;
        store.put(format!("data/{lease}"), "").lease(lease).wait()?;
    }

    let operator = admin(&node, Access::all());
    for overview in [node.monitor().overview().wait()?, operator.overview()?] {
        let scopes = Vec::from_iter(overview.queues.iter().map(|queue| &*queue.scope));
        assert_eq!(scopes, ["", "data/9/", "data/", "later/", "z/"]);
        let names = Vec::from_iter(overview.locks.iter().map(|lock| &*lock.name));
        assert_eq!(names, ["data", "data/9/e", "data/e", "e", "later/e", "z/e"]);
        assert_eq!((overview.locks[0].waiters.len(), overview.omitted.len()), (1, 0));
    }
    assert_eq!(rows(&operator, &StateQuery::Locks)?.len(), 7);
    Ok(())
}

/// ALM-27
#[test]
fn other_locks_displace_no_election_no_contended_lock_and_no_queue() -> Result<()> {
    let cluster = open_with(1, |_, config| config.memory_bytes(8 << 20));
    let store = cluster.store_at(0);
    let acquire = |number| store.lock(format!("{number:03000}")).acquire().wait();
    let _guards = (0..800).map(acquire).collect::<Result<Vec<_>>>()?;
    let last = store.scoped("z/");
    let _leader = last.election("planner").campaign("").wait()?;
    for _ in 0..2 {
        let lease = last.grant(TIMEOUT * 9).wait()?.id;
        last.put(format!("stock/{lease}"), "").lease(lease).wait()?;
    }
    last.queue("jobs").enqueue("").wait()?;

    let overview = admin(&cluster.at(0), Access::all()).overview()?;
    let names = Vec::from_iter(overview.locks.iter().rev().take(2).map(|lock| &*lock.name));
    assert!(names == ["z/stock", "z/planner"] && overview.queues.len() == 1);
    let [omitted] = &overview.omitted[..] else { panic!("{:?}", overview.omitted) };
    assert!(omitted.contains("locks"), "{omitted}");
    Ok(())
}

/// ALM-27
#[test]
fn a_scan_that_runs_out_of_keys_says_so() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    for first in (0..2_000).step_by(100) {
        let enqueue = |number| store.queue(format!("{number:04}")).enqueue("");
        store.txn().then(Vec::from_iter((first..first + 100).map(enqueue))).wait()?;
    }
    let brief = node.monitor().overview().wait()?;
    let [omitted] = &brief.omitted[..] else { panic!("{:?}", brief.omitted) };
    assert!(omitted.contains(&brief.queues.last().unwrap().name), "{omitted}");
    assert_eq!(admin(&node, Access::all()).overview()?.queues.len(), 2_000);
    Ok(())
}

/// ALM-27
#[test]
fn a_cut_group_lists_the_members_with_the_rarest_values() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let lease = store.grant(TIMEOUT * 9).wait()?.id;
    for number in 0..45 {
        let value = match number {
            0..29 => "serving",
            29..44 => "warming",
            _ => "failing",
        };
        register(&store, lease, &format!("{number:02}"), value.as_bytes()).wait()?;
    }
    let names = |overview: quorate::admin::Overview| {
        let members = overview.groups[0].members.iter();
        Vec::from_iter(members.map(|member| member.name.parse::<u8>().unwrap()))
    };
    let expected = Vec::from_iter([44].into_iter().chain(29..44).chain(0..4));
    assert_eq!(names(node.monitor().overview().wait()?), expected);
    assert_eq!(names(admin(&node, Access::all()).overview()?), Vec::from_iter(0..45));
    Ok(())
}

/// ALM-27: Each value has an address, so none is rarer than the others.
#[test]
fn a_cut_group_lists_the_members_that_have_changed_their_values() -> Result<()> {
    let (_dir, node) = bootstrapped_node();
    let store = node.store();
    let lease = store.grant(TIMEOUT * 9).wait()?.id;
    for number in 0..25 {
        register(&store, lease, &format!("{number:02}"), format!("{number} serving").as_bytes())
            .wait()?;
    }
    register(&store, lease, "23", b"23 draining").wait()?;
    let overview = node.monitor().overview().wait()?;
    let names = Vec::from_iter(overview.groups[0].members.iter().map(|member| &member.name));
    assert_eq!(names[..3], ["23", "00", "01"]);
    Ok(())
}

/// ALM-27, VER-7
#[test]
fn a_client_has_its_version_beside_its_address_also_after_it_has_reconnected() -> Result<()> {
    let cluster = open_with(1, |_, config| config);
    let node = cluster.at(0);
    let connector_on = |host: &'static str| {
        let server = node.client_server();
        let ports = AtomicU16::new(1);
        LocalConnector::new(move || {
            let address = format!("{host}:{}", ports.fetch_add(1, Ordering::Relaxed));
            server.accept_from("worker", &address, Access::all())
        })
    };
    let moving = connector_on("a").application_version("1.4");
    let connectors =
        [moving.clone(), connector_on("b").application_version("2"), connector_on("c")];
    let clients = connectors.map(|connector| connect(connector).wait().unwrap());
    let _session = clients[2].session(TIMEOUT).wait()?;

    let operator = admin(&node, Access::all());
    let versions = |clients: Vec<ClientSummary>| json!(clients)[0]["versions"].clone();
    let expected = |moved: &str| {
        json!([
            {"address": moved, "application_version": "1.4.0"},
            {"address": "b:1", "application_version": "2.0.0"},
            {"address": "c:1", "application_version": null},
        ])
    };
    assert_eq!(versions(node.monitor().overview().wait()?.clients), expected("a:1"));
    assert_eq!(versions(operator.overview()?.clients), expected("a:1"));
    moving.cut();
    cluster.wait_until("the version on the new link", || {
        versions(operator.clients().unwrap()) == expected("a:2")
    });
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
        std::thread::park_timeout(Duration::from_millis(5));
    }
    let wait = Duration::from_millis(600);
    let end = held() + wait;
    while held() < end {
        assert!(Instant::now() < deadline, "the time stands still");
        node.store().put("k", "").wait()?;
        std::thread::park_timeout(Duration::from_millis(5));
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
