//! A process with several workers. Each has its own connection, as if it were a process.
//!
//! The workers print what they have done, for the ledger. After the line `stall` in the input, the
//! next holder of the lock waits for the line `continue` before it writes again. The process stops
//! at the end of its input.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate::{Op, Session, Store};
use quorate_tcp::Tls;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Fallible;

/// The number of workers in a process.
pub(crate) const WORKERS: usize = 10;
/// The time that a job takes, and the time between the two writes of a holder of the lock.
const JOB_TIME: Duration = Duration::from_millis(100);
const LOCK_TIME: Duration = Duration::from_millis(5);
/// The pause after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[tokio::main(worker_threads = 2)]
pub(crate) async fn run(args: &[String]) -> Fallible<()> {
    let [seeds, members_dir, clients_dir] = args else {
        return Err(format!("invalid arguments of the workers: {args:?}").into());
    };
    let [certificate, key] = ["pem", "key"].map(|end| format!("{clients_dir}/worker.{end}"));
    let tls = Tls::from_pem_files(format!("{members_dir}/ca.pem"), certificate, key)?;
    let stall = watch::Sender::new(false);
    let workers = (0..WORKERS).map(async |number| {
        let connect = quorate_tcp::connect(seeds.split(','), tls.clone());
        let store = connect.timeout(Duration::from_secs(60)).await?;
        work(&store, number, &stall).await
    });
    let commands = async {
        let mut lines = BufReader::new(stdin()).lines();
        while let Some(line) = lines.next_line().await? {
            stall.send_replace(line == "stall");
        }
        Ok(())
    };
    tokio::select! {
        failed = try_join_all(workers) => {
            eprintln!("{}", failed.expect_err("the workers never end"));
            // The runtime would wait for the read of the input.
            std::process::exit(1)
        }
        ended = commands => ended,
    }
}

/// Does jobs and uses the lock, with a new session whenever the previous one is lost.
async fn work(
    store: &Store,
    number: usize,
    stall: &watch::Sender<bool>,
) -> quorate::Result<Infallible> {
    loop {
        // The TTL is raised to the minimum.
        let session = match store.session(Duration::ZERO).await {
            Ok(session) => session,
            Err(error) => {
                pause_after(error).await?;
                continue;
            }
        };
        tokio::try_join!(
            repeat(&session, async || do_job(store, &session).await),
            repeat(&session, async || use_lock(store, &session, number, stall).await),
        )?;
        println!("lost");
    }
}

/// Repeats a step until the session is lost.
async fn repeat(
    session: &Session,
    step: impl AsyncFn() -> quorate::Result<()>,
) -> quorate::Result<()> {
    while !session.is_lost() {
        if let Err(error) = step().await {
            pause_after(error).await?;
        }
    }
    Ok(())
}

/// Waits after an error that a failure of a process can cause, and returns any other error.
async fn pause_after(error: quorate::Error) -> quorate::Result<()> {
    if !(error.is_lost() || error.is_timeout() || error.is_unavailable() || error.is_unknown()) {
        return Err(error);
    }
    tracing::info!(%error, "retrying");
    sleep(RETRY_PAUSE).await;
    Ok(())
}

/// Claims a job, and stores its result in the transaction that removes it from the queue.
async fn do_job(store: &Store, session: &Session) -> quorate::Result<()> {
    let claim = store.scoped("work/jobs").queue("q").claim(session).await?;
    let (job, token) = (claim.value_str()?.to_owned(), claim.token());
    sleep(JOB_TIME).await;
    let acked = claim.ack().then(Op::put(format!("work/done/{job}"), token.to_string())).await;
    println!("ack {job} {token} {}", outcome(acked.as_ref().map(|it| it.header.revision.get())));
    acked.map(drop)
}

/// Acquires the lock, and writes twice in transactions that commit only while it is held.
async fn use_lock(
    store: &Store,
    session: &Session,
    number: usize,
    stall: &watch::Sender<bool>,
) -> quorate::Result<()> {
    let guard = store.lock("work/lock").acquire(session).await?;
    let token = guard.token();
    let write = async |step: u8| {
        let done = guard.store().put(format!("work/writes/{token}-{step}"), "").await;
        let outcome = outcome(done.as_ref().map(|it| it.header.revision.get()));
        println!("write {number} {token} {step} {outcome}");
        done.map(drop)
    };
    write(0).await?;
    sleep(LOCK_TIME).await;
    if *stall.borrow() {
        println!("stalled {token}");
        // This fails only without the sender.
        let _ = stall.subscribe().wait_for(|is_stalling| !is_stalling).await;
    }
    write(1).await?;
    guard.release().await.map(drop)
}

/// Returns the revision of a write, `failed` if it was not applied, or `unknown`.
pub(crate) fn outcome(result: Result<u64, &quorate::Error>) -> String {
    match result {
        Ok(revision) => revision.to_string(),
        Err(error) if error.is_unknown() => "unknown".to_owned(),
        Err(_) => "failed".to_owned(),
    }
}
