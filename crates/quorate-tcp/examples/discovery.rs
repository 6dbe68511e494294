//! Instances register, routers find them, and settings reload: see `docs/guides/discovery.md`.
//!
//! ```sh
//! QUORATE_DEV=true cargo run -p quorate-tcp --example discovery -- member
//! ```
#![allow(clippy::disallowed_methods, reason = "a program, which uses its environment")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Redirect;
use axum::routing::get;
use quorate::group::{GroupMember, GroupMembers, GroupValue};
use quorate::typed::TypedCache;
use quorate::{Access, KeyRange};
use quorate_tcp::{Replica, ReplicaSettings};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let (log, _flush_at_exit) = tracing_appender::non_blocking(std::io::stderr());
    let levels: Targets = std::env::var("RUST_LOG").as_deref().unwrap_or("info").parse()?;
    let output = tracing_subscriber::fmt::layer().with_writer(log);
    tracing_subscriber::registry().with(output).with(levels).init();
    let mut arguments = std::env::args().skip(1);
    match (arguments.next().as_deref(), arguments.next()) {
        (Some("member"), None) => run_member().await,
        (Some("instance"), Some(address)) => run_instance(&address).await,
        (Some("router"), Some(address)) => run_router(&address).await,
        _ => anyhow::bail!("usage: discovery member | instance ADDRESS | router ADDRESS"),
    }
}

async fn run_member() -> anyhow::Result<()> {
    let settings = ReplicaSettings::from_env()?
        .allow("instance", Access::none().group("web").read(KeyRange::prefix("settings/")))
        .allow("router", Access::none().group("web").read_only());
    Replica::open(settings).await?.run(()).await
}

async fn run_instance(address: &str) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let store = quorate_tcp::connect_from_env().await?;
    let cache = store.typed::<Settings>().cache("settings/web").await?;
    let settings = follow_settings(&cache)?;
    let greet = async move || format!("hello{}", "!".repeat(settings.borrow().emphasis.into()));

    let state = GroupValue::new("serving");
    let server = axum::serve(listener, get(greet)).with_graceful_shutdown(drain(state.clone()));
    let registration = store.group("web").join(address, state).until(server.into_future());
    tokio::select! {
        result = registration => result?,
        Err(error) = cache.run() => return Err(error.into()),
    }
    Ok(store.disconnect().await?)
}

/// Waits for SIGTERM or Ctrl-C, and gives the routers time to send new requests elsewhere.
async fn drain(state: GroupValue) {
    let mut terminate = signal(SignalKind::terminate()).expect("a process can handle SIGTERM");
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    state.set("draining");
    tokio::time::sleep(Duration::from_secs(3)).await;
}

#[derive(Default, Serialize, Deserialize)]
struct Settings {
    emphasis: u8,
}

/// Returns a receiver that has the last valid settings, as long as the cache runs.
fn follow_settings(cache: &TypedCache<Settings>) -> quorate::Result<watch::Receiver<Settings>> {
    let (sender, settings) = watch::channel(Settings::default());
    let subscription = cache.on_change(move |_key, decoded| match decoded {
        Ok(stored) => {
            sender.send_replace(stored.map_or_default(|stored| stored.value));
        }
        Err(error) => tracing::warn!(%error, "keeping the previous settings"),
    })?;
    subscription.detach();
    Ok(settings)
}

async fn run_router(address: &str) -> anyhow::Result<()> {
    let store = quorate_tcp::connect_from_env().await?;
    let group = store.group("web");
    let (sender, table) = watch::channel(group.members().await?);
    let turns = Arc::new(AtomicUsize::new(0));
    let route = async move || match choose(&table.borrow(), &turns) {
        Some(instance) => Ok(Redirect::temporary(&format!("http://{}/", instance.name))),
        None => Err(StatusCode::SERVICE_UNAVAILABLE),
    };
    tokio::spawn(axum::serve(TcpListener::bind(address).await?, get(route)).into_future());

    let mut watcher = group.watch().await?;
    while let Some(instances) = watcher.next().await {
        sender.send_replace(instances?);
        tracing::debug!("instances: {:?}", states(&sender.borrow()));
    }
    Ok(())
}

/// Returns the next instance in turn that is not draining.
fn choose<'a>(instances: &'a GroupMembers, turns: &AtomicUsize) -> Option<&'a GroupMember> {
    let count = instances.len();
    let in_turn = (0..count).map(|_| &instances[turns.fetch_add(1, Ordering::Relaxed) % count]);
    // Concurrent requests can take all turns of the serving instances, so also search the list.
    in_turn.chain(instances).find(|instance| instance.value == "serving")
}

fn states(instances: &GroupMembers) -> BTreeMap<&String, &str> {
    instances.iter().map(|instance| (&instance.name, instance.value_str().unwrap_or("?"))).collect()
}
