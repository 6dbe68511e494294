//! Finds the binary of another example.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Returns the path of an example's binary. Panics if it is missing or outdated.
///
/// `cargo test` builds all examples, unless an option selects its targets.
pub(crate) fn find(name: &str) -> PathBuf {
    let test = env::current_exe().expect("the path of this test is unknown");
    let example = test.with_file_name(format!("{name}{}", env::consts::EXE_SUFFIX));
    assert!(
        example.is_file() && !is_outdated(&example),
        "{} is missing or outdated: run `cargo build --workspace --examples`",
        example.display()
    );
    example
}

/// Returns whether a source has changed since the example was built.
fn is_outdated(example: &Path) -> bool {
    let changed = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    // Cargo lists the sources in this file.
    let list = fs::read_to_string(example.with_extension("d")).unwrap_or_default();
    list.split_whitespace().skip(1).any(|source| changed(example) < changed(source.as_ref()))
}
