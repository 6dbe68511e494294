//! The commands and their arguments.

use std::path::PathBuf;

use clap::{Arg, ArgAction, Command, value_parser};
use quorate::ClusterId;

use crate::text::parse_key;

const NOTES: &str = "PATH is the data directory of a stopped member, or a backup file. No command \
changes it.\nIn a key, \\xNN is any byte, and \\\\ is a backslash.\n\nExit code: 0 for success; 1 \
for damage, a difference or a missing key; 2 for other errors.";

pub(crate) fn command() -> Command {
    let key = || Arg::new("key").value_name("KEY").required(true).value_parser(parse_key);
    let revision = || number("revision", "Reads this revision instead of the newest");
    let depth = option("depth", "N", "The number of slashes in a prefix");
    let commands = [
        reads_files("status", "Describes the member, its log and its state"),
        reads_files("verify", "Checks every checksum, and lists the damaged places"),
        reads_state("keys", "Lists the live keys").args(range()).arg(revision()),
        reads_state("get", "Prints a key and its value").args([
            key(),
            revision(),
            flag("raw", "Prints only the value, and all of it"),
        ]),
        reads_state("history", "Lists the versions of a key").arg(key()),
        reads_state("locks", "Lists the holders and waiters of locks, semaphores and elections"),
        reads_state("usage", "Sums up the sizes of the keys by prefix")
            .args(range())
            .arg(depth.value_parser(value_parser!(usize)).default_value("1")),
        reads_files("log", "Lists the entries of the log")
            .args([number("from", "The first index"), number("to", "The last index")]),
        reads_state("diff", "Lists the keys that differ between PATH and OTHER")
            .arg(path("other", "OTHER", "Another data directory or backup"))
            .args(directory_options("other-wal-dir", "other-aside", "OTHER"))
            .args(range())
            .arg(revision()),
        reads_state("backup", "Rescues the data of a stopped member into the new file OUTPUT")
            .arg(path("output", "OUTPUT", "The backup file to create")),
    ];
    Command::new("quorate")
        .version(env!("CARGO_PKG_VERSION"))
        .about("Inspects the data directory of a stopped member of quorate, or a backup")
        .after_help(NOTES)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(flag("json", "Prints one JSON object on each line").global(true))
        .subcommands(commands)
}

fn reads_files(name: &'static str, about: &'static str) -> Command {
    let input = path("path", "PATH", "The data directory of a stopped member, or a backup file");
    let command = Command::new(name).about(about).after_help(NOTES).arg(input);
    command.args(directory_options("wal-dir", "aside", "PATH"))
}

fn reads_state(name: &'static str, about: &'static str) -> Command {
    reads_files(name, about).args([
        flag("uncommitted", "Also applies the log entries that may not be committed"),
        flag("salvage", "Uses what is readable of a damaged directory"),
    ])
}

fn directory_options(wal_dir: &'static str, aside: &'static str, of: &str) -> [Arg; 2] {
    [
        option(wal_dir, "DIR", &format!("The directory of the log [default: {of}/wal]"))
            .value_parser(value_parser!(PathBuf)),
        option(aside, "CLUSTER", &format!("Reads the files *.aside-CLUSTER of {of}"))
            .value_parser(str::parse::<ClusterId>),
    ]
}

fn range() -> [Arg; 3] {
    let key = |name, help| option(name, "KEY", help).value_parser(parse_key);
    [
        key("prefix", "Only the keys with this prefix").conflicts_with_all(["start", "end"]),
        key("start", "Only this key and later ones"),
        key("end", "Only the keys before this one"),
    ]
}

fn path(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(value).help(help).required(true).value_parser(value_parser!(PathBuf))
}

fn number(name: &'static str, help: &str) -> Arg {
    option(name, "N", help).value_parser(value_parser!(u64))
}

fn option(name: &'static str, value: &'static str, help: &str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help.to_owned())
}

fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}
