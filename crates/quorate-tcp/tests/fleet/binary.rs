//! Runs an example as a process of the test binary.
//!
//! Cargo does not build the examples for `cargo test --test fleet`. The test binary therefore
//! contains their code, and starts itself with a filter that selects only [`example_process`].

use std::env;
use std::process::Command;

use crate::{replica, tcp_cluster};

/// The environment variable with the name of the example and its arguments, one in each line.
const COMMAND_VARIABLE: &str = "QUORATE_TEST_EXAMPLE";

/// Returns a command that runs the example `replica` or `tcp_cluster`.
pub(crate) fn command(example: &str, arguments: &[String]) -> Command {
    let mut command = Command::new(env::current_exe().expect("the path of this test is unknown"));
    command.args(["binary::example_process", "--exact", "--ignored", "--nocapture"]);
    // With these options, the test harness prints nothing while the example runs.
    command.args(["--quiet", "--test-threads=1"]);
    command.env(COMMAND_VARIABLE, format!("{example}\n{}", arguments.join("\n")));
    command
}

/// Runs the example that [`command`] has named. Does nothing in any other process.
#[test]
#[ignore = "not a test: the other tests start it as a process"]
fn example_process() {
    let Ok(command) = env::var(COMMAND_VARIABLE) else { return };
    let words: Vec<String> = command.lines().map(str::to_owned).collect();
    let (example, arguments) = words.split_first().expect("the command is empty");
    match example.as_str() {
        "replica" => replica::run(arguments).unwrap_or_else(|error| panic!("{error}")),
        "tcp_cluster" => tcp_cluster::run(arguments).unwrap_or_else(|error| panic!("{error}")),
        _ => panic!("unknown example: {example}"),
    }
}
