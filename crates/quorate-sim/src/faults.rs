//! The faults that a simulation can inject, with their frequency and duration.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use crate::rng::{Seed, SimRng};

/// A fault of the network, a process, a machine, a disk or a clock.
///
/// If two faults of the same kind overlap on a link, disk or clock, the end of either fault ends
/// both. Partitions, pauses and stalls are exceptions: each lasts for its full duration.
///
/// ```
/// use quorate_sim::Fault;
///
/// assert_eq!(Fault::PowerLoss.to_string(), "power loss");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Fault {
    /// The members are split into two groups that cannot communicate.
    Partition,
    /// Envelopes from one member to another are lost. The opposite direction works.
    OneWay,
    /// The link between two members is cut in both directions. Both reach all other members.
    CutLink,
    /// The links of a member lose large envelopes, as with a wrong MTU.
    SizeLimit,
    /// Some links lose every n-th envelope, at most every third one.
    PeriodicLoss,
    /// Envelopes from one member to another take longer.
    SlowLink,
    /// The links of a member have little bandwidth, so its bulk envelopes wait for each other.
    Congestion,
    /// A firewall rejects connections to a running member, so some members report it as gone.
    FalseCrash,
    /// A process is killed. It is restarted at the end of the fault.
    ///
    /// The other members usually notice the crash immediately, but sometimes late or not at all.
    Crash,
    /// A machine loses power. Any part of its unsynced data may be lost.
    PowerLoss,
    /// All machines lose power at the same time.
    Blackout,
    /// A process is paused, and does not notice the pause.
    Pause,
    /// Every sync of a disk takes longer.
    SlowDisk,
    /// A disk completes no operation until the fault ends.
    StalledDisk,
    /// A write or a sync fails, so the member halts.
    FailedWrite,
    /// One read fails.
    FailedRead,
    /// A disk becomes full.
    FullDisk,
    /// A bit flips in synced data.
    ///
    /// The simulation limits the number of affected disks, so that a quorum keeps every record.
    BitRot,
    /// A bit flips in synced data, on any number of disks.
    ///
    /// Members may then refuse to open, but must keep all other guarantees. History files are
    /// affected only while a quorum of other disks is intact.
    BitRotAnywhere,
    /// A history file gets a flipped bit, a zeroed or unreadable sector, is truncated or removed.
    ///
    /// The member usually keeps running. The simulation limits the number of affected disks, so
    /// that a quorum keeps every record.
    HistoryCorruption,
    /// A member's clock jumps ahead by the duration of the fault, or almost stops for that long.
    ///
    /// The clock of a client can jump ahead too.
    ClockJump,
    /// A [client](crate::Cluster::connect) is killed, and is not restarted.
    ClientCrash,
    /// A client is paused, and does not notice the pause.
    ClientPause,
    /// The connection of a client breaks. Either end may fail to notice that.
    ConnectionReset,
    /// Nothing arrives on the connection of a client until the fault ends.
    BlackHole,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: [Self; 25] = [
        Self::Partition,
        Self::OneWay,
        Self::CutLink,
        Self::SizeLimit,
        Self::PeriodicLoss,
        Self::SlowLink,
        Self::Congestion,
        Self::FalseCrash,
        Self::Crash,
        Self::PowerLoss,
        Self::Blackout,
        Self::Pause,
        Self::SlowDisk,
        Self::StalledDisk,
        Self::FailedWrite,
        Self::FailedRead,
        Self::FullDisk,
        Self::BitRot,
        Self::BitRotAnywhere,
        Self::HistoryCorruption,
        Self::ClockJump,
        Self::ClientCrash,
        Self::ClientPause,
        Self::ConnectionReset,
        Self::BlackHole,
    ];

    /// Returns whether the fault affects only clients. No [`Profile`] contains such a fault.
    pub const fn needs_clients(self) -> bool {
        matches!(
            self,
            Self::ClientCrash | Self::ClientPause | Self::ConnectionReset | Self::BlackHole
        )
    }

    /// Returns whether the fault can end a process.
    pub(crate) const fn ends_processes(self) -> bool {
        matches!(
            self,
            Self::Crash
                | Self::PowerLoss
                | Self::Blackout
                | Self::FailedWrite
                | Self::FailedRead
                | Self::FullDisk
                | Self::BitRot
                | Self::BitRotAnywhere
                | Self::HistoryCorruption
        )
    }

    /// Returns the name of the fault in reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::OneWay => "one-way partition",
            Self::CutLink => "cut link",
            Self::SizeLimit => "size limit",
            Self::PeriodicLoss => "periodic loss",
            Self::SlowLink => "slow link",
            Self::Congestion => "congestion",
            Self::FalseCrash => "false crash",
            Self::Crash => "crash",
            Self::PowerLoss => "power loss",
            Self::Blackout => "blackout",
            Self::Pause => "pause",
            Self::SlowDisk => "slow disk",
            Self::StalledDisk => "stalled disk",
            Self::FailedWrite => "failed write",
            Self::FailedRead => "failed read",
            Self::FullDisk => "full disk",
            Self::BitRot => "bit rot",
            Self::BitRotAnywhere => "bit rot anywhere",
            Self::HistoryCorruption => "history corruption",
            Self::ClockJump => "clock jump",
            Self::ClientCrash => "client crash",
            Self::ClientPause => "client pause",
            Self::ConnectionReset => "connection reset",
            Self::BlackHole => "black hole",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The average time between two faults of one kind, and the range of their duration.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FaultSchedule {
    every: Duration,
    duration: Range<Duration>,
}

/// The kinds of faults in a simulation, and their rates.
///
/// The seed of the simulation determines when and where each fault occurs, and how long it lasts.
///
/// ```
/// use quorate_sim::{Cluster, Fault, Faults, Seed};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let often = Duration::from_secs(2);
/// let short = Duration::from_millis(500);
/// let faults = Faults::none()
///     .delay(Duration::from_micros(100)..Duration::from_millis(5))
///     .loss(10_000)
///     .duplicates(10_000)
///     .stragglers(1_000, Duration::from_secs(1))
///     .clock_rate(100)
///     .with(Fault::Partition, often, short..often);
///
/// let cluster = Cluster::new(Seed::new(7))?; // `Builder::faults` has faults from the start
/// cluster.inject_faults(faults);
/// cluster.run_for(Duration::from_secs(10))?;
/// cluster.end_faults();
/// cluster.settle()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Faults {
    pub(crate) delay: Range<Duration>,
    pub(crate) loss: u32,
    pub(crate) duplicates: u32,
    pub(crate) stragglers: u32,
    pub(crate) max_straggler_delay: Duration,
    pub(crate) clock_rate: u32,
    schedules: BTreeMap<Fault, FaultSchedule>,
}

impl Faults {
    /// Returns a configuration without faults. Envelopes take 50 to 500 µs.
    pub fn none() -> Self {
        Self {
            delay: Duration::from_micros(50)..Duration::from_micros(500),
            loss: 0,
            duplicates: 0,
            stragglers: 0,
            max_straggler_delay: Duration::ZERO,
            clock_rate: 0,
            schedules: BTreeMap::new(),
        }
    }

    /// Sets the range of the delay of envelopes.
    ///
    /// Each envelope has its own random delay, so envelopes can arrive in a different order.
    pub fn delay(mut self, delay: Range<Duration>) -> Self {
        self.delay = delay;
        self
    }

    /// Sets how many envelopes in a million are lost.
    pub fn loss(mut self, per_million: u32) -> Self {
        self.loss = per_million;
        self
    }

    /// Sets how many envelopes in a million arrive twice.
    pub fn duplicates(mut self, per_million: u32) -> Self {
        self.duplicates = per_million;
        self
    }

    /// Sets how many envelopes in a million have an additional delay of up to `longest`.
    pub fn stragglers(mut self, per_million: u32, longest: Duration) -> Self {
        self.stragglers = per_million;
        self.max_straggler_delay = longest;
        self
    }

    /// Sets the maximum drift of each clock in parts per million, up to 900,000.
    pub fn clock_rate(mut self, per_million: u32) -> Self {
        self.clock_rate = per_million.min(900_000);
        self
    }

    /// Adds a fault with an average interval of `every` and a random length within `duration`.
    pub fn with(mut self, fault: Fault, every: Duration, duration: Range<Duration>) -> Self {
        self.schedules.insert(fault, FaultSchedule { every, duration });
        self
    }

    #[cfg(feature = "selftest")]
    pub(crate) fn without(mut self, fault: Fault) -> Self {
        self.schedules.remove(&fault);
        self
    }

    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.schedules.contains_key(&fault)
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = Fault> {
        self.schedules.keys().copied()
    }

    /// Draws the time until the next `fault`. Returns `None` if that kind of fault is not enabled.
    pub(crate) fn draw_interval(&self, fault: Fault, rng: &mut SimRng) -> Option<Duration> {
        let schedule = self.schedules.get(&fault)?;
        Some(rng.duration(Duration::ZERO, schedule.every.saturating_mul(2)))
    }

    /// Returns the random duration of a fault of this kind.
    pub(crate) fn draw_duration(&self, fault: Fault, rng: &mut SimRng) -> Duration {
        let range = match self.schedules.get(&fault) {
            Some(schedule) => schedule.duration.clone(),
            None => Duration::ZERO..Duration::ZERO,
        };
        rng.duration(range.start, range.end)
    }

    /// Returns a random drift of a clock in parts per million, which is negative for a slow clock.
    pub(crate) fn draw_clock_rate(&self, rng: &mut SimRng) -> i64 {
        let drawn = rng.below(2 * u64::from(self.clock_rate) + 1);
        i64::try_from(drawn).unwrap_or_default() - i64::from(self.clock_rate)
    }
}

/// A named selection of faults.
///
/// ```
/// use quorate_sim::{Profile, Seed};
///
/// let profile: Profile = "disk".parse().unwrap();
/// let faults = profile.faults(Seed::new(7));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Profile {
    /// A random selection of faults with random rates, both determined by the seed. Varying the
    /// faults between runs reaches more states than enabling all faults in every run.
    #[default]
    Swarm,
    /// No faults.
    Calm,
    /// Lost, duplicated and delayed envelopes, faulty links, partitions and false crashes.
    Network,
    /// Crashes of processes, and power failures.
    Crash,
    /// Slow, stalled, failing and full disks, and bit flips.
    Disk,
    /// Clocks that run at different rates, jump or stand still, and paused processes.
    Clock,
    /// Crashes, power failures, and bit flips on any number of disks.
    ///
    /// Members may refuse to open, but must keep all other guarantees.
    BitRot,
    /// Members join, leave, move and lose their data.
    ///
    /// This profile also injects a random selection of the `Network` and `Crash` faults. The
    /// members change in half of the `Swarm` runs too.
    Members,
}

impl Profile {
    /// All profiles.
    pub const ALL: [Self; 8] = [
        Self::Swarm,
        Self::Calm,
        Self::Network,
        Self::Crash,
        Self::Disk,
        Self::Clock,
        Self::BitRot,
        Self::Members,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Swarm => "swarm",
            Self::Calm => "calm",
            Self::Network => "network",
            Self::Crash => "crash",
            Self::Disk => "disk",
            Self::Clock => "clock",
            Self::BitRot => "bit-rot",
            Self::Members => "members",
        }
    }

    /// Returns whether a run with `seed` changes the cluster's membership.
    #[cfg(feature = "selftest")]
    pub(crate) fn changes_members(self, seed: Seed) -> bool {
        let is_drawn = SimRng::for_component(seed, "changes").chance(500_000);
        self == Self::Members || (self == Self::Swarm && is_drawn)
    }

    /// Returns the faults of a run with this seed.
    pub fn faults(self, seed: Seed) -> Faults {
        let mut rng = SimRng::for_component(seed, "faults");
        let mut faults = Faults::none();
        let selects_at_random = matches!(self, Self::Swarm | Self::Members);
        let mut is_enabled = |profile: Self| match self {
            Self::Swarm => rng.chance(500_000),
            Self::Members => matches!(profile, Self::Network | Self::Crash) && rng.chance(700_000),
            _ => self == profile,
        };
        let network = is_enabled(Self::Network);
        let crash = is_enabled(Self::Crash);
        let disk = is_enabled(Self::Disk);
        let clock = is_enabled(Self::Clock);
        if network {
            faults = with_envelope_faults(faults, &mut rng);
        }

        let groups: [(bool, &[Fault]); 5] = [
            (
                network,
                &[
                    Fault::Partition,
                    Fault::OneWay,
                    Fault::CutLink,
                    Fault::SizeLimit,
                    Fault::PeriodicLoss,
                    Fault::SlowLink,
                    Fault::Congestion,
                    Fault::FalseCrash,
                ],
            ),
            (crash, &[Fault::Crash, Fault::PowerLoss, Fault::Blackout]),
            (
                disk,
                &[
                    Fault::SlowDisk,
                    Fault::StalledDisk,
                    Fault::FailedWrite,
                    Fault::FailedRead,
                    Fault::FullDisk,
                    Fault::BitRot,
                ],
            ),
            (clock, &[Fault::Pause, Fault::ClockJump]),
            (self == Self::BitRot, &[Fault::BitRotAnywhere, Fault::Crash, Fault::PowerLoss]),
        ];
        for fault in
            groups.iter().filter(|(is_enabled, _)| *is_enabled).flat_map(|(_, kinds)| *kinds)
        {
            if !selects_at_random || rng.chance(600_000) {
                let every = rng.duration(Duration::from_millis(500), Duration::from_secs(8));
                let longest = rng.duration(Duration::from_millis(50), Duration::from_secs(3));
                faults = faults.with(*fault, every, Duration::from_millis(1)..longest);
            }
        }

        if clock {
            let rate = u32::try_from(rng.below(200_000)).unwrap_or_default();
            faults = faults.clock_rate(rate);
        }
        faults
    }
}

/// Adds lost, duplicated and delayed envelopes with random rates.
fn with_envelope_faults(faults: Faults, rng: &mut SimRng) -> Faults {
    let mut rate = |max: u64| u32::try_from(rng.below(max)).unwrap_or_default();
    let loss = rate(100_000);
    let duplicates = rate(50_000);
    let stragglers = rate(50_000);
    let slowest = rng.duration(Duration::from_micros(200), Duration::from_millis(20));
    let max_straggler_delay = rng.duration(Duration::from_millis(1), Duration::from_secs(2));
    faults
        .delay(Duration::from_micros(50)..slowest)
        .loss(loss)
        .duplicates(duplicates)
        .stragglers(stragglers, max_straggler_delay)
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|profile| profile.name() == name);
        found.ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("unknown profile {name:?}: expected one of {names}")
        })
    }
}
