//! `jobs --via clients`: remote workers of quorate, and with `--redis` those of a stream of Redis.
//!
//! Each worker adds a job, claims one and acknowledges it, in a loop. For Redis, these are `XADD`,
//! `XREADGROUP` and `XACK`, with `appendfsync always` and a connection for each worker. Both
//! servers sync each of the three writes before they respond. The work differs in these points:
//!
//! - The connections of Redis have no TLS, and Redis takes no snapshots and rewrites no file.
//! - An acknowledged entry stays in the stream. quorate deletes the job, and keeps its history.
//! - A consumer of Redis has no session and no token, so it can acknowledge any entry.
//! - quorate records each response, so that a client can repeat a write after a lost connection.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use bytes::Bytes;
use quorate::Store;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::generator::{self, ClientResult, number, random_value};
use super::{ChildProcess, ClientBench, receive_with_cpu};
use crate::BoxResult;
use crate::args::LoadOptions;
use crate::cluster::cluster_dir;
use crate::jobs::{QUEUE, TTL, WORKERS, do_job};
use crate::processes::own_command;

/// The workload name that makes this program run as the process of the workers.
pub(crate) const WORKER_WORKLOAD: &str = "worker-process";

/// The name of the consumer group.
const GROUP: &str = "workers";

/// Measures the workers of a stream, each time with a new server from the program `redis`.
pub(super) fn measure_redis(options: &LoadOptions, redis: &Path) -> BoxResult<()> {
    let bench = ClientBench { options, etcd: None };
    let dir = cluster_dir(options);
    for workers in options.concurrency(&[WORKERS]) {
        for _ in 0..options.repeat {
            // The directory exists only if an earlier run has left it.
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir_all(&dir)?;
            let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
            let mut command = Command::new(redis);
            command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
            command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
            command.args(["--auto-aof-rewrite-percentage", "0", "--dir"]).arg(&dir);
            let mut server = ChildProcess::start(&mut command)?;
            while !server.receive_line()?.contains("Ready to accept connections") {}

            let mut task = bench.task("jobs", (workers, workers))?;
            task["redis"] = json!(address.to_string());
            let mut clients = ChildProcess::start(&mut own_command(options, WORKER_WORKLOAD)?)?;
            clients.send(&task)?;
            let result = receive_with_cpu(&mut clients, &[server.child.id()])?;
            let mut record = bench.record("jobs", (workers, workers), &result);
            record.set("peer", "redis");
            record.set("members", 1);
            record.print();
            drop(server);
            fs::remove_dir_all(&dir)?;
        }
    }
    Ok(())
}

/// Runs the workers that the first line of the input describes.
pub(crate) fn run_workers() -> ClientResult<()> {
    generator::run_task(async |task| match task["redis"].as_str() {
        Some(address) => run_redis_workers(&task, address).await,
        None => run_store_workers(&task).await,
    })
}

async fn run_store_workers(task: &Value) -> ClientResult<Value> {
    let value = Bytes::from(random_value(task)?);
    let mut workers = Vec::new();
    for store in generator::connect::<Store>(task, number(task, "concurrency")?).await? {
        workers.push((store.queue(QUEUE), store.session(TTL).await?));
    }
    generator::measure(task, workers, move |worker| {
        let (queue, session) = (*worker).clone();
        let value = value.clone();
        async move {
            let length = value.len();
            let enqueue = queue.enqueue(value);
            check(do_job(queue, session, enqueue).await? == length)
        }
    })
    .await
}

async fn run_redis_workers(task: &Value, address: &str) -> ClientResult<Value> {
    let value = Arc::new(random_value(task)?);
    let mut workers = Vec::new();
    let create = ["XGROUP", "CREATE", QUEUE, GROUP, "$", "MKSTREAM"].map(str::as_bytes);
    RedisConnection::open(address).await?.request(&create).await?;
    for name in 0..number(task, "concurrency")? {
        workers.push((name.to_string(), Mutex::new(RedisConnection::open(address).await?)));
    }
    generator::measure(task, workers, move |worker| {
        let value = Arc::clone(&value);
        async move {
            let name = &*worker.0;
            let mut redis = worker.1.lock().await;
            redis.request(&[b"XADD", QUEUE.as_bytes(), b"*", b"value", &value]).await?;
            // Each worker adds an entry before it reads one, so no read has to block.
            let read = ["XREADGROUP", "GROUP", GROUP, name, "COUNT", "1", "STREAMS", QUEUE, ">"];
            let entry = redis.request(&read.map(str::as_bytes)).await?;
            let [_stream, id, _field, claimed] = &entry[..] else { return check(false) };
            let acked = redis.request(&[b"XACK", QUEUE.as_bytes(), GROUP.as_bytes(), id]).await?;
            check(claimed.len() == value.len() && acked == [b"1"])
        }
    })
    .await
}

fn check(is_correct: bool) -> ClientResult<()> {
    if is_correct { Ok(()) } else { Err("wrong response".into()) }
}

/// A connection with the protocol RESP2.
struct RedisConnection(BufReader<TcpStream>);

impl RedisConnection {
    async fn open(address: &str) -> ClientResult<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        Ok(Self(BufReader::new(socket)))
    }

    /// Sends a command, and returns the strings and numbers of its response without their nesting.
    async fn request(&mut self, words: &[&[u8]]) -> ClientResult<Vec<Vec<u8>>> {
        let mut command = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            command.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        self.0.write_all(&command).await?;
        let mut missing = 1_usize;
        let mut parts = Vec::new();
        while missing > 0 {
            let mut line = String::new();
            self.0.read_line(&mut line).await?;
            match line.trim_end().split_at_checked(1) {
                Some(("*", count)) => missing += count.parse::<usize>()?,
                Some(("+" | ":", text)) => parts.push(text.into()),
                Some(("$", length)) => {
                    let mut bytes = vec![0; length.parse::<usize>()? + 2];
                    self.0.read_exact(&mut bytes).await?;
                    bytes.truncate(bytes.len() - 2);
                    parts.push(bytes);
                }
                _ => return Err(format!("Redis has responded with {line:?}").into()),
            }
            missing -= 1;
        }
        Ok(parts)
    }
}
