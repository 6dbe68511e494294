//! The program `quorate-etcd`: a member of a quorate cluster that serves the API of etcd.
//!
//! `server/` shows how a service embeds the library: it opens a node with a transport, waits until
//! the node is ready, serves requests, notices a halt, and closes the node.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a program, which uses its environment, files, the logger and the terminal"
)]

mod gateway;
mod http;
mod import;
mod logging;
mod recorder;
mod restore;
mod server;
mod settings;
mod tls;

use std::io::Write;
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail};
use tracing::level_filters::LevelFilter;

use self::settings::table::{self, Setting, Support};
use self::settings::{ServerSettings, SettingValues};

const USAGE: &str = "\
Usage:
  quorate-etcd [FLAGS]                 runs a member; ETCD_DATA_DIR is the same as --data-dir
  quorate-etcd restore FILE [FLAGS]    creates a member of a new cluster from a snapshot
  quorate-etcd import [FLAGS]          copies the keys and leases of a running etcd
  quorate-etcd gateway start [FLAGS]   forwards TCP connections to the members
  quorate-etcd --version
";

fn main() -> ExitCode {
    server::process::raise_file_limit();
    let result = tokio::runtime::Runtime::new().map_err(Into::into).and_then(|runtime| {
        let result = runtime.block_on(Box::pin(run()));
        // The process does not wait for tasks, such as the stream of a client that reads nothing.
        runtime.shutdown_background();
        result
    });
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("quorate-etcd: {}", describe(&error));
    ExitCode::FAILURE
}

async fn run() -> Result<()> {
    let args = std::env::args_os().skip(1).map(std::ffi::OsString::into_string);
    let args: Vec<String> =
        args.collect::<Result<_, _>>().map_err(|arg| anyhow!("{} is not UTF-8", arg.display()))?;
    let (command, flags) = match args.split_first() {
        Some((first, rest)) if !first.starts_with('-') => (first.as_str(), rest),
        _ => ("", &*args),
    };
    let table = match command {
        "" => table::SERVER.to_vec(),
        "gateway" => table::GATEWAY.to_vec(),
        "restore" => [table::NEW_MEMBER, table::RESTORE].concat(),
        "import" => [table::IMPORT, table::NEW_MEMBER].concat(),
        _ => bail!("unknown command {command:?}: the commands are restore, import and gateway"),
    };
    let has = |names: &[&str]| flags.iter().any(|flag| names.contains(&flag.as_str()));
    if has(&["-h", "-help", "--help"]) {
        return print_help(&table);
    }
    if has(&["-version", "--version"]) {
        println!("etcd Version: {}", quorate_etcd::grpc::VERSION);
        println!("quorate-etcd Version: {}", env!("CARGO_PKG_VERSION"));
        return Ok(());
    }
    if command.is_empty() {
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let values = SettingValues::of_server(&table, flags, &environment.collect::<Vec<_>>())?;
        logging::init_server(&values)?;
        return server::run(ServerSettings::new(&values)?).await;
    }
    let values = SettingValues::of_command(&table, flags)?;
    values.expect_operands(usize::from(command != "import"))?;
    let level = if command == "gateway" { LevelFilter::INFO } else { LevelFilter::WARN };
    logging::init_command(&values, level)?;
    match command {
        "restore" => restore::run(&values).await,
        "import" => import::run(&values).await,
        _ if values.operands == ["start"] => gateway::run(&values).await,
        _ => bail!("the command is `gateway start`"),
    }
}

fn print_help(table: &[Setting]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{USAGE}\nFlags:")?;
    let (mut ignored, mut refused) = (Vec::new(), Vec::new());
    for Setting { name, default, support, .. } in table {
        match support {
            Support::Supported(help) => writeln!(out, "  --{name} '{default}'\n      {help}")?,
            Support::Ignored => ignored.push(*name),
            Support::Refused(_) => refused.push(*name),
        }
    }
    for (title, names) in [("Ignored with a warning", ignored), ("Refused", refused)] {
        if !names.is_empty() {
            writeln!(out, "\n{title}:\n  {}", names.join("\n  "))?;
        }
    }
    Ok(())
}

/// Returns an error with all of its causes. Some errors already contain the text of their cause.
fn describe(error: &anyhow::Error) -> String {
    error.chain().skip(1).map(ToString::to_string).fold(error.to_string(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}
