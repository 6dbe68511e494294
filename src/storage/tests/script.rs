//! Runs the scripts in `tests/scripts/wal` and `tests/scripts/snapshot`.
//!
//! Each command prints the file operations that it caused, so that their order can be reviewed.
//!
//! ```text
//! open [segment_bytes=N] [max_snapshots=N] [name=NAME]
//! append FIRST..LAST [term=N] [len=N]       hard term=N [vote=N] [commit=N]
//! sync   prepare [BYTES]   install INDEX term=N     release INDEX
//! write INDEX [term=N]   list   read INDEX
//! receive INDEX [term=N] [upto=BYTES]   finish   adopt
//! close   kill   crash [seed=N]             crash: loses all unsynced data, or with a seed a
//!                                           random part of it
//! fail N   stop N                           fail: the N-th file operation from now fails
//!                                           stop: all file operations from the N-th on fail
//! full [BYTES]                              the disk has room for BYTES more bytes; without BYTES,
//!                                           the disk is never full
//! flip FILE BYTE   cut FILE BYTES   rm FILE   ls
//! ```

use std::error::Error as StdError;
use std::fmt::Write as _;
use std::path::Path;
use std::str::FromStr;

use goldenscript::{ArgumentConsumer, Command, Context};

use super::{entry, open_in, options, sections, test_header, test_initial_contents, test_metadata};
use crate::base::ids::Term;
use crate::mvcc::tests::fixtures::repository_path;
use crate::storage::open_with_entries as open;
use crate::storage::*;
use crate::testing::rng::{Seed, SimRng};
use crate::testing::simulated_disk::{MemoryDisk, Plan};

/// An error means that the script itself is wrong. An error of the storage is an expected output,
/// so the commands return it as an inner `Result`.
type StorageScriptResult<T = String> = std::result::Result<T, Box<dyn StdError>>;

struct StorageScriptRunner {
    memory: MemoryDisk,
    options: StorageOptions,
    opened: Option<OpenedStorage>,
    incoming: Option<IncomingSnapshot>,
}

fn run(path: &Path) {
    let memory = MemoryDisk::new();
    let options = options(Path::new("data"));
    memory.record();
    let mut runner = StorageScriptRunner { memory, options, opened: None, incoming: None };
    goldenscript::run(&mut runner, path).unwrap();
}

fn run_all(dir_name: &str) {
    let dir = repository_path("tests/scripts").join(dir_name);
    let mut paths: Vec<_> =
        std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in &paths {
        run(path);
    }
}

#[test]
fn wal_scripts() {
    run_all("wal");
}

#[test]
fn snapshot_scripts() {
    run_all("snapshot");
}

impl goldenscript::Runner for StorageScriptRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> StorageScriptResult {
        let mut args = command.consume_args();
        self.memory.take_log();
        let output = self.run_command(&command.name, &mut args)?;
        args.reject_next()?;
        let mut text = String::new();
        for line in self.memory.take_log() {
            writeln!(text, "{line}")?;
        }
        match output {
            Ok(output) => text.push_str(&output),
            Err(error) => writeln!(text, "{:?} error: {error}", error.kind())?,
        }
        // Windows separates the parts of a path with backslashes.
        Ok(text.replace('\\', "/"))
    }
}

fn key_arg<T: FromStr>(
    args: &mut ArgumentConsumer<'_>,
    key: &str,
    default: T,
) -> StorageScriptResult<T>
where
    T::Err: StdError + 'static,
{
    Ok(args.take_key(key).map_or(Ok(default), str::parse)?)
}

fn positional_arg<T: FromStr>(args: &mut ArgumentConsumer<'_>) -> StorageScriptResult<T>
where
    T::Err: StdError + 'static,
{
    Ok(args.next_pos().ok_or("missing argument")?.parse()?)
}

fn without_output(result: Result<()>) -> Result<String> {
    result.map(|()| String::new())
}

impl StorageScriptRunner {
    fn run_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> StorageScriptResult<Result<String>> {
        Ok(match name {
            "open" => self.open(args)?,
            "close" => {
                self.opened = None;
                self.incoming = None;
                Ok(String::new())
            }
            "kill" | "crash" | "fail" | "stop" | "full" => self.inject_fault(name, args)?,
            "flip" | "cut" | "rm" | "ls" => self.change_files(name, args)?,
            "append" | "hard" | "sync" | "prepare" | "install" | "release" => {
                self.run_log_command(name, args)?
            }
            _ => self.run_snapshot_command(name, args)?,
        })
    }

    fn open(&mut self, args: &mut ArgumentConsumer<'_>) -> StorageScriptResult<Result<String>> {
        self.options.segment_bytes = key_arg(args, "segment_bytes", self.options.segment_bytes)?;
        self.options.max_snapshots = key_arg(args, "max_snapshots", self.options.max_snapshots)?;
        let name = key_arg(args, "name", test_initial_contents().name)?;
        let initial_contents = InitialContents { name, ..test_initial_contents() };
        let vfs: Arc<dyn Vfs> = Arc::new(self.memory.clone());
        let opened = match open(vfs, self.options.clone(), initial_contents) {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };
        let mut text = String::new();
        let HardState { term, vote, commit } = opened.hard_state;
        writeln!(text, "boot {}, term {term}, vote {vote}, commit {commit}", opened.identity.boot)?;
        write!(
            text,
            "log starts after {} in term {}",
            opened.metadata.index, opened.metadata.term
        )?;
        writeln!(text, "{}", if opened.snapshot.is_some() { "" } else { ", no snapshot" })?;
        for (count, entry) in opened.entries.iter().enumerate() {
            let first = if count == 0 { "entries" } else { "" };
            write!(text, "{first} {}@{}+{}", entry.index, entry.term, entry.data.len())?;
        }
        writeln!(text, "{}", if opened.entries.is_empty() { "no entries" } else { "" })?;
        if let Some(truncated) = &opened.truncated {
            writeln!(
                text,
                "truncated {} at {}: {}",
                truncated.path.display(),
                truncated.offset,
                truncated.cause
            )?;
        }
        let WalStats { segments, bytes, .. } = opened.wal.stats();
        writeln!(text, "{segments} segments, {bytes} bytes")?;
        self.opened = Some(opened);
        Ok(Ok(text))
    }

    fn opened(&mut self) -> StorageScriptResult<&mut OpenedStorage> {
        Ok(self.opened.as_mut().ok_or("the storage is not open")?)
    }

    fn run_log_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> StorageScriptResult<Result<String>> {
        let wal = &mut self.opened()?.wal;
        if name == "prepare" {
            let room = wal.prepare(args.next_pos().map_or(Ok(0), str::parse)?);
            return Ok(room.map(|room| format!("room: {room:?}\n")));
        }
        Ok(without_output(match name {
            "append" => {
                let range = args.next_pos().ok_or("missing range of entries")?;
                let (first, last) = range.split_once("..").unwrap_or((range, range));
                let term = key_arg(args, "term", 1)?;
                let len = key_arg(args, "len", 20)?;
                let indexes = first.parse::<u64>()?..=last.parse()?;
                let entries: Vec<Entry> = indexes.map(|index| entry(index, term, len)).collect();
                wal.prepare(0).and_then(|_| wal.append(&entries, None))
            }
            "hard" => {
                let term = Term::new(key_arg(args, "term", 1)?);
                let vote = NodeId::new(key_arg(args, "vote", 0)?);
                let commit = Index::new(key_arg(args, "commit", 1)?);
                wal.append(&[], Some(&HardState { term, vote, commit }))
            }
            "sync" => wal.sync(),
            "install" => {
                let metadata = test_metadata(positional_arg(args)?, key_arg(args, "term", 1)?);
                wal.prepare(0).and_then(|_| wal.install(&metadata))
            }
            _ => wal.release(Index::new(positional_arg(args)?)),
        }))
    }

    fn run_snapshot_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> StorageScriptResult<Result<String>> {
        let snapshots = self.opened()?.snapshots.clone();
        Ok(match name {
            "write" => {
                let index = positional_arg(args)?;
                let term = key_arg(args, "term", 1)?;
                snapshots
                    .write(&test_header(index, term), sections(index))
                    .map(|info| describe(&info))
            }
            "list" => Ok(snapshots.list().iter().map(describe).collect()),
            "read" => {
                snapshots.open(Index::new(positional_arg(args)?)).and_then(|(header, sections)| {
                    let mut text = format!("revision {}\n", header.revision);
                    for section in sections {
                        let section = section?;
                        text +=
                            &format!("section {}, {} bytes\n", section.kind, section.bytes.len());
                    }
                    Ok(text)
                })
            }
            "receive" => self.receive(&snapshots, args)?,
            "finish" => {
                let incoming = self.incoming.as_mut().ok_or("no snapshot was received")?;
                incoming
                    .finish()
                    .map(|(header, _)| format!("intact: index {}\n", header.metadata.index))
            }
            "adopt" => {
                let mut incoming = self.incoming.take().ok_or("no snapshot was received")?;
                snapshots.adopt(&mut incoming).map(|info| describe(&info))
            }
            _ => return Err(format!("unknown command {name}").into()),
        })
    }

    /// Receives the first `upto` bytes of a snapshot that another member wrote, in pieces.
    fn receive(
        &mut self,
        snapshots: &SnapshotStore,
        args: &mut ArgumentConsumer<'_>,
    ) -> StorageScriptResult<Result<String>> {
        let index = positional_arg(args)?;
        let term = key_arg(args, "term", 1)?;
        let sender = open_in(&MemoryDisk::new())?.snapshots;
        let info = sender.write(&test_header(index, term), sections(index))?;
        let upto = key_arg(args, "upto", info.file_bytes)?;
        let hash = key_arg(args, "hash", info.hash)?;
        let index = Index::new(index);
        let term = Term::new(term);
        self.incoming = None;
        let mut incoming = match snapshots.receive(SnapshotFileId {
            index,
            term,
            file_bytes: info.file_bytes,
            hash,
        }) {
            Ok(incoming) => incoming,
            Err(error) => return Ok(Err(error)),
        };
        let first_offset = incoming.received_bytes();
        while incoming.received_bytes() < upto {
            let offset = incoming.received_bytes();
            let piece = sender.read_at(index, offset, 1000.min((upto - offset) as usize))?;
            if let Err(error) = incoming.write(offset, &piece) {
                return Ok(Err(error));
            }
        }
        let text = format!(
            "received {first_offset} to {} of {} bytes\n",
            incoming.received_bytes(),
            info.file_bytes
        );
        self.incoming = Some(incoming);
        Ok(Ok(text))
    }

    fn inject_fault(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> StorageScriptResult<Result<String>> {
        match name {
            "fail" => self.memory.plan(Plan::FailAt(positional_arg(args)?)),
            "stop" => self.memory.plan(Plan::StopAt(positional_arg(args)?)),
            "full" => {
                let left = args.next_pos().map(str::parse::<u64>).transpose()?;
                self.memory.set_capacity(left.map(|left| self.memory.used() + left));
            }
            _ => {
                self.opened = None;
                self.incoming = None;
                match args.take_key("seed") {
                    Some(seed) => self.memory.crash(&mut SimRng::new(Seed::new(seed.parse()?))),
                    None if name == "kill" => self.memory.kill(),
                    None => self.memory.lose(),
                }
                self.memory.plan(Plan::Nothing);
            }
        }
        Ok(Ok(String::new()))
    }

    fn change_files(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> StorageScriptResult<Result<String>> {
        if name == "ls" {
            let mut text = String::new();
            for path in self.memory.paths() {
                let len = self.memory.look(&path, <[u8]>::len)?;
                writeln!(text, "{} {len}", path.display())?;
            }
            return Ok(Ok(text));
        }
        let path = PathBuf::from(args.next_pos().ok_or("missing file name")?);
        if name == "rm" {
            self.memory.delete(&path);
            return Ok(Ok(String::new()));
        }
        let at: usize = positional_arg(args)?;
        self.memory.edit(
            &path,
            |bytes| {
                if name == "cut" { bytes.truncate(at) } else { bytes[at] ^= 1 }
            },
        )?;
        Ok(Ok(String::new()))
    }
}

fn describe(info: &SnapshotInfo) -> String {
    let SnapshotInfo { metadata, file_bytes, hash, .. } = info;
    format!(
        "snapshot {} in term {}: {file_bytes} bytes, {hash:016x}\n",
        metadata.index, metadata.term
    )
}
