//! Writes the log events of the program and of the libraries.

use std::fs::OpenOptions;
use std::io::{self, Write};

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use quorate::Escaped;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, fmt, registry};

use crate::settings::SettingValues;

/// Installs the logger of a member, and logs the warnings about its settings.
pub(crate) fn init_server(values: &SettingValues) -> Result<()> {
    let level = match &*values.text("log-level").to_lowercase() {
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" | "warning" => LevelFilter::WARN,
        "error" | "dpanic" | "panic" | "fatal" => LevelFilter::ERROR,
        other => {
            bail!("log-level is {other:?}: it must be debug, info, warn, error, panic or fatal")
        }
    };
    let level = if values.is_true("debug") { LevelFilter::DEBUG } else { level };
    let is_zap = values.choice("logger", &["zap", "capnslog"])? == "zap";
    let is_json = values.choice("log-format", &["json", "console"])? == "json";
    let outputs = values.list("log-outputs").map(open_output).collect::<Result<_>>()?;
    init(values, level, is_zap && is_json, outputs)
}

/// Installs the logger for a subcommand, such as `restore`. It writes text to standard error.
pub(crate) fn init_command(values: &SettingValues, level: LevelFilter) -> Result<()> {
    init(values, level, false, vec![Box::new(io::stderr())])
}

type LogOutput = Box<dyn Write + Send>;

fn init(
    values: &SettingValues,
    level: LevelFilter,
    is_json: bool,
    outputs: Vec<LogOutput>,
) -> Result<()> {
    let layer = fmt::layer().with_writer(std::sync::Arc::new(LogOutputs(Mutex::new(outputs))));
    let layer = if is_json { layer.json().flatten_event(true).boxed() } else { layer.boxed() };
    // Limit other crates to warnings, because the HTTP libraries log every frame at level `debug`.
    let others = level.min(LevelFilter::WARN);
    let targets = Targets::new().with_target("quorate", level).with_default(others);
    tracing::subscriber::set_global_default(registry().with(layer).with(targets))?;
    for warning in &values.warnings {
        tracing::warn!("{}", Escaped(warning));
    }
    Ok(())
}

fn open_output(name: &str) -> Result<LogOutput> {
    Ok(match name {
        // systemd passes the standard error of a service to the journal.
        "default" | "stderr" | "systemd/journal" => Box::new(io::stderr()),
        "stdout" => Box::new(io::stdout()),
        path => {
            let file = OpenOptions::new().create(true).append(true).open(path);
            Box::new(file.with_context(|| format!("log-outputs: cannot open {path}"))?)
        }
    })
}

/// Writes each event to all outputs.
struct LogOutputs(Mutex<Vec<LogOutput>>);

impl Write for &LogOutputs {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        for output in self.0.lock().iter_mut() {
            // A full disk or a closed pipe must not stop the member, or the other outputs.
            let _ = output.write_all(event).and_then(|()| output.flush());
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
