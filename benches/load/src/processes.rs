//! Runs a member in a child process, which executes this same program.
#![cfg_attr(not(feature = "tcp"), expect(dead_code, reason = "processes need sockets"))]

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use quorate::NodeId;

use crate::BoxResult;
use crate::args::LoadOptions;

/// The workload name that makes this program run as the child process of a member.
pub(crate) const WORKLOAD: &str = "member-process";

/// The input of a process: the name of its member, the initial members, and the directory of
/// certificates.
type MemberInput = (String, Vec<(String, String)>, Option<PathBuf>);

/// The process of a member. Dropping it kills the process.
pub(crate) struct MemberProcess {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl MemberProcess {
    /// Starts the process of an initial member, and waits until its node is open.
    ///
    /// The workload of `command` must begin with `open_member`.
    pub(crate) fn start(
        mut command: Command,
        name: &str,
        initial_members: &[(String, String)],
        tls_dir: Option<&Path>,
    ) -> BoxResult<Self> {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no output")?);
        let mut process = Self { child, output };
        process.send(&serde_json::to_string(&(name, initial_members, tls_dir))?)?;
        process.receive().map_err(|error| format!("member {name} does not start: {error}"))?;
        Ok(process)
    }

    /// Asks this member, if it is the leader, to transfer the leadership to `to`. Does not wait.
    pub(crate) fn request_transfer(&self, to: NodeId) -> BoxResult<()> {
        self.send(&to.to_string())
    }

    pub(crate) fn send(&self, line: &str) -> BoxResult<()> {
        Ok(writeln!(self.child.stdin.as_ref().ok_or("no input")?, "{line}")?)
    }

    /// Waits for the next line that the process prints.
    pub(crate) fn receive(&mut self) -> BoxResult<String> {
        Ok((&mut self.output).lines().next().ok_or("the process has ended")??)
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the command that runs this program with a workload and the settings of the members.
pub(crate) fn own_command(options: &LoadOptions, workload: &str) -> BoxResult<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg(workload)
        .args(["--heartbeat-ms", &options.heartbeat.as_millis().to_string()])
        .args(["--election-ms", &options.election.as_millis().to_string()])
        .args(["--sync-ms", &(options.sync_time.as_secs_f64() * 1e3).to_string()])
        .args(["--members", &options.members.to_string()])
        .args(["--standbys", &options.standbys.to_string()])
        .arg("--dir")
        .arg(&options.dir);
    if !options.round_trip.is_zero() {
        let millis = options.round_trip.as_secs_f64() * 1e3;
        command.args(["--network", "tcp", "--rtt-ms", &millis.to_string()]);
    }
    if let Some(count) = options.snapshot_count {
        command.args(["--snapshot-count", &count.to_string()]);
    }
    if let Some(mib) = options.value_memory_mib {
        command.args(["--value-memory-mib", &mib.to_string()]);
    }
    if let Some(mib) = options.quota_mib {
        command.args(["--quota-mib", &mib.to_string()]);
    }
    if options.map_history_files {
        command.arg("--map-history-files");
    }
    if options.without_tls {
        command.arg("--without-tls");
    }
    Ok(command)
}

/// Runs the member that the first line of the input describes, until the input ends.
///
/// Each further line asks for a leadership transfer, and contains the id of the new leader.
#[cfg(feature = "tcp")]
pub(crate) fn run(options: &LoadOptions) -> BoxResult<()> {
    let node = open_member(options, |config| config)?;
    for line in std::io::stdin().lines() {
        // The transfer fails on a follower. Ignore the error: the parent process repeats the
        // request until its own member is the leader.
        let _ = node.transfer_leader(line?.parse::<NodeId>()?).wait();
    }
    Ok(())
}

/// Opens the member that the first line of the input describes, and tells the parent process.
#[cfg(feature = "tcp")]
pub(crate) fn open_member(
    options: &LoadOptions,
    change: impl FnOnce(quorate::Config) -> quorate::Config,
) -> BoxResult<quorate::Node> {
    let (name, initial_members, tls_dir): MemberInput =
        serde_json::from_str(&std::io::stdin().lines().next().ok_or("no input")??)?;
    let own = initial_members.iter().find(|(member, _)| *member == name);
    let (_, address) = own.ok_or("the member is not an initial member")?;
    let config = crate::cluster::member_config(options, &name).address(address);
    let config = crate::cluster::with_initial_members(config, &initial_members);
    let tls = tls_dir.map(|dir| crate::tcp::member_tls(&dir, &name)).transpose()?;
    let transport = crate::tcp::bind(address, tls, options.round_trip)?;
    let node = quorate::Node::open(change(config), transport).wait()?;
    println!("open");
    Ok(node)
}
