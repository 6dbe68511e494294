//! The program `quorate-etcd`: a member of a quorate cluster that serves the API of etcd.
//!
//! `server/` shows how a service embeds the library: it opens a node with a transport, waits until
//! the node is ready, serves requests, notices a halt, and closes the node.
//!
//! Freed memory must return to the system, also while the member is idle, so the feature `jemalloc`
//! selects jemalloc with background threads. After 600 puts of 1 MiB and a compaction, one build
//! kept 161 MiB resident with jemalloc, 1,022 MiB with glibc and 1,191 MiB with mimalloc. Calling
//! `malloc_trim` would need `unsafe` code, and locks each arena. The feature is not a default one,
//! because jemalloc needs `make` and takes two minutes to compile.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a program, which uses its environment, files, the logger and the terminal"
)]

mod directory;
mod http;
mod logging;
mod prometheus;
mod restore;
mod server;
mod settings;
mod tcp_proxy;
mod tls;

use std::ffi::OsString;
use std::io::{Write, stdout};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use clap::ArgMatches;
use quorate::Escaped;
use tracing::level_filters::LevelFilter;

use self::settings::{ServerSettings, SettingValues, command_line, table};

/// Replaces the allocator of glibc, which keeps freed memory resident.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    server::process::raise_file_limit();
    let Err(error) = run_on_new_runtime() else { return ExitCode::SUCCESS };
    eprintln!("quorate-etcd: {}", Escaped(describe(&error)));
    ExitCode::FAILURE
}

fn run_on_new_runtime() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let result = runtime.block_on(Box::pin(run()));
    // Exit without waiting for tasks. Some never finish, such as a stream whose client does not
    // read.
    runtime.shutdown_background();
    result
}

async fn run() -> Result<()> {
    let args: Vec<String> = std::env::args_os().map(text_of).collect::<Result<_>>()?;
    let flags = command_line::parse(args).unwrap_or_else(|error| error.exit());
    let settings_of = |table: &[_], flags, level| {
        let values = SettingValues::of_command(table, flags)?;
        logging::init_command(&values, level)?;
        anyhow::Ok(values)
    };
    match flags.subcommand() {
        Some(("restore", flags)) => {
            let file = flags.get_one::<String>(command_line::FILE).context("FILE is missing")?;
            restore::run(file, &settings_of(table::RESTORE, flags, LevelFilter::WARN)?).await
        }
        Some(("convert", flags)) => {
            let path = |name| flags.get_one::<String>(name).context("a file name is missing");
            let values = settings_of(table::CONVERT, flags, LevelFilter::WARN)?;
            restore::convert::run(path(command_line::FILE)?, path(command_line::OUTPUT)?, &values)
        }
        Some((_, gateway)) => {
            let (_, flags) = gateway.subcommand().context("the command is `gateway start`")?;
            tcp_proxy::run(&settings_of(table::GATEWAY, flags, LevelFilter::INFO)?).await
        }
        None if flags.get_flag(command_line::VERSION) => {
            let api = quorate_etcd::grpc::VERSION;
            let own = env!("CARGO_PKG_VERSION");
            Ok(writeln!(stdout(), "etcd Version: {api}\nquorate-etcd Version: {own}")?)
        }
        None => run_member(&flags).await,
    }
}

async fn run_member(flags: &ArgMatches) -> Result<()> {
    let mut environment = Vec::new();
    for (name, value) in std::env::vars_os() {
        if let Some(name) = name.to_str().filter(|name| name.starts_with("ETCD_")) {
            environment.push((name.to_owned(), text_of(value).context(name.to_owned())?));
        }
    }
    let values = SettingValues::of_server(flags, &environment)?;
    logging::init_server(&values)?;
    server::run(ServerSettings::new(&values)?).await
}

fn text_of(value: OsString) -> Result<String> {
    value.into_string().map_err(|value| anyhow!("{} is not UTF-8", value.display()))
}

/// Formats an error with all of its causes. Skips a cause whose text is already included.
fn describe(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
