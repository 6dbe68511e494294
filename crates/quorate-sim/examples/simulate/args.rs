//! The command line.

use std::ops::Range;
use std::thread;

use clap::builder::RangedU64ValueParser;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, value_parser};
use quorate_sim::Profile;

const EXIT_STATUS: &str =
    "The exit status is 0 if all runs passed, 1 if one failed, and 2 if an option is invalid.";

/// The value of `--profile`. The alias hides the `Vec` from clap, which would otherwise expect one
/// `--profile` for each element.
type Profiles = Vec<Profile>;

/// Simulates clusters.
///
/// The members run their real code on a simulated network, simulated disks and simulated clocks.
/// Clients send requests, faults are injected, and checkers verify every guarantee. A run depends
/// only on its seed, so it can be repeated exactly.
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(name = "simulate", after_help = EXIT_STATUS, args_override_self = true)]
pub(crate) struct Options {
    /// Run the seeds from A to B - 1
    #[arg(long, value_name = "A..B", default_value = "0..100", value_parser = parse_seeds)]
    pub(crate) seeds: Range<u64>,
    #[arg(long = "profile", value_name = "NAME", default_value = "swarm")]
    #[arg(value_parser = parse_profiles, help = profile_help())]
    pub(crate) profiles: Profiles,
    /// The number of concurrent runs, each on its own thread
    #[arg(long, default_value_t = thread::available_parallelism().map_or(1, usize::from))]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=1024))]
    pub(crate) jobs: usize,
    /// Continue after a failure. Otherwise the first failed seed ends the program
    #[arg(long)]
    pub(crate) keep_going: bool,
    /// Also fail if 1,000 or more runs did not reach every rare code path
    #[arg(long)]
    pub(crate) strict: bool,
    /// Print the summary as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
    /// Repeat only the run of this seed, and print its result
    #[arg(long, value_name = "SEED")]
    #[arg(conflicts_with_all = ["seeds", "jobs", "keep_going", "strict", "json"])]
    pub(crate) replay: Option<u64>,
    /// Also print every event, one in each line
    #[arg(long, requires = "replay")]
    pub(crate) trace: bool,
    /// Clients use leases and locks instead of reads and writes
    #[arg(long)]
    pub(crate) holders: bool,
    /// Most calls are made in processes that are not members, with their own faults
    #[arg(long)]
    pub(crate) clients: bool,
    /// Members and clients run loops, such as lead and work, beside overload and a full quota
    #[arg(long, conflicts_with_all = ["holders", "calls", "strict"])]
    pub(crate) loops: bool,
    /// Most values are on disk in all runs, and not only in half of them
    #[arg(long)]
    pub(crate) values_on_disk: bool,
    /// Members are upgraded to a release with another format, and some are rolled back
    #[arg(long)]
    pub(crate) upgrades: bool,
    /// The number of calls of all clients together [default: 2000]
    #[arg(long)]
    pub(crate) calls: Option<u64>,
    /// The length of the phase with faults, in ticks (half a heartbeat interval) [default: random]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub(crate) ticks: Option<u64>,
}

/// Parses the arguments, without the name of the program.
pub(crate) fn parse(arguments: impl Iterator<Item = String>) -> Result<Options, clap::Error> {
    let options = Options::try_parse_from(["simulate".to_owned()].into_iter().chain(arguments))?;
    if options.replay.is_some() && options.profiles.len() > 1 {
        let message = "--profile cannot be all with --replay";
        return Err(Options::command().error(ErrorKind::ArgumentConflict, message));
    }
    Ok(options)
}

fn parse_seeds(text: &str) -> Result<Range<u64>, &'static str> {
    let range = |(from, to): (&str, &str)| Some(from.parse().ok()?..to.parse().ok()?);
    let seeds: Option<Range<u64>> = text.split_once("..").and_then(range);
    seeds.filter(|seeds| !seeds.is_empty()).ok_or("expected A..B with numbers A < B")
}

fn parse_profiles(name: &str) -> Result<Profiles, String> {
    Ok(if name == "all" { Profile::ALL.to_vec() } else { vec![name.parse()?] })
}

fn profile_help() -> String {
    let names = Profile::ALL.map(|profile| profile.to_string()).join(", ");
    format!("The kind of faults: {names}. With all, every seed runs with each profile")
}

#[cfg(test)]
impl Default for Options {
    fn default() -> Self {
        Self::parse_from(["simulate"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Options, clap::Error> {
        parse(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn options_are_read() {
        let Options { seeds, profiles, .. } = parsed("").unwrap();
        assert_eq!(seeds, 0..100);
        assert_eq!(profiles, [Profile::default()]);

        let line = "--seeds 5..9 --profile all --calls=7 --ticks 8 --jobs 3 --keep-going --holders";
        let batch = Options {
            seeds: 5..9,
            profiles: Profile::ALL.to_vec(),
            calls: Some(7),
            ticks: Some(8),
            jobs: 3,
            keep_going: true,
            holders: true,
            ..Options::default()
        };
        assert_eq!(parsed(line).unwrap(), batch);

        let replay = Options {
            replay: Some(7),
            profiles: vec![Profile::Disk],
            trace: true,
            ..Options::default()
        };
        let line = "--replay 7 --profile disk --trace";
        assert_eq!(parsed(line).unwrap(), replay);
        assert_eq!(parsed("--replay 7 --help").unwrap_err().kind(), ErrorKind::DisplayHelp);
    }

    /// Each error contains the option and the expected form.
    #[test]
    fn errors_name_the_option() {
        for (line, name, form) in [
            ("--seeds", "--seeds", "A..B"),
            ("--seeds 9..9", "--seeds", "A < B"),
            ("--profile dark", "--profile", "one of swarm, calm,"),
            ("--calls x", "--calls", "invalid digit"),
            ("--jobs 9999", "--jobs", "not in 1..=1024"),
            ("--json=yes", "--json", "unexpected value"),
            ("7", "7", "unexpected argument"),
            ("--trace", "--trace", "--replay <SEED>"),
            ("--replay 7 --seeds 0..1", "--seeds", "cannot be used with"),
            ("--replay 7 --profile all", "--profile", "cannot be all with --replay"),
        ] {
            let error = parsed(line).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains(form), "{line}: {error}");
        }
    }
}
