//! Runs each scenario with schedules from a fixed seed.
//!
//! The section "Threads under shuttle" in `docs/testing.md` describes what the scenarios show, and
//! how to replay a failure.

use std::env::var;
use std::path::Path;

use shuttle::scheduler::{PctScheduler, RandomScheduler, ReplayScheduler, Scheduler};
use shuttle::{Config, FailurePersistence, MaxSteps, Runner};

const SEED: u64 = 7;

/// The number of times that a PCT schedule runs another thread than the one that it prefers.
const DEPTH: usize = 3;

/// Runs a scenario with this many schedules of each kind, or replays a schedule from a file.
fn run(scenario: fn(), schedules: usize) {
    if let Ok(file) = var("SHUTTLE_REPLAY") {
        // Tests run in the directory of their package, but the path is relative to the repository.
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
        return under(
            ReplayScheduler::new_from_file(file).expect("the file must contain a schedule"),
            scenario,
        );
    }
    let given = var("SHUTTLE_SCHEDULES")
        .map(|text| text.parse().expect("SHUTTLE_SCHEDULES must be a number"));
    let schedules = given.unwrap_or(schedules);
    // At each step, run any thread that is not blocked.
    under(RandomScheduler::new_from_seed(SEED, schedules), scenario);
    // Run one thread until it blocks, except for a few steps (PCT).
    under(PctScheduler::new_from_seed(SEED, DEPTH, schedules), scenario);
}

fn under(scheduler: impl Scheduler + 'static, scenario: fn()) {
    Runner::new(scheduler, config()).run(scenario);
}

fn config() -> Config {
    let mut config = Config::new();
    // Without optimization, the `raft` crate needs a large stack.
    config.stack_size = 1 << 20;
    // This detects threads that never stop running. No scenario needs as many steps.
    config.max_steps = MaxSteps::FailAfter(100_000);
    config.silence_warnings = true;
    config.failure_persistence = FailurePersistence::File(Some(env!("CARGO_TARGET_TMPDIR").into()));
    config
}

/// Defines a test for each scenario of a module.
///
/// The number is that of the schedules of each kind. Modules with short scenarios have more.
macro_rules! room {
    ($room:ident, $schedules:literal: $($scenario:ident),+ $(,)?) => {
        mod $room {
            $(
                #[test]
                fn $scenario() {
                    super::run(crate::scenario::$room::$scenario, $schedules);
                }
            )+
        }
    };
}

room!(mailbox, 5_000:
    no_post_is_left,
    no_write_is_left,
    who_ends_it_or_who_drives_tells_all,
    a_turn_that_fails_tells_all,
);

room!(reply, 1_000:
    it_finds_who_waits,
    who_gathers_and_goes_is_driven,
    who_polled_first_may_wait,
    a_deadline_or_the_answer,
    room_is_given_back,
);

room!(log, 1_000:
    what_is_acknowledged_is_there,
    what_may_go_goes,
    nothing_is_written_behind_a_failure,
);

room!(park, 1_000:
    a_deadline_wakes_it,
    who_has_driven_long_leaves_the_rest,
);

room!(close, 1_000:
    everybody_is_told,
    a_held_write_gives_it_up_later,
    held_housekeeping_gives_it_up_later,
    who_is_last_closes_the_log,
    it_halts_meanwhile,
);

room!(watch, 2_000:
    no_change_is_missed,
    who_comes_meanwhile_misses_nothing,
    who_sleeps_is_cancelled,
    who_sleeps_is_told_of_the_end,
    a_set_is_told_of_the_end,
    a_timeout_or_a_change,
);

room!(pair, 1_000:
    both_serve,
    the_leader_closes,
    both_close,
);
