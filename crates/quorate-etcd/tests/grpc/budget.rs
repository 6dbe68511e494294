//! The memory budgets for requests and responses, and the checks of progress in simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use futures_util::{FutureExt, StreamExt, stream};
use quorate_etcd::grpc::ClientConnection;
use quorate_etcd::grpc::parts::ResponseClass::{self, Stream, Unary};
use quorate_etcd::grpc::parts::{Reservation, ResponseBudget, ResponseInFlight, limit_arrival};
use tokio::time::timeout;
use tonic::Status;

const MIB: usize = 1 << 20;

/// Returns a reservation if the budget has room for it now.
fn try_reserve(
    budget: &ResponseBudget,
    connection: &ClientConnection,
    class: ResponseClass,
    bytes: usize,
) -> Option<Reservation> {
    budget.reserve(connection, class, bytes).now_or_never().flatten()
}

/// Returns the second in which the connection is closed, or `None` if it stays open for 500 s.
///
/// In the middle between two checks, which are 5 s apart, `send` records what the client has read.
async fn closed_at(connection: &ClientConnection, send: impl Fn()) -> Option<u64> {
    let start = tokio::time::Instant::now();
    let mut pause = Duration::from_millis(2_500);
    for _ in 0..100 {
        if timeout(pause, connection.stalled()).await.is_ok() {
            return Some(start.elapsed().as_secs());
        }
        send();
        pause = Duration::from_secs(5);
    }
    None
}

#[test]
fn one_connection_cannot_take_the_whole_budget() {
    let budget = ResponseBudget::default();
    let greedy = ClientConnection::default();
    let other = ClientConnection::default();
    let reserve = |connection| try_reserve(&budget, connection, Unary, MIB);
    let held: Vec<_> = (0..100).map_while(|_| reserve(&greedy)).collect();
    assert_eq!(held.len(), 16);
    assert!(reserve(&other).is_some());
}

#[test]
fn a_response_above_the_budget_runs_alone_among_the_large_ones() {
    let budget = ResponseBudget::default();
    let one = ClientConnection::default();
    let other = ClientConnection::default();
    let reserve = |connection, bytes| try_reserve(&budget, connection, Unary, bytes);
    let large = reserve(&one, 5 * MIB).unwrap();
    assert!(reserve(&other, 900 * MIB).is_none());
    drop(large);
    let _huge = reserve(&other, 900 * MIB).unwrap();
    assert!(reserve(&one, 5 * MIB).is_none());
    assert!(reserve(&other, MIB).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_delays_no_other_response_may_be_slow_and_pause_a_stream() {
    for (class, bytes, bytes_per_check, expected) in [
        (Stream, MIB, 0, None),
        (Stream, 5 * MIB, 0, None),
        (Unary, 900 * MIB, 0, Some(20)),
        (Unary, 900 * MIB, 1, None),
    ] {
        let budget = ResponseBudget::default();
        let connection = ClientConnection::default();
        let reservation = try_reserve(&budget, &connection, class, bytes).unwrap();
        let response = ResponseInFlight::start(reservation);
        let closed = closed_at(&connection, || response.record_sent(bytes_per_check)).await;
        assert_eq!(closed, expected, "{class:?} with {bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_delays_another_response_must_read_a_mebibyte_each_second() {
    // In the last case, the client reads only responses of another class.
    for (huge_bytes, small_bytes, expected) in
        [(5 * MIB - 1, 1, Some(10)), (5 * MIB, 1, None), (0, 5 * MIB, Some(10))]
    {
        let budget = ResponseBudget::default();
        let one = ClientConnection::default();
        let other = ClientConnection::default();
        let [huge, small] = [900 * MIB, MIB].map(|bytes| {
            ResponseInFlight::start(try_reserve(&budget, &one, Unary, bytes).unwrap())
        });
        let mut waiting = Box::pin(budget.reserve(&other, Unary, 5 * MIB));
        assert!((&mut waiting).now_or_never().is_none());
        let send = || {
            huge.record_sent(huge_bytes);
            small.record_sent(small_bytes);
        };
        assert_eq!(closed_at(&one, send).await, expected, "{huge_bytes} and {small_bytes}");
    }
}

/// Starts a call whose bytes arrive in two pieces. Returns its body, or the refusal.
fn arrive(
    member: &Arc<AtomicUsize>,
    connection: &ClientConnection,
    len: usize,
) -> Result<Body, Status> {
    let pieces = [vec![0; 9], vec![0; len - 9]].map(Ok::<_, Status>);
    let mut request = Request::new(Body::from_stream(stream::iter(pieces)));
    request.extensions_mut().insert(connection.clone());
    let mut data = limit_arrival(request, member).into_body().into_data_stream();
    for _ in 0..2 {
        let piece = data.next().now_or_never().flatten().unwrap();
        piece.map_err(|error| Status::from_error(error.into()))?;
    }
    Ok(Body::new(data))
}

#[test]
fn large_requests_have_a_limit_for_each_connection_and_for_all() {
    let member = Arc::default();
    let connections = <[ClientConnection; 5]>::default();
    let fill = |connection| {
        (0..99).map_while(|_| arrive(&member, connection, MIB).ok()).collect::<Vec<_>>()
    };
    let calls = connections.each_ref().map(fill);
    assert_eq!(calls.each_ref().map(Vec::len), [32, 32, 32, 32, 1]);
    let refusal = arrive(&member, &connections[4], MIB).unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: too many requests");
    assert!(arrive(&member, &connections[0], 32 << 10).is_ok(), "a small request is exempt");
    drop(calls);
    assert_eq!(member.load(Ordering::Relaxed), 0);
}
