//! The process of a replica, controlled through its input and output.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Instant;

/// An event of a process.
pub(crate) struct ProcessEvent {
    pub(crate) member: usize,
    /// The number of the process. A restarted member has a new one.
    pub(crate) process_number: u64,
    pub(crate) at: Instant,
    pub(crate) what: ProcessEventKind,
}

pub(crate) enum ProcessEventKind {
    /// The process printed a complete line.
    Printed(String),
    /// The output is closed, so the process has ended.
    Ended,
}

pub(crate) struct Process {
    pub(crate) process_number: u64,
    child: Child,
    /// `None` after the process was asked to stop.
    input: Option<ChildStdin>,
}

impl Process {
    /// Starts `command`, and sends its output to `events`.
    pub(crate) fn start(
        command: &mut Command,
        (member, process_number): (usize, u64),
        events: Sender<ProcessEvent>,
    ) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let input = child.stdin.take().expect("stdin is not piped");
        let mut output = BufReader::new(child.stdout.take().expect("stdout is not piped"));
        // This thread ends with the process, which closes the pipe.
        thread::spawn(move || {
            let send = |what| {
                events.send(ProcessEvent { member, process_number, at: Instant::now(), what })
            };
            let mut line = String::new();
            // Ignore an incomplete line: the process was killed before it sent the response.
            while output.read_line(&mut line).is_ok() && line.ends_with('\n') {
                line.pop();
                if send(ProcessEventKind::Printed(std::mem::take(&mut line))).is_err() {
                    return;
                }
            }
            let _ = send(ProcessEventKind::Ended);
        });
        Self { process_number, child, input: Some(input) }
    }

    /// Sends a line to the process. The line is lost if the process has ended.
    pub(crate) fn send_line(&mut self, line: &str) {
        if let Some(input) = &mut self.input {
            let _ = input.write_all(format!("{line}\n").as_bytes());
        }
    }

    /// Closes the input, which asks the process to stop.
    pub(crate) fn close_input(&mut self) {
        self.input = None;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.input.is_none()
    }

    /// Sends a signal, such as `STOP` or `CONT`.
    #[allow(dead_code, reason = "only the example `remote_workers` uses it")]
    pub(crate) fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.child.id());
        let status = Command::new("sh").args(["-c", &kill]).status();
        assert!(status.is_ok_and(|status| status.success()), "`{kill}` has failed");
    }

    /// Waits until the process has ended, and returns its exit status.
    pub(crate) fn wait(mut self) -> ExitStatus {
        self.child.wait().expect("cannot wait for the process")
    }

    /// Sends a SIGKILL and waits until the process has ended.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("cannot kill the process");
        self.wait();
    }
}
