//! Commands for the links, the processes and the disks.

use super::{ClusterScript, ScriptArgs, ScriptResult, output};
use quorate_sim::network::HeldEnvelope;
use quorate_sim::rng::{Seed, SimRng};
use quorate_sim::world::World;
use quorate_sim::world::stop::{InterruptedIo, PowerFailure};
use quorate_sim::{MemoryDisk, Plan};

/// Maps each value of the argument `kind=` to a prefix. An envelope is of that kind if its printed
/// text starts with the prefix.
const ENVELOPE_KINDS: [(&str, &str); 21] = [
    ("append", "append after"),
    ("refusal", "append rejected"),
    ("durable", "durable up to"),
    ("heartbeat", "heartbeat, commit"),
    ("heard", "heartbeat response"),
    ("prevote", "pre-vote request"),
    ("vote", "vote request"),
    ("yes", "vote granted"),
    ("no", "vote rejected"),
    ("campaign", "campaign request"),
    ("forward", "forward"),
    ("notice", "commit notice"),
    ("request", "read request"),
    ("response", "read response"),
    ("question", "read-index request"),
    ("answer", "read index"),
    ("offer", "snapshot at"),
    ("chunk", "chunk"),
    ("have", "stored"),
    ("fetch", "fetch"),
    ("records", "records"),
];

/// The text prefixes that identify vote requests and their responses.
pub(super) const VOTE_KINDS: [&str; 4] =
    ["pre-vote request", "vote request", "vote granted", "vote rejected"];

/// Selects held envelopes. Fields without a value match all envelopes.
#[derive(Clone, Copy, Default)]
pub(super) struct EnvelopeFilter {
    from: Option<usize>,
    to: Option<usize>,
    /// The prefix of the envelope's text.
    kind: Option<&'static str>,
    term: Option<u64>,
    /// The maximum number of envelopes to select. The oldest are selected first.
    count: Option<usize>,
}

impl EnvelopeFilter {
    pub(super) fn of_kind(kind: &'static str) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }

    fn matches(&self, world: &World, held: &HeldEnvelope) -> bool {
        let HeldEnvelope { from, to, envelope } = held;
        let text = world.cx.trace.envelope_text(*to, envelope);
        let term = self.term.map(|term| format!("(term {term})"));
        self.from.is_none_or(|sender| sender == *from)
            && self.to.is_none_or(|receiver| receiver == *to)
            && self.kind.is_none_or(|kind| text.starts_with(kind))
            && term.is_none_or(|term| text.ends_with(&term))
    }

    /// Returns the positions of the held envelopes that match.
    fn positions(&self, world: &World) -> Vec<usize> {
        let held = world.network.held.iter().enumerate();
        let matching = held.filter(|(_, envelope)| self.matches(world, envelope));
        matching.map(|(position, _)| position).take(self.count.unwrap_or(usize::MAX)).collect()
    }
}

impl ClusterScript {
    fn filter(&self, args: &mut ScriptArgs<'_>) -> ScriptResult<EnvelopeFilter> {
        let mut end = |name: &str| -> ScriptResult<Option<usize>> {
            args.key::<String>(name)?.map(|name| self.member(&name)).transpose()
        };
        let from = end("from")?;
        let to = end("to")?;
        let kind = match args.key::<String>("kind")? {
            Some(word) => {
                let found = ENVELOPE_KINDS.iter().find(|(kind, _)| *kind == word);
                Some(found.ok_or_else(|| format!("unknown kind: {word}"))?.1)
            }
            None => None,
        };
        Ok(EnvelopeFilter { from, to, kind, term: args.key("term")?, count: args.key("count")? })
    }

    pub(super) fn network_command(
        &mut self,
        name: &str,
        args: &mut ScriptArgs<'_>,
    ) -> ScriptResult {
        let filter = self.filter(args)?;
        match name {
            "hold" | "flow" => {
                let all = self.members(&[])?;
                let ends = |end: Option<usize>| end.map_or(all.clone(), |end| vec![end]);
                self.hold(&ends(filter.from), &ends(filter.to), name == "hold")?;
                if name == "flow" {
                    while self.deliver(&filter, false)? > 0 {}
                }
            }
            "deliver" => {
                if self.deliver(&filter, true)? == 0 {
                    self.print("no held envelope matches");
                }
            }
            "drop" => {
                let dropped = self.take_held(&filter)?.len();
                self.print(format!("{dropped} dropped"));
            }
            "duplicate" => {
                let mut world = self.world()?.lock();
                let positions = filter.positions(&world);
                let copies: Vec<_> = positions
                    .iter()
                    .filter_map(|at| world.network.held.get(*at).cloned())
                    .collect();
                world.network.held.extend(copies);
                drop(world);
                self.print(format!("{} duplicated", positions.len()));
            }
            "cut" => {
                let from: String = args.next()?;
                let to: String = args.next()?;
                self.cluster()?.cut(&from, &to)?;
            }
            "isolate" => self.cluster()?.isolate(&args.next::<String>()?)?,
            _ => self.cluster()?.heal(),
        }
        self.run_until_idle()
    }

    /// Sets whether the links from the members in `from` to those in `to` hold back new envelopes.
    pub(super) fn hold(&self, from: &[usize], to: &[usize], held: bool) -> ScriptResult {
        let mut world = self.world()?.lock();
        for from in from {
            for to in to {
                world.network.hold(*from, *to, held);
            }
        }
        Ok(())
    }

    fn take_held(&self, filter: &EnvelopeFilter) -> ScriptResult<Vec<HeldEnvelope>> {
        let mut world = self.world()?.lock();
        let positions = filter.positions(&world);
        let mut taken = Vec::new();
        for position in positions {
            // Subtract the number of envelopes already removed, because each removal shifts the
            // later envelopes down by one.
            taken.push(world.network.held.remove(position - taken.len()));
        }
        Ok(taken)
    }

    /// Delivers the held envelopes that match, and returns how many there were.
    ///
    /// Also prints each envelope if `prints` is true.
    pub(super) fn deliver(&mut self, filter: &EnvelopeFilter, prints: bool) -> ScriptResult<usize> {
        let taken = self.take_held(filter)?;
        let count = taken.len();
        for HeldEnvelope { from, to, envelope } in taken {
            let mut world = self.world()?.lock();
            let text = world.cx.trace.envelope_text(to, &envelope);
            let sender = world.machines.name(from);
            let receiver = world.machines.name(to);
            let is_up = world.deliveries().deliver_from_member(from, to, envelope);
            let suffix = if is_up { "" } else { ": it is down" };
            drop(world);
            if prints {
                self.print(format!("{receiver} ← {sender} {text}{suffix}"));
            }
            self.run_until_idle()?;
        }
        Ok(count)
    }

    // ---- machines

    pub(super) fn machine_command(
        &mut self,
        name: &str,
        args: &mut ScriptArgs<'_>,
    ) -> ScriptResult {
        if name == "start" {
            let members = self.members(&args.rest())?;
            for member in members {
                let world = &mut *self.world()?.lock();
                world.machines.start_if_down(&mut world.cx, member);
            }
            return self.run_until_idle();
        }
        let member_name: String = args.next()?;
        let member = self.member(&member_name)?;
        match name {
            "stall" => self.world()?.lock().stall_until_resumed(member),
            "pause" => self.world()?.lock().pause_until_resumed(member),
            "resume" => self.world()?.lock().resume(member),
            "sync" | "job" => {
                for _ in 0..args.key("count")?.unwrap_or(1_u64) {
                    let text =
                        if name == "sync" { self.sync(member)? } else { self.run_job(member)? };
                    self.print(format!("{member_name} {text}"));
                    self.run_until_idle()?;
                }
            }
            "crash" | "power" => {
                let within = args.key("within")?.unwrap_or(0);
                let interrupted = match args.key::<String>("during")?.as_deref() {
                    None => InterruptedIo::Nothing,
                    Some("sync") => InterruptedIo::Batch(within),
                    Some(_) => InterruptedIo::Job(within),
                };
                let rng = args.key("seed")?.map(|seed| SimRng::new(Seed::new(seed)));
                let lost = rng.map_or(PowerFailure::LoseAll, PowerFailure::LoseRandom);
                let power = if name == "power" { lost } else { PowerFailure::None };
                self.world()?.lock().stopper().stop(member, interrupted, power);
            }
            "replace" => {
                self.cluster()?.wipe(&member_name)?;
                self.cluster()?.start(&member_name)?;
            }
            "corrupt" => {
                let path = self.flip_bit(member, &args.next::<String>()?, args.key("at")?)?;
                self.print(format!("{member_name} has a flipped bit in {path}"));
            }
            "full" => {
                let disk = self.disk(member)?;
                disk.set_capacity(Some(disk.used() + args.key("left")?.unwrap_or(0)));
            }
            "free" => self.disk(member)?.set_capacity(None),
            "fail" => {
                let at = args.key("at")?.ok_or("missing at=")?;
                let mut world = self.world()?.lock();
                let node = world.machines.get_mut(member).ok_or("no such member")?;
                node.has_io_faults = true;
                node.disk.plan(Plan::FailAt(at));
            }
            _ => return Err(format!("unknown command: {name}").into()),
        }
        self.run_until_idle()
    }

    /// Completes the current batch of a stalled disk, and describes it.
    fn sync(&self, member: usize) -> ScriptResult<String> {
        let mut world = self.world()?.lock();
        let running = world.machines.running(member);
        let batch = running.and_then(|running| running.writing.as_deref());
        let text =
            batch.map_or_else(|| "nothing".to_owned(), |batch| output::log_writes(&world, batch));
        world.complete_write(member);
        Ok(format!("syncs {text}"))
    }

    /// Completes the oldest snapshot job of a stalled disk, and describes it.
    fn run_job(&self, member: usize) -> ScriptResult<String> {
        let mut world = self.world()?.lock();
        let running = world.machines.running(member);
        let job = running
            .filter(|running| running.is_job_running)
            .and_then(|running| running.queues.jobs.front());
        let text = job.map(output::snapshot_job);
        if text.is_some() {
            world.run_snapshot_job(member);
        }
        Ok(format!("runs a job: {}", text.unwrap_or("none is pending".to_owned())))
    }

    fn disk(&self, member: usize) -> ScriptResult<MemoryDisk> {
        let world = self.world()?.lock();
        Ok(world.machines.get(member).ok_or("no such member")?.disk.clone())
    }

    /// Flips a bit in the newest file of this kind, and returns its path.
    ///
    /// `at` is the offset of the byte, and counts from the end of the data if it is negative. The
    /// default is the middle of the data.
    fn flip_bit(&self, member: usize, kind: &str, at: Option<i64>) -> ScriptResult<String> {
        let disk = self.disk(member)?;
        let suffix = format!(".{kind}");
        let paths = disk.paths();
        let newest = paths.iter().rfind(|path| path.to_string_lossy().ends_with(&suffix));
        let path = newest.ok_or("no such file")?;
        disk.edit(path, |bytes| {
            // Find the end of the data. The rest of the file contains only zeros.
            let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            let end = i64::try_from(end).unwrap_or_default();
            let at = at.map_or(end / 2, |at| if at < 0 { end + at } else { at });
            if let Some(byte) = usize::try_from(at).ok().and_then(|at| bytes.get_mut(at)) {
                *byte ^= 0x10;
            }
        })?;
        self.world()?.lock().notify_corrupt(member);
        Ok(path.display().to_string())
    }
}
