//! The CLI `quorate`: shows and manages a cluster, and reads stopped members and backups.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the CLI is the host of the library, and writes files"
)]

mod arguments;
mod backup;
mod batch;
mod changes;
mod cluster;
mod commands;
mod conditions;
mod credentials;
mod dashboard;
mod get;
mod members;
mod new_file;
mod output;
mod queues;
mod rows;
mod text;
mod unlock;
mod values;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use quorate::{ErrorKind, WriteOutcome};

use self::arguments::Arguments;
use self::conditions::FalseCondition;
use self::output::Output;

/// The exit code for corruption, an alarm, a difference or something missing.
const FINDING: u8 = 1;
const FAILURE: u8 = 2;
const DENIED: u8 = 3;
const UNAVAILABLE: u8 = 4;
const UNKNOWN_OUTCOME: u8 = 5;
const FALSE_CONDITION: u8 = 6;

fn main() -> ExitCode {
    let matches = match Arguments::command().try_get_matches() {
        Ok(matches) => matches,
        Err(help) if !help.use_stderr() => help.exit(),
        Err(error) => {
            // A note shows the control characters of a wrong value, which can be its only fault.
            let mut out = Output::new(false, false, None);
            for line in error.to_string().split_terminator('\n') {
                out.note(line);
            }
            return ExitCode::from(FAILURE);
        }
    };
    let arguments = Arguments::from_arg_matches(&matches).expect("clap has checked the arguments");
    let mut out = Output::new(arguments.json, arguments.yes, arguments.limit);
    let result = commands::run(&arguments, values::has_unread_escapes(&matches), &mut out);
    let finished = out.finish();
    // An error of the command takes precedence over an error of the output.
    let result = result.and_then(|is_clean| {
        finished?;
        Ok(is_clean)
    });
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FINDING),
        Err(error) => {
            out.note(format_args!("error: {}", describe(&error)));
            ExitCode::from(match error.downcast_ref::<quorate::Error>() {
                Some(error) if error.outcome() == WriteOutcome::Unknown => UNKNOWN_OUTCOME,
                Some(error) if error.is_corrupt() => FINDING,
                Some(error) if error.kind() == ErrorKind::PermissionDenied => DENIED,
                _ if error.is::<FalseCondition>() => FALSE_CONDITION,
                _ if cluster::can_retry(&error) => UNAVAILABLE,
                _ => FAILURE,
            })
        }
    }
}

/// Formats an error with its chain of causes. The chain stops at a `quorate::Error`, whose text
/// already includes its causes.
fn describe(error: &anyhow::Error) -> String {
    let own = error.chain().position(<dyn std::error::Error>::is::<quorate::Error>);
    let chain = error.chain().take(own.map_or(usize::MAX, |at| at + 1));
    Vec::from_iter(chain.map(ToString::to_string)).join(": ")
}
