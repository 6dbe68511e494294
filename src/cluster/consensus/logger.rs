//! Converts the log records of the `raft` crate into `tracing` events.
//!
//! The crate logs at info level for every message of an old term and several times per election.
//! That is too much for a library, so info becomes debug and debug becomes trace. A record is
//! formatted only if its level is enabled.

use std::fmt::{self, Write};

use slog::{Drain, KV, Level, Logger, Never, OwnedKVList, Record, Serializer};

use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;

/// Returns the logger for one member.
pub(super) fn logger() -> Logger {
    Logger::root(ToTracing, slog::o!())
}

struct ToTracing;

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        macro_rules! pass_on {
            ($level:ident) => {
                if tracing::enabled!(target: "quorate::raft", tracing::Level::$level) {
                    let text = format_record(record, values);
                    log_event(move || {
                        tracing::event!(
                            target: "quorate::raft", tracing::Level::$level, "{}", Escaped(text)
                        );
                    });
                }
            };
        }
        match record.level() {
            Level::Critical | Level::Error => pass_on!(ERROR),
            Level::Warning => pass_on!(WARN),
            Level::Info => pass_on!(DEBUG),
            Level::Debug | Level::Trace => pass_on!(TRACE),
        }
        Ok(())
    }
}

fn format_record(record: &Record<'_>, values: &OwnedKVList) -> String {
    let mut text = RecordText(record.msg().to_string());
    // Ignore errors: values that cannot be formatted are left out.
    let _ = record.kv().serialize(record, &mut text);
    let _ = values.serialize(record, &mut text);
    text.0
}

/// The formatted record: the message, then each value as `, key: value`.
struct RecordText(String);

impl Serializer for RecordText {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, ", {key}: {value}")?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
