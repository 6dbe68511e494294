//! `import`: copies the keys and leases of a running etcd into a new cluster.
//!
//! The copy goes through a temporary node, whose backup is the result. The keys get new revisions,
//! in the order of their creation, so that the queues of locks and elections keep their order.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper_util::rt::TokioIo;
use quorate::{Config, LeaseId, LocalNetwork, Node, Revision, Store};
use quorate_etcd::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_etcd::proto::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest};
use quorate_etcd::proto::mvccpb::KeyValue;
use quorate_tcp::internals::{HostResolver, TlsContext};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::restore::{REVISION_BUMP, create_member, prepare_new_member};
use crate::server::CLOSE_TIMEOUT;
use crate::settings::{MemberSettings, SettingValues, Url};

const PAGE_KEYS: i64 = 500;
const CONCURRENT_CALLS: usize = 128;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The new revisions are higher by at least this, because the old cluster may continue to write.
const REVISION_MARGIN: u64 = REVISION_BUMP / 2;

/// Each step of [`REVISION_BUMP`] needs a restore, so there must be a limit.
const MAX_REVISION: u64 = 1_000 * REVISION_BUMP;

/// The content of the old cluster.
struct SourceData {
    revision: u64,
    /// The keys, in the order of their creation.
    keys: Vec<KeyValue>,
    /// The granted seconds of each lease. Its client renews it at a period that depends on them.
    leases: BTreeMap<LeaseId, u64>,
}

pub(crate) async fn run(values: &SettingValues) -> Result<()> {
    let member = values.is_set("data-dir").then(|| MemberSettings::new(values)).transpose()?;
    let output = values.path("output");
    if let Some(file) = &output {
        ensure!(!file.exists(), "{} exists: choose a new file for --output", file.display());
        let is_inside = member.as_ref().is_some_and(|member| file.starts_with(&member.data_dir));
        ensure!(!is_inside, "{} is in data-dir: choose another --output", file.display());
    }
    let temporary = match (&member, &output) {
        (Some(member), _) => {
            prepare_new_member(member)?;
            tempfile::tempdir_in(&member.data_dir)?
        }
        (None, Some(file)) => tempfile::tempdir_in(std::path::absolute(file)?.with_file_name(""))
            .with_context(|| format!("cannot create {}", file.display()))?,
        (None, None) => bail!("import needs --data-dir, --output or both"),
    };
    let source = read_source(connect(values).await?).await?;
    let node = open_above(temporary.path(), source.revision).await?;
    let store = node.store();
    tokio::select! {
        result = write_source(&store, &source) => result?,
        never = renew_leases(&store, &source.leases) => match never {},
    }
    let backup = output.unwrap_or_else(|| temporary.path().join("result"));
    node.backup(&backup).await?;
    node.close(CLOSE_TIMEOUT).await?;
    if let Some(member) = &member {
        create_member(member, &backup).await?;
    }
    let (keys, leases, revision) = (source.keys.len(), source.leases.len(), source.revision);
    println!("imported {keys} keys and {leases} leases of revision {revision}");
    Ok(())
}

/// Connects to the first endpoint that accepts the connection.
async fn connect(values: &SettingValues) -> Result<Channel> {
    let tls = crate::tls::for_import(values)?;
    let mut failures = Vec::new();
    for endpoint in values.list("endpoints") {
        let url = Url::of_endpoint(endpoint, tls.is_some()).context("endpoints")?;
        ensure!(tls.is_some() || !url.is_https, "an https URL needs --cacert");
        match connect_to(&url, tls.as_ref().filter(|_| url.is_https)).await {
            Ok(channel) => return Ok(channel),
            Err(error) => failures.push(format!("{url}: {}", crate::describe(&error))),
        }
    }
    bail!("cannot connect to an endpoint: {}", failures.join("; "))
}

/// Resolves the name and verifies the certificate like a member, instead of leaving this to tonic.
async fn connect_to(url: &Url, tls: Option<&TlsContext>) -> Result<Channel> {
    let host = Arc::new(HostResolver::new(&format!("{}:{}", url.host, url.port)));
    let endpoint = Endpoint::from_shared(format!("http://{}", host.host()))?;
    let endpoint = endpoint.origin(url.to_string().parse()?).timeout(CALL_TIMEOUT);
    let Some(tls) = tls else {
        let connector = service_fn(move |_| {
            let host = Arc::clone(&host);
            async move { host.connect().await.map(TokioIo::new) }
        });
        return Ok(endpoint.connect_with_connector(connector).await?);
    };
    let (tls, name) = (tls.clone(), url.host.trim_matches(['[', ']']).to_owned());
    let connector = service_fn(move |_| {
        let (host, tls, name) = (Arc::clone(&host), tls.clone(), name.clone());
        async move {
            let socket = host.connect().await?;
            let handshake = timeout(HANDSHAKE_TIMEOUT, tls.connect(&[&name], socket)).await;
            anyhow::Ok(TokioIo::new(handshake.context("TLS handshake")??.0))
        }
    });
    Ok(endpoint.connect_with_connector(connector).await?)
}

async fn read_source(channel: Channel) -> Result<SourceData> {
    let (revision, mut keys) = read_keys(channel.clone()).await.context("cannot read the keys")?;
    let leases = read_leases(channel, &keys).await.context("cannot read the leases")?;
    // A lease that has ended since the revision has taken its keys with it.
    keys.retain(|kv| kv.lease == 0 || leases.contains_key(&lease_id(kv.lease)));
    keys.sort_by_key(|kv| kv.create_revision);
    Ok(SourceData { revision, keys, leases })
}

/// Reads all keys, in pages that have the revision of the first one.
async fn read_keys(channel: Channel) -> Result<(u64, Vec<KeyValue>)> {
    let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let (key, range_end) = (Bytes::from_static(&[0]), Bytes::from_static(&[0]));
    let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..RangeRequest::default() };
    let mut keys = Vec::new();
    loop {
        let page = client.range(request.clone()).await?.into_inner();
        if request.revision == 0 {
            request.revision = page.header.context("the response has no header")?.revision;
        }
        let next = page.kvs.last().filter(|_| page.more).map(|kv| [&*kv.key, &[0]].concat());
        keys.extend(page.kvs);
        match next {
            Some(key) => request.key = key.into(),
            None => return Ok((u64::try_from(request.revision)?, keys)),
        }
    }
}

async fn read_leases(channel: Channel, keys: &[KeyValue]) -> Result<BTreeMap<LeaseId, u64>> {
    let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
    let listed = client.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
    let ids = listed.iter().map(|lease| lease.id).chain(keys.iter().map(|kv| kv.lease));
    let ids: BTreeSet<i64> = ids.filter(|id| *id != 0).collect();
    let calls = stream::iter(ids).map(|id| {
        let mut client = client.clone();
        async move { client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await }
    });
    let responses: Vec<_> = calls.buffered(CONCURRENT_CALLS).try_collect().await?;
    let alive = responses.into_iter().map(tonic::Response::into_inner).filter_map(|lease| {
        // The TTL of a lease that has ended is negative.
        let seconds = u64::try_from(lease.granted_ttl).ok().filter(|_| lease.ttl >= 0)?;
        Some((lease_id(lease.id), seconds.max(1)))
    });
    Ok(alive.collect())
}

fn lease_id(id: i64) -> LeaseId {
    LeaseId::new(id.cast_unsigned())
}

/// Opens an empty node that has compacted `revision`. Each restore adds [`REVISION_BUMP`].
async fn open_above(dir: &Path, revision: u64) -> Result<Node> {
    ensure!(
        revision <= MAX_REVISION,
        "the revision of the old cluster is too high to import: {revision} (limit {MAX_REVISION})"
    );
    let config = |step: u32| {
        Config::new("import", dir.join(step.to_string()))
            .request_timeout(CALL_TIMEOUT)
            .max_request_bytes(64 << 20)
            .max_pending_bytes(1 << 31)
            .quota_bytes(u64::MAX)
    };
    let (backup, mut step) = (dir.join("empty"), 0);
    let mut node = Node::open(config(step), LocalNetwork::new().endpoint()).await?;
    node.found().await?;
    while node.status().revision.get() <= revision + REVISION_MARGIN {
        node.backup(&backup).await?;
        node.close(CLOSE_TIMEOUT).await?;
        step += 1;
        node = Node::open(config(step), LocalNetwork::new().endpoint()).await?;
        node.found_from(&backup).await?;
    }
    node.wait_ready(CALL_TIMEOUT).await?;
    Ok(node)
}

async fn write_source(store: &Store, source: &SourceData) -> Result<()> {
    let grants = stream::iter(&source.leases)
        .map(|(id, seconds)| store.grant(Duration::from_secs(*seconds)).id(*id).into_future());
    grants.buffered(CONCURRENT_CALLS).map_ok(drop).try_collect::<()>().await?;
    let puts = stream::iter(&source.keys).map(|kv| {
        store.put(kv.key.clone(), kv.value.clone()).lease(lease_id(kv.lease)).into_future()
    });
    let (mut puts, mut previous) = (puts.buffered(CONCURRENT_CALLS), Revision::default());
    while let Some(put) = puts.try_next().await? {
        ensure!(put.header.revision > previous, "the keys were written out of order: try again");
        previous = put.header.revision;
    }
    Ok(())
}

/// Renews each lease after a third of its TTL, so that none expires during the copy.
async fn renew_leases(store: &Store, leases: &BTreeMap<LeaseId, u64>) -> Infallible {
    let (mut ticks, mut count) = (tokio::time::interval(Duration::from_secs(1) / 3), 0_u64);
    loop {
        ticks.tick().await;
        count += 1;
        let due = leases.iter().filter(|(_, seconds)| count.is_multiple_of(**seconds));
        // A renewal fails if the lease is not granted yet.
        let renew = async |(id, _): (&LeaseId, _)| drop(store.keep_alive(*id).await);
        stream::iter(due).for_each_concurrent(CONCURRENT_CALLS, renew).await;
    }
}
