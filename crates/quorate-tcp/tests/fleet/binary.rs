//! Runs an example as a process of the test binary.
//!
//! Cargo does not build the examples for `cargo test --test fleet`. The test binary therefore
//! contains their code, and starts itself with a filter that selects only [`example_process`].

use std::env;
use std::path::Path;
use std::process::Command;

use crate::{replica, tcp_cluster};

/// The environment variable with the name of the example and its arguments, one in each line.
const COMMAND_VARIABLE: &str = "TEST_EXAMPLE";

/// Returns a command that runs the example `replica` or `tcp_cluster`.
///
/// Each setting has the form `name=value`. `tls` is the directory with the certificates.
pub(crate) fn command(example: &str, name: &str, settings: &[String], tls: &Path) -> Command {
    let mut command = Command::new(env::current_exe().expect("the path of this test is unknown"));
    // A replica rejects the variables of the tests, which are not its settings.
    command.env_clear();
    command.args(["binary::example_process", "--exact", "--ignored", "--nocapture"]);
    // With these options, the test harness prints nothing while the example runs.
    command.args(["--quiet", "--test-threads=1"]);
    if example == "tcp_cluster" {
        command.env(COMMAND_VARIABLE, format!("{example}\n{name}\n{}", settings.join("\n")));
        command.env("TLS_DIR", tls);
        return command;
    }
    command
        .env(COMMAND_VARIABLE, example)
        .env("QUORATE_NAME", name)
        .env("QUORATE_DATA_DIR", "data");
    // Each replica has its own certificate, so that the members check each other's names.
    command.env("QUORATE_TLS_CA", tls.join("ca.pem")).env_remove("QUORATE_CREDENTIALS");
    command.env("QUORATE_TLS_CERT", tls.join(format!("{name}.pem")));
    command.env("QUORATE_TLS_KEY", tls.join(format!("{name}.key")));
    command.env("QUORATE_TLS_CLIENTS_CA", tls.join("operators.pem"));
    for port in ["CLIENTS", "PROBES", "DASHBOARD"] {
        command.env(format!("QUORATE_LISTEN_{port}"), "127.0.0.1:0");
    }
    for setting in settings {
        let (setting, value) = setting.split_once('=').expect("a setting has a value");
        command.env(format!("QUORATE_{}", setting.to_uppercase()), value);
    }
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
        "replica" => replica::main().unwrap_or_else(|error| panic!("{error}")),
        "tcp_cluster" => tcp_cluster::run(arguments).unwrap_or_else(|error| panic!("{error}")),
        _ => panic!("unknown example: {example}"),
    }
}
