//! Loss of the leader, restarts, and network faults.

use std::future::pending;
use std::thread;
use std::time::Duration;

use quorate::{ErrorKind, LinkFaults};

use super::cluster::{ClusterChecks, ELECTION_TIMEOUT, TIMEOUT, hasty, open, open_with, value};
use super::replicas::patient_cluster;

#[test]
fn the_others_continue_without_the_leader() {
    let cluster = open(3);
    let leader = cluster.leader();
    let survivor = (leader + 1) % 3;
    cluster.store_at(leader).put("before", "v").wait().unwrap();
    cluster.crash(leader).wait().unwrap();
    cluster.store_at(survivor).put("after", "v").wait().unwrap();
    assert!(value(&cluster.store_at(survivor), "before").is_some());
    assert_ne!(cluster.leader(), leader);

    cluster.start(leader).wait().unwrap();
    assert!(value(&cluster.store_at(leader), "after").is_some());
    cluster.assert_equal_hashes();
}

/// `LIN-16`, `LSE-30`: without the reports of the network, the lock would be held for an hour.
#[test]
fn a_role_that_ends_on_a_crash_is_free_at_once() {
    for delay in [Duration::ZERO, Duration::from_millis(20)] {
        let cluster = open(3);
        let leader = cluster.leader();
        let (sender, held) = std::sync::mpsc::channel();
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        for to in others {
            let faults = LinkFaults::default().delay(delay);
            cluster.network().set_faults(cluster.id(leader), cluster.id(to), faults);
        }
        let store = cluster.store_at(leader);
        let holder = thread::spawn(move || {
            let hold = store.lock("l").hold(async |guard| {
                guard.store().put("k", "").await?;
                sender.send(()).unwrap();
                pending::<quorate::Result<()>>().await
            });
            hold.ttl(Duration::from_secs(3_600)).end_on_crash().wait()
        });
        held.recv().unwrap();
        cluster.crash(leader).wait().unwrap();
        let store = cluster.store_at(others[0]);
        let session = store.session(Duration::from_secs(60)).wait().unwrap();
        drop(
            store
                .lock("l")
                .acquire()
                .session(&session)
                .timeout(Duration::from_secs(60))
                .wait()
                .unwrap(),
        );
        assert_eq!(holder.join().unwrap().unwrap_err().kind(), ErrorKind::Closed);
    }
}

/// `LSE-30`: the network repeats its report, because the first one can be lost or expire.
#[test]
fn a_crash_ends_a_session_although_the_next_election_is_late() {
    let cluster = open(3);
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let store = cluster.store_at(leader);
    let session = store.session(Duration::from_secs(3_600)).end_on_crash().wait().unwrap();
    let _guard = store.lock("l").acquire().session(&session).wait().unwrap();
    let cut = LinkFaults::default().cut();
    for (from, to) in [(others[0], others[1]), (others[1], others[0])] {
        // The read makes the member learn of the leader's boot.
        cluster.store_at(from).get("k").wait().unwrap();
        cluster.network().set_faults(cluster.id(from), cluster.id(to), cut);
    }
    cluster.crash(leader).wait().unwrap();
    let store = cluster.store_at(others[0]);
    store.get("k").timeout(2 * ELECTION_TIMEOUT).wait().unwrap_err();

    cluster.network().heal_all();
    let session = store.session(TIMEOUT).wait().unwrap();
    drop(store.lock("l").acquire().session(&session).timeout(TIMEOUT).wait().unwrap());
}

/// `LIN-14`: a leader that is closed transfers its leadership, so no election timeout passes.
#[test]
fn a_closed_leader_transfers_its_leadership() {
    let cluster = patient_cluster();
    let leader = cluster.leader();
    let term = cluster.at(leader).status().raft.term;
    cluster.stop(leader).wait().unwrap();
    let next = cluster.leader();
    assert_eq!(cluster.at(next).status().raft.term.get(), term.get() + 1);
}

/// `MEM-25`
#[test]
fn leadership_can_be_transferred() {
    let cluster = patient_cluster();
    let leader = cluster.leader();
    let to = (leader + 1) % 3;
    cluster.at(leader).transfer_leader(cluster.id(to)).wait().unwrap();
    assert_eq!(cluster.leader(), to);
    cluster.store_at(leader).put("k", "v").wait().unwrap();

    let error = cluster.at(leader).transfer_leader(cluster.id(leader)).wait().unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::Unavailable,
        "only the leader can transfer the leadership: {error:?}"
    );
    let stranger = quorate::NodeId::new(7);
    let error = cluster.at(to).transfer_leader(stranger).wait().unwrap_err();
    assert!(error.is_invalid(), "{error:?}");
    // A transfer to the current leader succeeds without an effect.
    cluster.at(to).transfer_leader(cluster.id(to)).wait().unwrap();
}

#[test]
fn all_members_restart() {
    for members in [1, 3, 5] {
        let cluster = open_with(members, |_, config| hasty(config));
        let mut last = None;
        for key in 0..50 {
            let store = cluster.store_at(key % members);
            last = Some(store.put(format!("k/{key}"), key.to_string()).wait().unwrap());
        }
        for round in 0..2 {
            for member in 0..members {
                cluster.crash(member).wait().unwrap();
            }
            for member in 0..members {
                cluster.start(member).wait().unwrap();
            }
            let read = cluster.store_at(round % members).range(..).wait().unwrap();
            assert_eq!(read.count, 50);
            assert!(read.kvs.iter().all(|kv| kv.version() == 1));
            assert_eq!(Some(read.header.revision), last.as_ref().map(|put| put.header.revision));
        }
        cluster.assert_equal_hashes();
    }
}

/// `LIN-13`, `DUR-20`, `INV-3`: the log no longer contains the entries that the member missed, so
/// it receives a snapshot. Reads return the state before or after the snapshot, but no mixture.
#[test]
fn a_member_far_behind_receives_a_snapshot() {
    let cluster = open_with(3, |_, config| {
        config.snapshot_count(50).snapshot_catchup_entries(5).segment_bytes(64 << 10)
    });
    let late = cluster.roles()[1];
    cluster.crash(late).wait().unwrap();
    let store = cluster.store_at((late + 1) % 3);
    for key in 0..500 {
        store.put(format!("k/{key}"), vec![7; 2_000]).wait().unwrap();
    }
    let leader = cluster.leader();
    let first = cluster.at(leader).status().raft.first_index;
    cluster.start(late).wait().unwrap();
    assert!(cluster.at(late).status().raft.last_index < first, "the log has all missing entries");
    let store = cluster.store_at(late);
    loop {
        let read = store.range(..).serializable().wait().unwrap();
        assert_eq!(read.kvs.len() as u64, read.count);
        // Each put created one key and one revision.
        assert_eq!(read.count + 1, read.header.revision.get());
        if read.count == 500 {
            break;
        }
        assert_eq!(cluster.at(late).status().halted, None);
    }
    assert!(cluster.at(late).status().disk.snapshot_index >= first);
    cluster.assert_equal_hashes();

    cluster.crash(late).wait().unwrap();
    cluster.start(late).wait().unwrap();
    assert_eq!(cluster.store_at(late).range(..).wait().unwrap().count, 500);
    cluster.assert_equal_hashes();
}

/// `LIN-43`
#[test]
fn writes_continue_while_every_third_envelope_is_lost() {
    let cluster = open(3);
    cluster.leader();
    for from in 0..3 {
        for to in (0..3).filter(|to| *to != from) {
            let faults = LinkFaults::default().drop_every(3);
            cluster.network().set_faults(cluster.id(from), cluster.id(to), faults);
        }
    }
    for number in 0..12 {
        cluster.store_at(number % 3).put("k", "v").wait().unwrap();
    }
}

/// `LIN-3`, `LIN-15`: a write is applied exactly once, even if envelopes are lost or repeated.
#[test]
fn lost_and_repeated_envelopes_do_not_affect_writes() {
    let cluster = open(3);
    cluster.leader();
    let mut faults = LinkFaults::default();
    faults.drop_every = 7;
    faults.duplicate_every = 3;
    for from in 0..3 {
        for to in (0..3).filter(|to| *to != from) {
            cluster.network().set_faults(cluster.id(from), cluster.id(to), faults);
        }
    }
    thread::scope(|scope| {
        for writer in 0..6 {
            let store = cluster.store_at(writer % 3);
            scope.spawn(move || {
                for key in 0..40 {
                    store.put(format!("k/{writer}/{key}"), "v").wait().unwrap();
                }
            });
        }
    });
    cluster.network().heal_all();
    let read = cluster.store_at(0).range(..).wait().unwrap();
    assert_eq!(read.count, 240);
    assert!(read.kvs.iter().all(|kv| kv.version() == 1), "a write was applied twice");
    cluster.assert_equal_hashes();
}
