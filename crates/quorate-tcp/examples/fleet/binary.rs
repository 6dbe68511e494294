//! Finds or builds the binary of another example.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the path of an example's binary, and builds it first if it is missing or outdated.
///
/// `cargo test` has built the examples, and their binary is used as it is: another build could
/// select other features and compile the library again. `cargo test --example NAME` builds
/// no other example.
pub(crate) fn build(name: &str) -> PathBuf {
    let test = env::current_exe().expect("the path of this test is unknown");
    // target/PROFILE/examples/fleet-HASH
    let folder = test.ancestors().nth(2).expect("this test is not in target/PROFILE/examples");
    let profile = match folder.file_name().and_then(|name| name.to_str()) {
        Some("debug") | None => "dev",
        Some(name) => name,
    };
    let example = folder.join("examples").join(format!("{name}{}", env::consts::EXE_SUFFIX));
    if is_fresh(&example) {
        return example;
    }
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["build", "--example", name, "--profile", profile, "--quiet"])
        .arg("--manifest-path")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml"))
        .output()
        .expect("cannot start cargo");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cannot build the example:\n{errors}");
    assert!(example.is_file(), "{} does not exist after the build", example.display());
    example
}

/// Returns whether the binary is newer than all its sources, which `cargo` lists in a `.d` file.
fn is_fresh(binary: &Path) -> bool {
    let changed = |path: &Path| fs::metadata(path).and_then(|file| file.modified());
    let Ok(built) = changed(binary) else { return false };
    let list = fs::read_to_string(binary.with_extension("d")).unwrap_or_default();
    let Some((_, sources)) = list.trim_end().split_once(": ") else { return false };
    let lock = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../Cargo.lock");
    let mut parts = sources.split(' ').map(Path::new).chain([lock.as_path()]);
    parts.all(|part| changed(part).is_ok_and(|at| at <= built))
}
