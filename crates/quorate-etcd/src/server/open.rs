//! Opens the node: it founds a cluster, joins one, or continues with its data.

use std::fs::{self, DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate::members::Invitation;
use quorate::{Config, Node};
use quorate_tcp::{TcpTransport, Tls, request_invitation};
use tokio::time::{Instant, interval};

use super::listener;
use crate::gateway::Gateway;
use crate::settings::{MemberSettings, ServerSettings};

/// The file in the data directory with the invitation of a member that has joined.
/// It is hidden, because a node refuses a new directory that contains other files.
const INVITATION_FILE: &str = ".invitation";

/// How long and how often a new member asks the cluster for its invitation.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Creates a data directory that only its owner can read. Refuses the directories of an etcd.
pub(crate) fn prepare_directories(member: &MemberSettings) -> Result<()> {
    if let Some(dir) = &member.wal_dir {
        // The segments of etcd are named SEQUENCE-INDEX.wal.
        let is_of_etcd = |name: &str| name.contains('-') && name.strip_suffix(".wal").is_some();
        let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
        ensure!(
            !entries.any(|entry| is_of_etcd(&entry.file_name().to_string_lossy())),
            "{} contains the log of an etcd: choose a new wal-dir, and copy the keys of that etcd \
             with `quorate-etcd import`",
            dir.display()
        );
    }
    let dir = &member.data_dir;
    ensure!(
        !dir.join("member/snap/db").exists(),
        "{} contains the data of an etcd, which has another format: start that etcd, and copy its \
         keys into a new directory with `quorate-etcd import --endpoints URL --data-dir DIR`",
        dir.display()
    );
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("cannot create {}", dir.display()))
}

/// Sets the mode of a directory to 0700. Call this only once a node has accepted the directory,
/// because a wrong path must not lock other users out of theirs.
pub(crate) fn restrict_data_dir(dir: &Path) {
    // A mounted volume can belong to another user.
    if let Err(error) = fs::set_permissions(dir, Permissions::from_mode(0o700)) {
        tracing::warn!(dir = %dir.display(), %error, "cannot set the mode of data-dir to 0700");
    }
}

/// Opens the node of the member.
pub(super) async fn open_node(settings: &ServerSettings) -> Result<Node> {
    let (member, config) = (&settings.member, settings.config.clone());
    let tls = crate::tls::for_peers(settings)?;
    let open = async |config: Config| {
        anyhow::Ok(Node::open(config, bind_transport(settings, tls.as_ref())?).await)
    };
    let invitation_file = member.data_dir.join(INVITATION_FILE);
    let node = if member.data_dir.join("identity").exists() {
        // A member that has stopped while it joined or founded the cluster needs the same again.
        let config = match fs::read_to_string(&invitation_file).map(|text| text.parse()) {
            Ok(Ok(invitation)) => config.invitation(invitation),
            _ => config,
        };
        match open(config.clone()).await? {
            Err(error) if error.is_foreign() => {
                open(member.with_founders(config).map_err(|_| error)?).await??
            }
            result => result?,
        }
    } else if settings.joins {
        let invitation = ask_for_invitation(member, tls.as_ref()).await?;
        fs::write(&invitation_file, invitation.to_string())?;
        open(config.invitation(invitation)).await??
    } else {
        match fs::remove_file(&invitation_file) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => open(member.with_founders(config)?).await??,
        }
    };
    restrict_data_dir(&member.data_dir);
    forward_other_peer_urls(settings)?;
    Ok(node)
}

fn bind_transport(settings: &ServerSettings, tls: Option<&Tls>) -> Result<TcpTransport> {
    let url = settings.peer_urls.first().context("listen-peer-urls is empty: it needs a URL")?;
    let bind = |address| match tls {
        Some(tls) => TcpTransport::bind(address, tls.clone()),
        None => TcpTransport::bind_without_tls(address),
    };
    let mut address = url.resolve()?;
    match bind(address) {
        // This lets a trial run on the same machine as an etcd.
        Err(error) if error.kind() == ErrorKind::AddrInUse && settings.is_standalone => {
            tracing::warn!(%url, "the peer URL is in use: set listen-peer-urls to add members");
            address.set_port(0);
            bind(address)
        }
        result => result,
    }
    .with_context(|| format!("cannot listen on {url}"))
}

/// Forwards the connections to all other peer URLs to the first one, which the transport has.
fn forward_other_peer_urls(settings: &ServerSettings) -> Result<()> {
    let Some((first, others)) = settings.peer_urls.split_first() else { return Ok(()) };
    for url in others {
        let gateway = Gateway::new([first.resolve()?.to_string()], Duration::ZERO);
        tokio::spawn(gateway.run(listener::bind(url)?));
    }
    Ok(())
}

/// Asks the other members of `initial-cluster` for the invitation of `etcdctl member add`.
async fn ask_for_invitation(member: &MemberSettings, tls: Option<&Tls>) -> Result<Invitation> {
    let address = member.listed_address()?;
    let peers: Vec<_> = member.addresses().filter(|(name, _)| *name != member.name).collect();
    ensure!(
        !peers.is_empty(),
        "initial-cluster-state is existing, but {} has no data: check data-dir, or list the \
         running members in initial-cluster",
        member.data_dir.display()
    );
    let (deadline, mut retries) = (Instant::now() + JOIN_TIMEOUT, interval(JOIN_RETRY_INTERVAL));
    let mut logged = String::new();
    loop {
        retries.tick().await;
        let error = match request_invitation((&member.name, &address), &peers, tls).await {
            Ok(invitation) => return Ok(invitation),
            Err(error) if error.kind() == ErrorKind::InvalidInput => return Err(error.into()),
            Err(error) => error.to_string(),
        };
        ensure!(
            Instant::now() < deadline,
            "cannot join the cluster: {error}: was {address} added with `etcdctl member add`?"
        );
        if error != logged {
            tracing::warn!(error, "cannot join the cluster yet: retrying");
            logged = error;
        }
    }
}
