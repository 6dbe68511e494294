//! Three members in one process import a directory, lose their Raft leader and verify their data.
//!
//! ```sh
//! cargo run --release --example quickstart            # imports the folder src of this repository
//! cargo run --release --example quickstart -- DIR
//! ```
//!
//! The members write real logs, sync them before every acknowledgement, and hold real elections.
//! Only the network is replaced by function calls ([`LocalNetwork`]).
//!
//! 1. Every regular file under DIR becomes a key. The key is its path, and the value its content.
//!    32 callers put the files through all three members.
//! 2. Halfway through the import, the Raft leader is dropped without warning. As after the crash of
//!    a process, the network reports that it is gone. So the others elect a new leader at once, and
//!    the callers of the lost member use the next member. If a whole machine vanished, the others
//!    would first wait for an election timeout.
//! 3. The lost member is opened again and catches up.
//! 4. All keys are read from every member and compared with the files.
#![allow(
    clippy::disallowed_methods,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a program, which uses threads, files, a clock and the terminal, and refers to its \
              three members as 0 to 2"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use quorate::{Config, ErrorKind, KeyRange, LocalNetwork, Node, RaftRole, Store};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const NAMES: [&str; 3] = ["a", "b", "c"];
const CALLERS: usize = 32;
/// The size of the largest file to import. By default, a member accepts slightly larger writes.
const MAX_VALUE_BYTES: u64 = 900 << 10;
/// How long to wait for a member that has to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

fn main() -> Result<(), BoxError> {
    let dir = env::args_os().nth(1).map_or_else(|| PathBuf::from("src"), PathBuf::from);
    let files = read_files(&dir)
        .map_err(|error| format!("cannot read {}: {error}: pass a directory", dir.display()))?;
    println!("importing {} files under {} into three members", files.len(), dir.display());

    let network = LocalNetwork::new();
    let data = tempfile::tempdir()?;
    let open = |name| {
        let config =
            Config::new(name, data.path().join(name)).seeds(NAMES).bootstrap_if_all_empty(true);
        // A low count, so that even a small import causes snapshots.
        Node::open(config.snapshot_count(500), network.endpoint()).wait()
    };
    let mut nodes = NAMES.map(&open).into_iter().collect::<quorate::Result<Vec<_>>>()?;
    // The cluster survives the loss of a member once all three vote.
    for node in &nodes {
        node.wait_ready(CATCH_UP_TIMEOUT).wait()?;
    }

    let started = Instant::now();
    let lost = import(&files, &mut nodes)?;
    println!("imported all files in {:.2} s", started.elapsed().as_secs_f64());

    let started = Instant::now();
    nodes.insert(lost, open(NAMES[lost])?);
    catch_up(&nodes[lost].store())?;
    println!("{} is open again, and has caught up after {:.0?}", NAMES[lost], started.elapsed());

    for node in &nodes {
        compare(&node.store(), &files)?;
        let status = node.status();
        println!(
            "{}, {}: all {} keys are as imported",
            status.name, status.raft.role, status.store.keys
        );
    }
    Ok(())
}

/// Reads the regular files under a directory. Skips those that are too large or not readable.
fn read_files(dir: &Path) -> std::io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let kind = entry.file_type()?;
        if kind.is_dir() {
            match read_files(&path) {
                Ok(mut inner) => files.append(&mut inner),
                Err(error) => println!("  skipped {}: {error}", path.display()),
            }
        } else if kind.is_file() && fs::metadata(&path)?.len() <= MAX_VALUE_BYTES {
            let key = path.as_os_str().as_encoded_bytes().to_vec();
            match fs::read(&path) {
                Ok(content) => {
                    files.insert(key, content);
                }
                Err(error) => println!("  skipped {}: {error}", path.display()),
            }
        }
    }
    Ok(files)
}

/// Imports the files with concurrent callers. Drops the Raft leader halfway, and returns its index.
fn import(files: &BTreeMap<Vec<u8>, Vec<u8>>, nodes: &mut Vec<Node>) -> Result<usize, BoxError> {
    let stores: Vec<Store> = nodes.iter().map(Node::store).collect();
    let all = files.iter().collect::<Vec<_>>();
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        let (sender, results) = channel();
        for caller in 0..CALLERS {
            let all = &all;
            let next = &next;
            let stores = &stores;
            let sender = sender.clone();
            scope.spawn(move || {
                while let Some((key, value)) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if sender.send(put(stores, caller, key, value)).is_err() {
                        break; // another caller failed
                    }
                }
            });
        }
        drop(sender);

        for result in results.iter().take(all.len() / 2) {
            result?;
        }
        let leads = |node: &Node| node.status().raft.role == RaftRole::Leader;
        let leader = nodes.iter().position(leads).unwrap_or_default();
        println!(
            "halfway: dropping {} without warning, which closes its connections",
            NAMES[leader]
        );
        let started = Instant::now();
        drop(nodes.remove(leader));
        catch_up(&nodes[0].store())?;
        println!("  there is another Raft leader after {:.2?}", started.elapsed());

        for result in &results {
            result?;
        }
        Ok(leader)
    })
}

/// Puts a value, and retries through the next member after an error.
///
/// The error tells whether the write was applied. If its outcome is unknown, repeat a write only if
/// that does no harm. It does no harm here, because the key gets the same value again. In other
/// cases, read the key first.
fn put(stores: &[Store], caller: usize, key: &[u8], value: &[u8]) -> quorate::Result<()> {
    let mut member = caller;
    loop {
        match stores[member % stores.len()].put(key, value).wait() {
            Err(error) if error.is_invalid() || error.kind() == ErrorKind::Halted => {
                return Err(error);
            }
            Err(_) => member += 1,
            Ok(_) => return Ok(()),
        }
    }
}

/// Waits until a member has applied every acknowledged write, as every linearizable read does.
fn catch_up(store: &Store) -> quorate::Result<()> {
    store.get("any key will do").timeout(CATCH_UP_TIMEOUT).wait()?;
    Ok(())
}

/// Compares all keys of a member with the files.
fn compare(store: &Store, files: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<(), BoxError> {
    let mut expected = files.iter();
    for chunk in store.chunks(KeyRange::all()).wait()? {
        for kv in chunk? {
            let file = expected.next().map(|(key, value)| (key.as_slice(), value.as_slice()));
            if file != Some((kv.key(), kv.value())) {
                return Err(format!("{} is not as imported", kv.key().escape_ascii()).into());
            }
        }
    }
    if let Some((missing, _)) = expected.next() {
        return Err(format!("{} is missing", missing.escape_ascii()).into());
    }
    Ok(())
}
