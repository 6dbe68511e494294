//! Installs the recorder for Prometheus, and serves its metrics at `/metrics`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use quorate::Result;
use tokio::runtime::Handle;

use super::settings::invalid;
use crate::runtime::run_blocking;
use crate::scoped_task::ScopedTask;

/// The upper bounds of the buckets in seconds: from a sync of a fast disk to a long job.
const BUCKETS: [f64; 21] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0,
];

/// How often new samples are sorted into their buckets. Each sample takes memory until then.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The recorder that a replica has installed. It cannot be removed, so later replicas share it.
static INSTALLED: Mutex<Option<PrometheusHandle>> = Mutex::new(None);

/// Installs the recorder of the process. Returns the route, and a task that must run beside it.
pub(super) fn serve(runtime: &Handle) -> Result<(Router, ScopedTask)> {
    let recorder = install()?;
    // The route has no login, so only one request renders at a time.
    let shared = Arc::new(tokio::sync::Mutex::new(recorder.clone()));
    let render = async move || {
        let recorder = shared.lock_owned().await;
        let text = run_blocking(move || recorder.render()).await;
        let text = text.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR);
        ([(header::CONTENT_TYPE, TEXT_FORMAT)], text)
    };
    let upkeep = async move {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            recorder.run_upkeep();
        }
    };
    Ok((Router::new().route("/metrics", get(render)), ScopedTask::spawn(runtime, upkeep)))
}

fn install() -> Result<PrometheusHandle> {
    let mut installed = INSTALLED.lock();
    if let Some(handle) = &*installed {
        return Ok(handle.clone());
    }
    let durations = Matcher::Suffix("_seconds".to_owned());
    let builder = PrometheusBuilder::new().set_buckets_for_metric(durations, &BUCKETS);
    let recorder = builder.expect("there are buckets").build_recorder();
    let handle = recorder.handle();
    metrics::set_global_recorder(recorder).map_err(|_| {
        let problem = "the application has installed a recorder already: remove that recorder, or \
                       remove this setting and serve the metrics through that recorder";
        invalid("metrics", problem)
    })?;
    Ok(installed.insert(handle).clone())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate::LocalCluster;

    use super::*;
    use crate::test_kit::eventually;

    /// Names that are the same to an exporter which takes some backslashes for escapes.
    const NAMES: [&[u8]; 9] =
        [br"a\b", br"a\\b", b"a\"b", br#"a\"b"#, b"a\nb", br"a\nb", b"a\\\nb", b"a\xff", br"a\xff"];

    #[tokio::test]
    async fn distinct_names_have_distinct_series() {
        let recorder = install().unwrap();
        let cluster = LocalCluster::open(1).await.unwrap();
        let store = cluster.store(0).unwrap();
        let mut roles = Vec::new();
        for name in NAMES {
            store.queue(name).pause().await.unwrap();
            store.scoped(name).queue("q").pause().await.unwrap();
            let election = store.election(name);
            let lead = async move {
                election.lead("", async |_| std::future::pending::<Result<()>>().await).await
            };
            roles.push(ScopedTask::spawn(&Handle::current(), async move { drop(lead.await) }));
        }
        let id = cluster.node(0).unwrap().status().cluster;
        let check = move || {
            for (metric, count) in [("queue_paused", 2 * NAMES.len()), ("roles_held", NAMES.len())]
            {
                let start = format!("quorate_{metric}{{cluster=\"{id}\"");
                let series = eventually(|| {
                    let page = recorder.render();
                    let lines = page.lines().filter(|line| line.starts_with(&start));
                    let series = lines.filter_map(|line| line.strip_suffix(" 1"));
                    let series = Vec::from_iter(series.map(str::to_owned));
                    if series.len() == count { Ok(series) } else { Err(format!("{series:#?}")) }
                });
                assert_eq!(BTreeSet::from_iter(&series).len(), count, "{series:#?}");
            }
        };
        tokio::task::spawn_blocking(check).await.unwrap();
    }
}
