use std::collections::VecDeque;

use super::*;
use crate::base::time::whole_millis;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn at(millis: u64) -> Instant {
    Instant::default().after(ms(millis))
}

/// The time from the end of one turn until the next grant, in milliseconds.
const HANDOVER: u64 = 20;

/// Returns the duration of the turn with a given number, and whether its caller releases.
type Work<'a> = &'a dyn Fn(u64) -> (u64, bool);

/// Serves patient callers of `processes` in their order, and returns the time share of probes.
///
/// Each caller repeats its request after its turn.
fn share_of_probes(processes: usize, callers: usize, work: Work<'_>) -> f64 {
    let mut backlogs = Vec::from_iter((0..processes).map(|_| Backlog::default()));
    let mut queue = VecDeque::from_iter((0..callers).map(|caller| (caller % processes, 0)));
    let mut now = 0;
    let mut probes = Duration::ZERO;
    for number in 0..20_000 {
        let (process, requested_at) = queue.pop_front().unwrap();
        let backlog = &mut backlogs[process];
        let (hold, is_released) = work(number);
        now += HANDOVER;
        let probe = backlog.take_probe(ms(now - requested_at)).unwrap_or_default();
        probes += probe;
        now += whole_millis(probe) + hold;
        let age = ms(now - requested_at);
        backlog.on_turn_ended(HeldTurn { ended_at: at(now), age, hold: ms(hold), is_released });
        assert!(backlog.overload.is_none());
        queue.push_back((process, now));
    }
    probes.div_duration_f64(ms(now))
}

/// Returns a number below `limit` that looks random.
fn scatter(number: u64, limit: u64) -> u64 {
    twox_hash::XxHash3_64::oneshot(&number.to_le_bytes()) % limit
}

/// REC-126
#[test]
fn guards_that_finished_handlers_drop_are_no_overload_and_cause_few_probes() {
    let returns_early = |percent, is_released| {
        move |number| if scatter(number, 100) < percent { (0, false) } else { (30, is_released) }
    };
    let handlers: [(&str, Work<'_>); 8] = [
        ("equal work", &|_| (30, false)),
        ("varying work", &|number| (scatter(number, 60), false)),
        ("the stock runs out", &|number| if number < 20 { (30, true) } else { (0, false) }),
        ("the work halves", &|number| (if number < 500 { 30 } else { 15 }, false)),
        ("a few early returns", &returns_early(10, true)),
        ("half return early", &returns_early(50, true)),
        ("most return early", &returns_early(90, true)),
        ("half return early, and none releases", &returns_early(50, false)),
    ];
    let mut costly = Vec::new();
    for (name, work) in handlers {
        for (processes, callers) in [(1, 2), (1, 8), (1, 64), (3, 6), (3, 63), (20, 20)] {
            let share = share_of_probes(processes, callers, work);
            if share > 0.02 {
                costly.push((name, processes, callers, share));
            }
        }
    }
    assert_eq!(costly, []);
}

/// REC-124: Each caller gets its guard 8 ms before its deadline, which is up to 5 ms late.
#[test]
fn a_deadline_with_jitter_is_detected_and_its_late_callers_end_no_overload() {
    for seed in 0..100 {
        let mut backlog = Backlog::default();
        let turn = HeldTurn { ended_at: at(1_000), age: ms(490), hold: ms(23), is_released: true };
        backlog.on_turn_ended(turn);
        for number in 1..=100 {
            let late = scatter(seed * 100 + number, 6);
            let ended_at = at(1_000 + 12 * number + late);
            let age = ms(500 + late);
            let hold = ms(8 + late);
            match backlog.take_probe(age - hold) {
                Some(probe) if probe >= hold => backlog.on_probe_dropped(ended_at, age),
                probe => {
                    let hold = hold - probe.unwrap_or_default();
                    backlog.on_turn_ended(HeldTurn { ended_at, age, hold, is_released: false });
                }
            }
        }
        assert!(backlog.overload.is_some(), "seed {seed}: {backlog:?}");
    }
}

fn dropped_turn(age: u64, hold: u64) -> HeldTurn {
    HeldTurn { ended_at: at(1_000), age: ms(age), hold: ms(hold), is_released: false }
}

/// REC-126: Another holder of the semaphore returns early before the missed turn is known.
#[test]
fn one_give_up_counts_only_once() {
    let mut backlog = Backlog::default();
    backlog.on_turn_ended(HeldTurn { is_released: true, ..dropped_turn(100, 30) });
    backlog.on_give_up(at(1_000), ms(100));
    backlog.on_turn_ended(dropped_turn(80, 0));
    backlog.on_missed_turn(at(1_000));
    assert!(backlog.overload.is_none());
}

/// REC-125
#[test]
fn short_and_long_holds_change_neither_the_patience_nor_the_admission() {
    let mut backlog = overloaded();
    backlog.on_turn_ended(HeldTurn { is_released: true, ..dropped_turn(100, 30) });
    backlog.on_give_up(at(1_000), ms(500));
    backlog.on_turn_ended(dropped_turn(80, 10));
    assert_eq!(backlog.patience, ms(500));

    backlog.on_turn_ended(HeldTurn { is_released: true, ..dropped_turn(5_100, 5_000) });
    let (id, _) = backlog.add(at(1_000), 1).unwrap();
    let queue = QueueLength { entries: 3, round_trip: ms(20) };
    assert!(backlog.defer(at(1_000), id, at(1_000), queue).is_none());
}

/// Returns a backlog whose callers have given up after 500 ms, at the time 1,000.
fn overloaded() -> Backlog {
    let mut backlog = Backlog::default();
    for _ in 0..2 {
        assert!(backlog.add(at(1_000), 1).is_none());
        backlog.on_give_up(at(1_000), ms(500));
        backlog.on_missed_turn(at(1_000));
    }
    backlog
}

/// Returns the caller that leaves the backlog at `millis`, and removes it from the queue.
fn next_caller(backlog: &mut Backlog, millis: u64) -> Option<CallerId> {
    assert!(backlog.admit(at(millis)).len() <= 1);
    backlog.queued.pop_first().map(|(id, _)| id)
}

/// REC-125
#[test]
fn the_newest_and_the_patient_callers_take_turns() {
    let mut backlog = overloaded();
    for millis in [1_000, 1_001, 1_002, 1_003, 2_100, 2_101] {
        backlog.add(at(millis), 1).unwrap();
    }
    let order = [(); 6].map(|()| next_caller(&mut backlog, 2_200).unwrap());
    assert_eq!(order, [1, 6, 2, 5, 3, 4]);
}

/// REC-125
#[test]
fn a_long_queue_pauses_the_backlog_but_not_for_ever() {
    let mut backlog = overloaded();
    let long = QueueLength { entries: 10, round_trip: ms(20) };
    let entered = (1_000..10_000).step_by(100).filter(|&millis| {
        backlog.on_give_up(at(millis), ms(500));
        let (id, _) = backlog.add(at(millis), 1).unwrap();
        let has_entered = next_caller(&mut backlog, millis).is_some()
            && backlog.defer(at(millis), id, at(millis), long).is_none();
        backlog.remove(id);
        has_entered
    });
    assert_eq!(Vec::from_iter(entered), [5_500, 9_600]);
}

/// REC-126
#[test]
fn the_overload_ends_when_no_caller_gives_up() {
    assert!(overloaded().add(at(9_000), 1).is_some());
    assert!(overloaded().add(at(9_001), 1).is_none());

    let mut backlog = overloaded();
    let turn = HeldTurn { ended_at: at(1_000), age: ms(90), hold: ms(30), is_released: true };
    for _ in 0..CALM_TURNS {
        backlog.add(at(1_000), 1).unwrap();
        backlog.on_turn_ended(turn);
    }
    assert_eq!(backlog.admit(at(1_000)).len(), CALM_TURNS as usize);
}

/// REC-127
#[test]
fn unused_backlogs_have_a_bound() {
    let mut backlogs = Backlogs::default();
    let used = backlogs.get_or_insert(b"used");
    for number in 0..20_000_u32 {
        let backlog = backlogs.get_or_insert(&number.to_be_bytes());
        if number % 2 == 0 {
            *backlog.lock() = overloaded();
        }
        assert!(backlogs.by_name.len() * BACKLOG_BYTES <= 2 * MAX_UNUSED_BYTES + 2 * BACKLOG_BYTES);
    }
    assert!(Arc::ptr_eq(&used, &backlogs.get(b"used").unwrap()));
}
