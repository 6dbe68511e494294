//! Assertions that a simulation, a script, a fuzz case or a unit test detects an injected bug.

use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use quorate_instrumented::with_bug;

use super::fuzzing::store::store_model;
use super::script::{ClusterScript, SCRIPTS};
use super::seeds::SeedLine;
use super::simulator::selftest::Run;
use super::simulator::{Fault, Faults, Profile, Seed};

/// The name of a bug.
pub struct Bug(pub &'static str);

impl Bug {
    /// Asserts that one of the first `seeds` simulations, each with `calls` calls, detects the bug.
    ///
    /// The failure must contain one of `texts`, which identify the expected checkers.
    pub fn fails_runs<const N: usize>(
        &self,
        seeds: u64,
        profile: Profile,
        calls: u64,
        texts: [&str; N],
    ) {
        self.assert_detected(seeds, &texts, |run| run.profile(profile).calls(calls));
    }

    /// Like [`Self::fails_runs`], with clients that hold leases and locks.
    pub fn fails_holder_runs<const N: usize>(
        &self,
        seeds: u64,
        profile: Profile,
        texts: [&str; N],
    ) {
        self.assert_detected(seeds, &texts, |run| run.profile(profile).calls(0).holders());
    }

    /// Like [`Self::fails_holder_runs`], with most holders on clients that are not members.
    pub fn fails_remote_holder_runs<const N: usize>(
        &self,
        seeds: u64,
        profile: Profile,
        texts: [&str; N],
    ) {
        self.assert_detected(seeds, &texts, |run| {
            run.profile(profile).calls(0).holders().clients()
        });
    }

    /// Like [`Self::fails_runs`], with the real loops on members and on clients.
    pub fn fails_loop_runs<const N: usize>(&self, seeds: u64, profile: Profile, texts: [&str; N]) {
        self.assert_detected(seeds, &texts, |run| run.profile(profile).loops());
    }

    /// Like [`Self::fails_runs`], with most calls on clients that are not members.
    pub fn fails_client_runs<const N: usize>(
        &self,
        seeds: u64,
        profile: Profile,
        texts: [&str; N],
    ) {
        self.assert_detected(seeds, &texts, |run| run.profile(profile).calls(400).clients());
    }

    /// Like [`Self::fails_runs`], with most values on disk.
    pub fn fails_runs_on_disk<const N: usize>(
        &self,
        seeds: u64,
        profile: Profile,
        texts: [&str; N],
    ) {
        self.assert_detected(seeds, &texts, |run| run.profile(profile).calls(300).values_on_disk());
    }

    /// Like [`Self::fails_runs`], while the members are upgraded.
    pub fn fails_upgrade_runs<const N: usize>(
        &self,
        seeds: u64,
        profile: Profile,
        texts: [&str; N],
    ) {
        self.assert_detected(seeds, &texts, |run| run.profile(profile).calls(100).upgrades());
    }

    /// Like [`Self::fails_runs`], but some envelopes arrive twice or up to one second late.
    ///
    /// The simulation injects `fault` often. Each time, the fault lasts for a number of
    /// milliseconds in the range `ms`.
    pub fn fails_late_runs<const N: usize>(
        &self,
        seeds: u64,
        fault: Fault,
        ms: Range<u64>,
        texts: [&str; N],
    ) {
        let late = Faults::none().duplicates(300_000).stragglers(300_000, Duration::from_secs(1));
        let [start, end] = [ms.start, ms.end].map(Duration::from_millis);
        let faults = late.with(fault, Duration::from_millis(400), start..end);
        self.assert_detected(seeds, &texts, |run| run.faults(faults.clone()).members(3).calls(300));
    }

    fn assert_detected(&self, seeds: u64, texts: &[&str], configure: impl Fn(Run) -> Run) {
        let run = |seed| configure(Run::new(seed)).run();
        let line = SeedLine::new(self.0, &configure(Run::new(Seed::new(0))));
        let recorded = line.seed();
        // Other checkers may detect the bug first, but an expected checker must detect it too.
        let mut first = None;
        let mut failures = (recorded.into_iter().chain(0..seeds))
            .filter_map(|seed| with_bug(self.0, || run(Seed::new(seed))).expect("a panic").err());
        let failure = failures.find(|failure| {
            first.get_or_insert_with(|| format!("{failure:?}"));
            texts.iter().any(|text| failure.message.contains(text))
        });
        let Some(failure) = failure else {
            panic!(
                "no failure in {seeds} runs contains one of {texts:?}; first failure: {first:?}"
            );
        };
        let healthy = run(failure.seed);
        assert!(healthy.is_ok(), "seed {} also fails without the bug: {healthy:?}", failure.seed);
        if recorded != Some(failure.seed.get()) {
            line.replace(failure.seed.get());
        }
    }

    /// Asserts that the bug changes the output of a script in `tests/scripts/cluster/`.
    pub fn fails_script(&self, name: &str) {
        let script = std::fs::read_to_string(Path::new(SCRIPTS).join(name)).unwrap();
        let run = || goldenscript::generate(&mut ClusterScript::default(), &script).ok();
        assert_eq!(run().as_ref(), Some(&script), "{name} also fails without the bug");
        assert_ne!(with_bug(self.0, run).ok().flatten(), Some(script), "{name} is not affected");
    }

    /// Asserts that the bug makes a case in the corpus of the fuzz target `store_model` fail.
    pub fn fails_store_model(&self) {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/store_model");
        let mut cases = std::fs::read_dir(corpus)
            .unwrap()
            .map(|case| std::fs::read(case.unwrap().path()).unwrap());
        let case = cases.find(|case| with_bug(self.0, || store_model(case)).is_err());
        store_model(&case.expect("no case in the corpus detects the bug"));
    }

    /// Asserts that the bug makes a scenario of the simulator fail.
    pub fn fails_scenario(&self, test: fn()) {
        assert!(with_bug(self.0, test).is_err(), "the test passes despite the bug");
    }
}
