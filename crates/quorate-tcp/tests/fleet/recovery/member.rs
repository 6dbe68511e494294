//! The process of a member. It replies with a number to each line of its input.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate::{Access, Config, Node, Op, Store};
use quorate_tcp::{TcpTransport, Tls};

use super::TIMEOUT;

/// The environment variable that makes the test program a member. It has a setting in each line.
pub(super) const SETTINGS_VARIABLE: &str = "QUORATE_TEST_RECOVERING_MEMBER";

/// Separates a reply from the output of the test harness.
pub(super) const REPLY_MARK: &str = "reply: ";

const VALUE_BYTES: usize = 4_000;

/// The number of keys that the steady writes overwrite.
const BUSY_KEYS: u64 = 25_000;

/// Runs a member if this process was started as one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the other tests of this module start it as a process"]
async fn run() {
    let Ok(settings) = std::env::var(SETTINGS_VARIABLE) else { return };
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let settings = Vec::from_iter(settings.lines());
    let [name, budget, address, port, client_port, seeds, members, clients] = settings[..] else {
        panic!("invalid settings of a member: {settings:?}");
    };
    let config = Config::new(name, "data").address(address).seeds(seeds.split(','));
    let mut config = config.bootstrap_if_all_empty(true);
    if let Ok(budget) = budget.parse() {
        config = config.memory_bytes(budget);
    }

    let [certificate, key] = ["pem", "key"].map(|end| format!("{members}/{name}.{end}"));
    let tls = Tls::from_pem_files(format!("{members}/ca.pem"), certificate, key).unwrap();
    let for_clients = tls.for_clients(format!("{clients}/ca.pem")).unwrap();
    let node = Node::open(config, TcpTransport::bind(port, tls).unwrap()).await.unwrap();
    let _listener =
        quorate_tcp::serve_clients(&node, client_port, for_clients, |_| Some(Access::all()))
            .unwrap();

    let store = node.store();
    let slowest = Arc::<Mutex<Option<Duration>>>::default();
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let (request, bytes) = line.split_once(' ').unwrap_or((&line, "0"));
        let values = bytes.parse::<u64>().unwrap() / VALUE_BYTES as u64;
        let mut reply = 0;
        match request {
            "ready" => node.wait_ready(TIMEOUT).await.unwrap(),
            "leads" => reply = (node.status().raft.leader == Some(node.id())).into(),
            "catch-up" => catch_up(&store).await,
            "fill" => fill(&store, values).await,
            "write" => drop(tokio::spawn(write(store.clone(), values, Arc::clone(&slowest)))),
            "slowest" => reply = slowest.lock().take().unwrap_or(TIMEOUT).as_millis(),
            _ => panic!("unknown request: {line}"),
        }
        println!("{REPLY_MARK}{reply}");
    }
}

/// Waits until linearizable reads no longer wait for a backlog.
async fn catch_up(store: &Store) {
    let mut prompt_reads = 0;
    while prompt_reads < 10 {
        let read = store.get("any").timeout(Duration::from_millis(250)).await;
        prompt_reads = if read.is_ok() { prompt_reads + 1 } else { 0 };
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn fill(store: &Store, values: u64) {
    for first in (0..values).step_by(50) {
        let put = |number| Op::put(format!("data/{number}"), vec![7; VALUE_BYTES]);
        let puts = Vec::from_iter((first..first + 50).map(put));
        store.txn().then(puts).timeout(TIMEOUT).await.unwrap();
    }
}

/// Starts writes at a fixed rate, however long they take. A failure counts as the longest time.
async fn write(store: Store, per_second: u64, slowest: Arc<Mutex<Option<Duration>>>) {
    let mut interval = tokio::time::interval(Duration::from_nanos(1_000_000_000 / per_second));
    for number in (0..BUSY_KEYS).cycle() {
        interval.tick().await;
        let put = store.put(format!("data/{number}"), vec![7; VALUE_BYTES]);
        let slowest = Arc::clone(&slowest);
        tokio::spawn(async move {
            let start = Instant::now();
            let latency = put.await.map_or(TIMEOUT, |_| start.elapsed());
            let mut slowest = slowest.lock();
            *slowest = slowest.max(Some(latency));
        });
    }
}
