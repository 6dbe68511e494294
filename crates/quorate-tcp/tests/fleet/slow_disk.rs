//! Slows down the syncs of replicas, through a library that their processes load first.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each sync takes 300 ms longer while this file exists in the working directory of a process.
pub(crate) const SLOW_DISK_MARKER: &str = "slow-disk";

const SOURCE: &str = r#"
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int file) {
    if (access("slow-disk", F_OK) == 0) usleep(300000);
    return syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }
int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }
"#;

/// Compiles the library in `dir`, and returns its path for `LD_PRELOAD`. Needs Linux.
pub(crate) fn build_library(dir: &Path) -> PathBuf {
    compile_library(dir, SOURCE)
}

/// Like [`build_library`], for any source in C.
pub(crate) fn compile_library(dir: &Path, source: &str) -> PathBuf {
    fs::write(dir.join("preload.c"), source).expect("cannot write the source");
    let arguments = ["-shared", "-fPIC", "-o", "preload.so", "preload.c"];
    let status = Command::new("cc").args(arguments).current_dir(dir).status();
    assert!(status.expect("cannot run cc").success());
    dir.join("preload.so")
}
