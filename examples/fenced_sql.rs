//! A leader that writes to Postgres, which rejects the writes of earlier leaders.
//!
//! Create the tables of the guide `docs/guides/http-service.md`, and run:
//!
//! ```sh
//! QUORATE_DEV=true DATABASE_URL=postgres://user@localhost/app \
//!     cargo run --features postgres --example fenced_sql
//! ```
#![allow(clippy::disallowed_methods, reason = "a program, which uses its environment")]

use std::time::Duration;

use quorate::election::Leadership;
use tokio_postgres::{Client, NoTls};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let (log, _flush_at_exit) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();
    let url = std::env::var("DATABASE_URL")?;
    let replica = quorate_tcp::Replica::from_env().await?;
    let lead = replica.store().election("scheduler").lead(replica.name(), async |leader| {
        let (mut database, connection) = tokio_postgres::connect(&url, NoTls).await?;
        tokio::spawn(connection);
        while !leader.is_stopping() {
            record_run(&mut database, &leader).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    });
    replica.run(lead).await
}

const FENCE: &str = "
    INSERT INTO fences (name, token, highest) VALUES ($1, $2, $2)
    ON CONFLICT (name) DO UPDATE SET token = $2, highest = greatest(fences.highest, $2)";

async fn record_run(database: &mut Client, leader: &Leadership) -> anyhow::Result<()> {
    let token = i64::from(leader.token());
    let transaction = database.transaction().await?;
    transaction.execute(FENCE, &[&"scheduler", &token]).await?;
    transaction.execute("INSERT INTO runs (token) VALUES ($1)", &[&token]).await?;
    Ok(transaction.commit().await?)
}
