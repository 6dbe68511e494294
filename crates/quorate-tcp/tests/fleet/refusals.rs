//! The operating system refuses a thread, or the sync of a directory.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use quorate_tcp::internals::{HostResolver, ProcessCluster, TestAuthority, reserve_address};

use crate::binary;
use crate::slow_disk::compile_library;

/// The calls fail while a file exists in the working directory of the process.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sys/syscall.h>
#include <unistd.h>

int pthread_create(void *thread, void *attributes, void *run, void *argument) {
    int (*create)(void *, void *, void *, void *) = dlsym(RTLD_NEXT, "pthread_create");
    return access("no-threads", F_OK) == 0 ? EAGAIN : create(thread, attributes, run, argument);
}

int fsync(int file) {
    if (access("no-syncs", F_OK) != 0) return syscall(SYS_fsync, file);
    errno = EIO;
    return -1;
}
"#;

const NAME: &str = "store-0";

/// Starts a cluster of one replica, which keeps few values in memory.
fn start(cluster: &mut ProcessCluster, authority: &TestAuthority) {
    authority.issue(NAME, 2100);
    let operators = TestAuthority::new();
    fs::copy(operators.dir().join("ca.pem"), authority.dir().join("operators.pem")).unwrap();
    let address = reserve_address();
    let settings = format!(
        "address={address} seeds={address} voters=1 bootstrap_if_all_empty=true memory_bytes=8MiB"
    );
    let settings = Vec::from_iter(settings.split(' ').map(str::to_owned));
    let mut command = binary::command("replica", NAME, &settings, authority.dir());
    command.env("LD_PRELOAD", compile_library(cluster.root(), SOURCE));
    cluster.start(NAME, command);
}

/// Sends a command, and returns the first line of its result.
fn run(cluster: &mut ProcessCluster, command: &str) -> String {
    cluster.process(NAME).send_line(command);
    let (verb, _) = command.split_once(' ').unwrap();
    loop {
        let output = cluster.next_output(Duration::from_secs(30)).unwrap();
        let line = output.line.expect("the replica has exited");
        if line.starts_with(verb) {
            return line;
        }
    }
}

/// DUR-32
#[test]
fn a_replica_at_its_limit_of_threads_reads_values_from_the_disk_and_closes() {
    let authority = TestAuthority::new();
    let mut cluster = ProcessCluster::new();
    start(&mut cluster, &authority);
    let value = "v".repeat(100_000);
    for number in 0..80 {
        assert!(run(&mut cluster, &format!("put k{number} {value}")).contains("revision"));
    }
    fs::write(cluster.dir(NAME).join("no-threads"), "").unwrap();
    for _ in 0..2 {
        assert_eq!(run(&mut cluster, "range k"), "range k: 80 keys");
    }
    cluster.process(NAME).wait_for("cannot start a thread that reads values");
    assert!(run(&mut cluster, "put k v").contains("revision"));
    cluster.stop(NAME);
}

/// DUR-32
#[test]
fn a_lookup_fails_without_a_thread_and_the_next_one_succeeds() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let resolver =
        HostResolver::new(&format!("localhost:{}", listener.local_addr().unwrap().port()));
    let connect = |stack_bytes| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().thread_stack_size(stack_bytes).build().unwrap();
        runtime.block_on(resolver.connect()).map(drop)
    };
    let error = connect(usize::MAX / 4 * 3).unwrap_err();
    assert!(error.to_string().contains("cannot start a thread"), "{error}");
    connect(1 << 20).unwrap();
}

#[test]
fn a_failed_sync_of_a_new_directory_is_reported_as_a_sync() {
    let authority = TestAuthority::new();
    let mut cluster = ProcessCluster::new();
    let dir = cluster.dir(NAME);
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("no-syncs"), "").unwrap();
    start(&mut cluster, &authority);
    let (_, log) = cluster.take(NAME).wait();
    assert!(log.contains("cannot sync the parent of") && !log.contains("cannot create"), "{log}");
    assert!(!dir.join("data").exists(), "the next start would not repeat the sync");
}
