//! The layout of the data directory.

use std::fs;
use std::path::Path;

use quorate_tcp::internals::ProcessSignal;

use super::harness::{MemberAddresses, READY, keys, put};

pub fn names_in(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn only_the_directory_member_counts() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let data = dir.path().join("a.etcd");
    fs::create_dir(&data).unwrap();
    for name in ["config", "identity", "join.tmp"] {
        fs::write(data.join(name), "").unwrap();
    }
    let (program, channel) = member.start_ready(dir.path(), "");
    put(&channel, "a", 0).await;
    program.stop_with(ProcessSignal::Terminate);
    assert_eq!(names_in(&data), ["config", "identity", "join.tmp", "member"]);
    for name in ["snap", "wal"] {
        assert!(names_in(&data.join("member").join(name)).iter().any(|file| file.contains(name)));
    }

    fs::rename(data.join("member"), data.join("member.old")).unwrap();
    let (program, channel) = member.start_ready(dir.path(), "");
    assert!(keys(&channel).await.is_empty());
    program.stop_with(ProcessSignal::Terminate);

    fs::remove_dir_all(data.join("member")).unwrap();
    fs::rename(data.join("member.old"), data.join("member")).unwrap();
    let (_program, channel) = member.start_ready(dir.path(), "");
    assert_eq!(keys(&channel).await, ["a"]);
}

#[test]
fn a_separate_log_without_its_member_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let mut program = member.start(dir.path(), "--wal-dir log");
    program.wait_for(READY);
    program.stop_with(ProcessSignal::Terminate);
    fs::remove_dir_all(dir.path().join("a.etcd/member")).unwrap();
    member.start(dir.path(), "--wal-dir log").fails_with("identity is missing, but");
}

#[tokio::test]
async fn a_member_directly_in_the_data_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    member.start_ready(dir.path(), "").0.stop_with(ProcessSignal::Terminate);
    let inner = dir.path().join("a.etcd/member");
    let flags = "--data-dir a.etcd/member";
    member.start(dir.path(), flags).fails_with("contains the snapshots of a member");
    fs::rename(inner.join("snap"), inner.join("snapshots")).unwrap();
    fs::remove_file(inner.join("identity")).unwrap();
    member.start(dir.path(), flags).fails_with("contains the snapshots of a member");
}
