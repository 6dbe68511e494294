//! The program `quorate`: reads the directory of a stopped member, or a backup.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the program is the host of the library, and writes a file"
)]

mod arguments;
mod commands;
mod output;
mod rescue;
mod rows;
mod text;

use std::process::ExitCode;

use self::output::Output;

/// The exit code for damage, a difference or a missing key, and the one for all other failures.
const FINDING: u8 = 1;
const FAILURE: u8 = 2;

fn main() -> ExitCode {
    let matches = arguments::command().get_matches();
    let (name, arguments) = matches.subcommand().expect("clap requires a command");
    let mut out = Output::new(arguments.get_flag("json"));
    let result = commands::run(name, arguments, &mut out);
    let finished = out.finish();
    match result.and_then(|is_clean| Ok(finished.map(|()| is_clean)?)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FINDING),
        Err(error) => {
            out.note(format_args!("error: {error:#}"));
            let is_damage = error.downcast_ref().is_some_and(quorate::Error::is_corrupt);
            ExitCode::from(if is_damage { FINDING } else { FAILURE })
        }
    }
}
