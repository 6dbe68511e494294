//! Logs the events of three members, and serves their metrics to Prometheus.
//!
//! ```sh
//! cargo run --release --features metrics --example metrics                     # one request
//! cargo run --release --features metrics --example metrics -- 127.0.0.1:9464   # until Ctrl-C
//! ```
//!
//! The application installs a subscriber for the events and a recorder for the metrics. The nodes
//! need no configuration. `docs/reference/metrics.md` lists all events and metrics.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a program, which uses threads, a clock, files and the terminal"
)]

mod recorder;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use quorate::{Config, LocalNetwork, Node};

use self::recorder::TextRecorder;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// How long to write. This is longer than a second, the interval at which nodes publish metrics.
const WRITE_DURATION: Duration = Duration::from_millis(1_500);

/// How long a client may take to send its request or to receive the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a request, in bytes.
const MAX_REQUEST_BYTES: u64 = 8 << 10;

fn main() -> ExitCode {
    match run(std::env::args().nth(1).as_deref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(address: Option<&str>) -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(io::stderr).log_internal_errors(false).init();
    let metrics = TextRecorder::default();
    metrics::set_global_recorder(metrics.clone())?;
    let serves_forever = address.is_some();
    let listener = TcpListener::bind(address.unwrap_or("127.0.0.1:0"))?;

    let root = tempfile::tempdir()?;
    let network = LocalNetwork::new();
    let mut nodes = Vec::new();
    for name in NAMES {
        let config = Config::new(name, root.path().join(name)).seeds(NAMES);
        nodes.push(Node::open(config.bootstrap_if_all_empty(true), network.endpoint()).wait()?);
    }
    let started = Instant::now();
    for (node, number) in nodes.iter().cycle().zip(0_u32..) {
        node.store().put(format!("keys/{}", number % 100), "value").wait()?;
        if started.elapsed() >= WRITE_DURATION {
            break;
        }
    }

    let address = listener.local_addr()?;
    println!("the metrics are at http://{address}/metrics");
    if serves_forever {
        // Serve one client at a time. A client that is too slow is disconnected.
        for client in listener.incoming() {
            if let Err(error) = client.and_then(|client| respond(&client, &metrics)) {
                eprintln!("a request failed: {error}");
            }
        }
    }

    // Without an address, the program requests its own metrics once, and prints some of them.
    let server = thread::spawn(move || {
        let (client, _) = listener.accept()?;
        respond(&client, &metrics)
    });
    let text = request(address)?;
    server.join().map_err(|_| "the server has panicked")??;
    for line in text.lines().filter(|line| line.contains("member=\"a\"") && !line.contains("le=")) {
        println!("{line}");
    }

    for node in nodes {
        node.close(Duration::from_secs(5)).wait()?;
    }
    Ok(())
}

/// Reads an HTTP request, and responds with the metrics whatever its path is.
fn respond(mut client: &TcpStream, metrics: &TextRecorder) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let request = BufReader::new(client.take(MAX_REQUEST_BYTES)).lines();
    for line in request {
        // An empty line ends the request.
        if line?.is_empty() {
            break;
        }
    }
    let text = metrics.render();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close";
    write!(client, "{head}\r\nContent-Length: {}\r\n\r\n{text}", text.len())
}

/// Requests the metrics, as Prometheus does.
fn request(address: SocketAddr) -> io::Result<String> {
    let mut server = TcpStream::connect(address)?;
    server.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    write!(server, "GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    server.read_to_string(&mut text)?;
    Ok(text)
}
