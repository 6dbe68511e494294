//! Runs all calls of an inspection on corrupt files. None may panic or change a file.
//!
//! If `verify` reports nothing, a node must not refuse the directory as corrupt (`DUR-40`).

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use quorate::inspect::{InspectOptions, StateQuery};
use quorate::internals::{Instant, MachineLimits, SecretSeed, open_with_limits};
use quorate::{Config, KeyRange};
use quorate_sim::MemoryDisk;

use super::disk;

/// Inspects the directory `data` of a disk, and each snapshot file as a backup.
pub(super) fn inspect_all(original: &MemoryDisk) {
    // An inspection makes its paths absolute.
    let copy = MemoryDisk::new();
    let root = std::path::absolute(Path::new(".")).unwrap();
    for path in original.paths() {
        copy.put(&root.join(&path), &disk::read(original, &path));
    }
    copy.record();
    let mut is_verified = false;
    for path in disk::snapshots(original).into_iter().chain(["data".into()]) {
        let options = InspectOptions::new().vfs(Arc::new(copy.clone())).salvage(true);
        let Ok(inspector) = options.open(&path) else { continue };
        let mut places = 0;
        let verified = inspector.verify(|_| places += 1);
        is_verified |= path == Path::new("data") && verified.is_ok() && places == 0;
        // The files are corrupt, so any result is acceptable.
        let _ = inspector.status();
        let _ = inspector.log(.., |_| ControlFlow::Continue(()));
        let Ok(state) = inspector.state() else { continue };
        let run = |query| state.query(&query, |_| ControlFlow::Continue(()));
        for key in state.keys(.., None).unwrap().take(4) {
            let _ = run(StateQuery::Get(key.key.clone(), None));
            let _ = run(StateQuery::History(key.key));
        }
        let _ = state.locks();
        let _ = run(StateQuery::Usage(KeyRange::all(), 1));
        let _ = state.write_backup(std::io::sink());
        assert_eq!(state.diff(&state, .., None).unwrap().count(), 0);
    }
    assert_eq!(copy.take_log(), Vec::<String>::new(), "an inspection has changed a file");

    if is_verified {
        let config =
            Config::new(disk::NAME, root.join("data")).segment_bytes(64 << 10).vfs(Arc::new(copy));
        if let Err(error) =
            open_with_limits(&config, Instant::default(), MachineLimits::default(), SecretSeed(1))
        {
            assert!(!error.is_corrupt(), "verify has missed that {error}");
        }
    }
}
