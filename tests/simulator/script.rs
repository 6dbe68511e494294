//! Golden scripts for clusters: real members on simulated machines, controlled by a script.
//!
//! Envelopes arrive at once, syncs complete at once, and all effects of a command happen before the
//! next command. Time passes only during time commands such as `tick` and `run`. A script can hold
//! back envelopes, disk writes and processes, to run them step by step:
//!
//! - On a *held* link, envelopes wait until the script delivers, drops or duplicates them.
//! - On a *stalled* disk, batches wait until the script syncs them one by one.
//! - A *paused* process does nothing until it is resumed.
//!
//! Hellos, progress reports and probes pass a held link without waiting, but are lost on a cut
//! link.
//!
//! Held envelopes are printed when they are sent and when they arrive. Otherwise, a script prints
//! only what a user would notice: results, leader changes, members that start or stop, and
//! snapshots. During `run` and `settle`, each line begins with the time. All checkers run during a
//! script, and a violation fails it. `tests/scripts/README.md` describes the commands.

mod calls;
mod machines;
mod output;
mod watch;

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use goldenscript::{ArgumentConsumer, Context};
use parking_lot::Mutex;

use quorate::internals::{ConsensusRole, Core, MAX_CHANGES, is_full_effort};
use quorate::{Config, Session};
use quorate_sim::Builder;
use quorate_sim::Cluster;
use quorate_sim::Faults;
use quorate_sim::node::SimNode;
use quorate_sim::rng::Seed;
use quorate_sim::world::World;

/// Half a heartbeat interval.
const TICK: Duration = Duration::from_millis(50);

/// An upper bound on the number of ticks that a member waits before it campaigns.
const CAMPAIGN_TICKS: u64 = 60;

/// The maximum number of simulation steps for one command. The limit detects endless loops.
const MAX_STEPS: usize = 100_000;

/// The time within which the members must agree after all faults have ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

type ScriptResult<T = ()> = Result<T, Box<dyn Error>>;

/// The arguments of a command.
struct ScriptArgs<'a>(ArgumentConsumer<'a>);

impl ScriptArgs<'_> {
    /// Returns the next positional argument.
    fn next<T: FromStr<Err: Error + 'static>>(&mut self) -> ScriptResult<T> {
        Ok(self.0.next_pos().ok_or("missing argument")?.parse()?)
    }

    /// Returns the argument with this name, if it is given.
    fn key<T: FromStr<Err: Error + 'static>>(&mut self, name: &str) -> ScriptResult<Option<T>> {
        Ok(self.0.take_key(name).map(str::parse).transpose()?)
    }

    /// Returns all remaining positional arguments.
    fn rest(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.0.next_pos()).map(str::to_owned).collect()
    }
}

/// A session that a script has opened and not ended.
struct OpenSession {
    /// The number of the call that opened the session. The script refers to the session by this
    /// number.
    number: u64,
    session: Session,
}

/// The state of a script.
#[derive(Default)]
pub(crate) struct ClusterScript {
    cluster: Option<Cluster>,
    sessions: Arc<Mutex<Vec<OpenSession>>>,
    watchers: watch::ScriptWatchers,
    /// The number of calls so far.
    calls: u64,
    /// The results of calls and watchers that are not printed yet.
    results: Arc<Mutex<Vec<String>>>,
    /// The number of trace events that were already processed.
    processed_events: u64,
    /// The last printed state of each member.
    printed: Vec<output::PrintedState>,
    /// Whether each line begins with the time, as it does during `run` and `settle`.
    prints_time: bool,
    /// Whether `elect` is running. Votes are not printed during that command.
    is_electing: bool,
    /// Whether all events are printed.
    prints_all: bool,
    /// The output of the current command.
    output: String,
    /// The whole output so far, which is shown if the script fails.
    transcript: String,
}

impl ClusterScript {
    fn cluster(&self) -> ScriptResult<&Cluster> {
        self.cluster.as_ref().ok_or_else(|| "no cluster yet".into())
    }

    fn world(&self) -> ScriptResult<&Mutex<World>> {
        Ok(&self.cluster()?.shared.world)
    }

    /// Returns the position of a member.
    fn member(&self, name: &str) -> ScriptResult<usize> {
        Ok(self.cluster()?.position(name)?)
    }

    /// Returns the positions of the members in `names`, or of all members if `names` is empty.
    fn members(&self, names: &[String]) -> ScriptResult<Vec<usize>> {
        if names.is_empty() {
            return Ok((0..self.world()?.lock().machines.len()).collect());
        }
        names.iter().map(|name| self.member(name)).collect()
    }

    fn run_command(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        match name {
            "cluster" => self.create_cluster(args),
            "put" | "delete" | "swap" | "compact" | "read" | "get" | "transfer" | "attribute" => {
                self.call_command(name, args)
            }
            "grant" | "revoke" | "keep" | "left" | "open" | "close" | "release" | "abandon"
            | "delete-later" | "end-sessions" => self.lease_command(name, args),
            "watch" | "next" | "follow" | "progress" | "cancel" | "leave" => {
                self.watch_command(name, args)
            }
            "hold" | "flow" | "deliver" | "drop" | "duplicate" | "cut" | "isolate" | "heal" => {
                self.network_command(name, args)
            }
            "tick" | "run" | "campaign" | "elect" | "settle" => self.time_command(name, args),
            "status" | "log" | "history" | "removed" | "leases" | "sizes" | "files" => {
                self.print_members(name, args)
            }
            "sessions" | "held" | "trace" => self.print_command(name, args),
            _ => self.machine_command(name, args),
        }
    }

    fn create_cluster(&mut self, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let members = args.key("n")?.unwrap_or(3);
        let seed = args.key("seed")?.unwrap_or(1);
        let snapshot_count = args.key("snapshot_count")?.unwrap_or(1_000_000);
        let max_message_bytes = args.key("max_message_bytes")?.unwrap_or(1 << 20);
        let retain_revisions = args.key("retain_revisions")?;
        let retain_bytes = args.key("retain_bytes")?;
        let retain_time = args.key("retain_secs")?.map(Duration::from_secs);
        let quota_bytes = args.key("quota_bytes")?;
        let max_pinned = args.key("max_pinned")?.unwrap_or(1_000_000);
        let value_memory_bytes = args.key("value_memory_bytes")?;
        let scrub_interval = args.key("scrub_ms")?.map(Duration::from_millis);
        let configure = move |config: Config| {
            let mut config = config
                .snapshot_count(snapshot_count)
                .snapshot_catchup_entries(0)
                .max_snapshots(3)
                .max_message_bytes(max_message_bytes)
                .max_request_bytes((max_message_bytes - 4096).min(960 << 10))
                .segment_bytes(1 << 16)
                .max_pinned_revisions(max_pinned)
                // Disable state checks, because their messages would clutter the script's output.
                .state_check_interval(Duration::ZERO);
            config = set_if_given(config, retain_revisions, Config::retain_revisions);
            config = set_if_given(config, retain_time, Config::retain_time);
            config = set_if_given(config, retain_bytes, Config::retain_bytes);
            config = set_if_given(config, quota_bytes, Config::quota_bytes);
            config = set_if_given(config, value_memory_bytes, Config::value_memory_bytes);
            set_if_given(config, scrub_interval, Config::scrub_interval)
        };
        let cluster = Builder::new(Seed::new(seed))
            .members(members)
            .faults(Faults::none().delay(Duration::ZERO..Duration::ZERO))
            .max_changes(args.key("max_changes")?.unwrap_or(MAX_CHANGES))
            .config(configure)
            .build()?;

        let mut world = cluster.shared.world.lock();
        world.cx.is_manual = true;
        world.network.holds_hellos = false;
        // Run each member once, so that the members admit each other before the first command.
        for member in 0..members {
            world.schedule_iteration(member);
        }
        drop(world);

        self.printed = vec![output::PrintedState::default(); cluster.names().len()];
        self.processed_events = 0;
        self.sessions = Arc::default();
        self.watchers = watch::ScriptWatchers::new(&cluster, max_pinned);
        self.cluster = Some(cluster);
        self.run_until_idle()
    }

    // ---- time

    /// Processes and prints all events that are due at the current time.
    fn run_until_idle(&mut self) -> ScriptResult {
        for _ in 0..MAX_STEPS {
            let was_busy = self.cluster()?.step_now();
            self.print_events()?;
            if let Some(failure) = self.cluster()?.failure() {
                return Err(failure.message.into());
            }
            if !was_busy {
                return Ok(());
            }
        }
        Err("the events of this command do not end".into())
    }

    /// Advances the time of all members by `duration`.
    fn advance(&mut self, duration: Duration) -> ScriptResult {
        let end = self.cluster()?.clock().now() + duration;
        for _ in 0..MAX_STEPS {
            self.run_until_idle()?;
            let mut world = self.world()?.lock();
            let next = world.cx.queue.next_at().filter(|at| Duration::from_nanos(*at) <= end);
            world.cx.advance_to(next.unwrap_or(u64::try_from(end.as_nanos())?));
            if next.is_none() {
                return Ok(());
            }
        }
        Err("too many events in this time".into())
    }

    fn time_command(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        match name {
            "tick" => {
                let count = args.key("n")?.unwrap_or(1_u64);
                let names = args.rest();
                for _ in 0..count {
                    if names.is_empty() {
                        self.advance(TICK)?;
                    }
                    for name in &names {
                        let member = self.member(name)?;
                        self.tick(member)?;
                    }
                }
                Ok(())
            }
            "run" => {
                let duration = Duration::from_millis(args.key("ms")?.ok_or("missing ms=")?);
                self.prints_time = true;
                let passed = self.advance(duration);
                self.prints_time = false;
                passed
            }
            "campaign" => {
                let name: String = args.next()?;
                let member = self.member(&name)?;
                for _ in 0..CAMPAIGN_TICKS {
                    self.tick(member)?;
                    if self.role(member)? != Some(ConsensusRole::Follower) {
                        return Ok(());
                    }
                }
                Err(format!("{name} does not campaign").into())
            }
            "elect" => {
                let name: String = args.next()?;
                self.is_electing = true;
                let elected = self.elect(self.member(&name)?);
                self.is_electing = false;
                if elected? { Ok(()) } else { Err(format!("{name} is not elected").into()) }
            }
            _ => self.settle(),
        }
    }

    /// Advances the clock of one member by a tick.
    fn tick(&mut self, member: usize) -> ScriptResult {
        self.world()?.lock().advance(member, TICK);
        self.run_until_idle()
    }

    fn role(&self, member: usize) -> ScriptResult<Option<ConsensusRole>> {
        let world = self.world()?.lock();
        let core = world.machines.get(member).and_then(SimNode::core);
        Ok(core.map(Core::role))
    }

    /// Tries to make `member` the leader, and returns whether it was elected.
    ///
    /// First advances the clocks of the other followers until they are willing to vote. Then
    /// advances the clock of `member`, and delivers vote requests and responses even on held links.
    fn elect(&mut self, member: usize) -> ScriptResult<bool> {
        for other in self.members(&[])?.into_iter().filter(|other| *other != member) {
            let is_follower = self.role(other)? == Some(ConsensusRole::Follower);
            let ticks = {
                let world = self.world()?.lock();
                let core = world.machines.get(other).and_then(SimNode::core);
                core.filter(|_| is_follower).map_or(0, |core| core.inspector().ticks_until_vote())
            };
            for _ in 0..ticks {
                self.tick(other)?;
            }
        }

        for _ in 0..2 * CAMPAIGN_TICKS {
            if self.role(member)? == Some(ConsensusRole::Leader) {
                return Ok(true);
            }
            self.tick(member)?;
            self.deliver_votes()?;
        }
        Ok(false)
    }

    /// Delivers the held vote requests and responses, and repeats until no more are held.
    fn deliver_votes(&mut self) -> ScriptResult {
        loop {
            let mut delivered = 0;
            for kind in machines::VOTE_KINDS {
                delivered += self.deliver(&machines::EnvelopeFilter::of_kind(kind), false)?;
            }
            if delivered == 0 {
                return Ok(());
            }
        }
    }

    /// Ends all faults, waits until all members agree, and runs the final checks.
    fn settle(&mut self) -> ScriptResult {
        let members = self.members(&[])?;
        self.hold(&members, &members, false)?;
        {
            let world = &mut *self.world()?.lock();
            world.network.heal();
            for member in members {
                world.resume(member);
                world.machines.start_if_down(&mut world.cx, member);
            }
        }

        self.prints_time = true;
        let settled = self.run_until_settled();
        self.prints_time = false;
        settled?;

        self.world()?.lock().checks().check_end();
        if let Some(missing) = self.watchers.first_missing() {
            return Err(missing.into());
        }
        self.cluster()?.failure().map_or(Ok(()), |failure| Err(failure.message.into()))
    }

    fn run_until_settled(&mut self) -> ScriptResult {
        while self.deliver(&machines::EnvelopeFilter::default(), false)? > 0 {}
        let begin = self.cluster()?.clock().now();
        loop {
            self.run_until_idle()?;
            if self.world()?.lock().is_settled() {
                break;
            }
            if self.cluster()?.clock().now() > begin + SETTLE_TIMEOUT {
                return Err("the members do not reach the same state".into());
            }
            self.advance(TICK)?;
        }

        let leader = self.cluster()?.leader().unwrap_or_default();
        let status = {
            let world = self.world()?.lock();
            world.machines.iter().find_map(SimNode::core).ok_or("all members down")?.status()
        };
        let applied = status.raft.applied;
        let revision = status.store.revision;
        self.print(format!(
            "{leader} leads, all have applied {applied} entries, revision {revision}"
        ));
        Ok(())
    }
}

/// Changes a setting if the script has given a value for it.
fn set_if_given<T>(config: Config, value: Option<T>, set: fn(Config, T) -> Config) -> Config {
    match value {
        Some(value) => set(config, value),
        None => config,
    }
}

impl goldenscript::Runner for ClusterScript {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, _: &Context) -> ScriptResult<String> {
        let mut args = ScriptArgs(command.consume_args());
        let done = self.run_command(&command.name, &mut args);
        self.transcript.push_str(&self.output);
        done?;
        args.0.reject_next()?;
        Ok(std::mem::take(&mut self.output))
    }
}

pub(crate) const SCRIPTS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/scripts/cluster");

#[test]
#[expect(clippy::disallowed_methods, reason = "reads the repository's own files")]
fn scripts() {
    let files = std::fs::read_dir(SCRIPTS).unwrap();
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    // This script simulates an hour, which takes longer than all others together.
    paths.retain(|path| is_full_effort() || !path.ends_with("announcement_expires"));
    let mut failed = Vec::new();
    for path in &paths {
        let mut script = ClusterScript::default();
        // `goldenscript::run` panics if the output differs from the expected output. Catch the
        // panic, so that the other scripts run too.
        match catch_unwind(AssertUnwindSafe(|| goldenscript::run(&mut script, path))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                failed.push(format!("{}\n{}: {error}", script.transcript, path.display()));
            }
            Err(_) => failed.push(format!("{}: the output differs", path.display())),
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert!(paths.len() >= 40, "only {} scripts in {SCRIPTS}", paths.len());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "reads the repository's own files")]
fn testing_md_lists_every_script() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/testing.md");
    let page = std::fs::read_to_string(page).unwrap();
    for script in std::fs::read_dir(SCRIPTS).unwrap() {
        let name = script.unwrap().file_name().into_string().unwrap();
        assert!(
            page.contains(&format!("`{name}`")),
            "docs/internals/testing.md has no row for {name}"
        );
    }
}
