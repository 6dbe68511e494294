//! Passwords, tokens, errors and routes, without a member.

use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use prost_reflect::DescriptorPool;
use quorate::ErrorKind;
use quorate_etcd::grpc::ClientConnection;
use quorate_etcd::grpc::parts::{PasswordHasher, TokenUses, status};
use quorate_etcd::json::ROUTES;
use quorate_etcd::proto::DESCRIPTORS;
use tokio::sync::RwLock;
use tonic::Code;

use super::harness::PATIENCE;

#[test]
fn logins_are_limited_for_each_connection_and_for_the_member() {
    let hasher = PasswordHasher::new(4);
    let connections: [ClientConnection; 9] = Default::default();
    let fill =
        |connection| std::iter::from_fn(|| hasher.admit_login(connection).ok()).collect::<Vec<_>>();
    let permits = connections.each_ref().map(fill);
    assert_eq!(permits.each_ref().map(Vec::len), [128, 128, 128, 128, 128, 128, 128, 128, 0]);
    drop(permits);
    assert_eq!(fill(&connections[8]).len(), 128);
}

/// The runtime of this test has one thread, which the work must not block.
#[tokio::test]
async fn cancelled_logins_keep_their_threads_until_the_work_ends_and_delay_no_new_password() {
    let hasher = PasswordHasher::new(4);
    let connection = ClientConnection::default();
    let permit = hasher.admit_login(&connection).unwrap();
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write().await;
    let processors = std::thread::available_parallelism().unwrap();
    for _ in 0..=processors.get() {
        let gate = Arc::clone(&gate);
        assert!(permit.run(move || drop(gate.blocking_read())).now_or_never().is_none());
    }
    // A cancelled call drops its work, unless the work has a thread.
    assert_eq!(Arc::strong_count(&gate) - 1, (processors.get() / 2).max(1));
    let hash = tokio::time::timeout(PATIENCE, hasher.hash("a", "")).await;
    assert!(hash.unwrap().unwrap().starts_with(b"$2a$04$"));
    drop(closed);
    assert!(!permit.verify(b"", b"").await.unwrap());
}

#[test]
fn each_use_extends_a_token() {
    let mut uses = TokenUses::default();
    for now_ms in (99..1_000).step_by(99) {
        assert!(uses.extend(now_ms - 1, [2; 32], now_ms - 1, 100));
        assert!(uses.extend(now_ms, [1; 32], 0, 100), "at {now_ms}");
    }
    assert!(!uses.extend(990, [3; 32], 0, 100), "never used");
    assert!(!uses.extend(1_090, [1; 32], 0, 100));
    assert!(!uses.extend(1_091, [1; 32], 0, 100), "a failed use extends nothing");
}

#[test]
fn two_full_tables_forget_the_uses_in_the_older_one() {
    const TABLE_TOKENS: u32 = 100_000;
    let mut uses = TokenUses::default();
    let mut extend = |now_ms, number: u32| {
        let mut token = [0; 32];
        token[..4].copy_from_slice(&number.to_le_bytes());
        uses.extend(now_ms, token, 0, 100)
    };
    assert!((0..=2 * TABLE_TOKENS).all(|number| extend(1, number)));
    assert_eq!([TABLE_TOKENS - 1, TABLE_TOKENS].map(|number| extend(100, number)), [false, true]);
}

#[test]
fn a_lost_value_is_reported_with_its_key() {
    let error = || quorate::Error::new(ErrorKind::Corrupt, "cannot read \"k\"");
    for status in [error(), error().with_unknown_outcome()].map(status) {
        assert_eq!((status.code(), status.message()), (Code::DataLoss, "cannot read \"k\""));
    }
}

#[test]
fn each_call_that_has_a_route_in_etcd_has_one() {
    let mut missing = Vec::new();
    for service in DescriptorPool::decode(DESCRIPTORS).unwrap().services() {
        let paths =
            service.methods().map(|method| format!("/{}/{}", service.full_name(), method.name()));
        missing.extend(paths.filter(|path| ROUTES.iter().all(|(_, routed)| routed != path)));
    }
    missing.retain(|path| !path.starts_with("/grpc.health."));
    assert_eq!(missing, ["/etcdserverpb.KV/RangeStream"]);
}

/// The library is not compiled with `cfg(test)`, so Cargo would not run its unit tests.
#[test]
fn the_library_has_no_unit_tests() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let modules = ["database", "grpc", "json", "proto.rs", "request_body.rs", "v2"];
    let mut paths = Vec::from(modules.map(|name| source.join(name)));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else {
            assert!(!std::fs::read_to_string(&path).unwrap().contains("cfg(test)"), "{path:?}");
        }
    }
}
