//! The dev mode: a cluster of one on loopback, which needs no set-up.
//!
//! Other users of the machine can reach a loopback port. So clients need a certificate from the
//! private folder, and there is no port for members.

use std::io;

use quorate::{Config, Error, ErrorKind, Escaped, LocalNetwork, Node, Result};

use super::ReplicaSettings;
use super::settings::{invalid, name_directory};
use crate::dev_folder::DevFolder;
use crate::logging::log_event;
use crate::tls::{ClientPortTls, MEMBERS, Tls};

pub(super) const NAME: &str = "dev";

/// The default ports follow this one. On macOS, the system itself uses the port 7000.
pub(super) const ADDRESS: &str = "127.0.0.1:7010";

/// Refuses the settings of a real cluster, so that a forgotten variable cannot start a second one.
pub(super) fn check(settings: &ReplicaSettings) -> Result<()> {
    let of_cluster = [
        ("seeds", !settings.node.get_seeds().is_empty()),
        ("address", settings.node.get_address().is_some()),
        ("listen_members", settings.listen_members.is_some()),
        ("credentials", settings.credentials.is_some()),
    ];
    let of_tls = settings.tls_files().map(|(setting, file)| (setting, file.is_some()));
    if let Some((setting, _)) = of_cluster.into_iter().chain(of_tls).find(|(_, is_set)| *is_set) {
        let problem = "a replica in dev mode (QUORATE_DEV) runs alone: remove one of the two";
        return Err(invalid(setting, problem));
    }
    let ports = [
        ("listen_clients", settings.listen_clients),
        ("listen_probes", settings.listen_probes),
        ("listen_dashboard", settings.listen_dashboard),
    ];
    for (setting, address) in ports {
        if address.is_some_and(|address| !address.ip().is_loopback()) {
            return Err(invalid(setting, "the dev mode (QUORATE_DEV) needs a loopback address"));
        }
    }
    Ok(())
}

/// Opens the only member, and bootstraps its cluster at the first start.
pub(super) async fn open_node(folder: &DevFolder, config: Config) -> Result<Node> {
    folder.prepare().map_err(|error| unusable(folder, &error))?;
    // The lock of the directory proves that the previous boot has ended, and no other member could
    // report the end of this one.
    let config = config.voters(1).bootstrap_if_all_empty(true).end_sessions_with_boot();
    let node = Node::open(config, LocalNetwork::new().endpoint()).await.map_err(name_directory)?;
    let members = node.members().list_local().await?.members.len();
    if members > 1 {
        let problem = format!("its cluster has {members} members: choose a new folder");
        return Err(unusable(folder, &io::Error::other(problem)));
    }
    let folder = folder.path().display();
    let member = node.status().name;
    log_event(|| {
        tracing::warn!(member, folder = %Escaped(&folder), "dev mode: the data has no second copy");
    });
    Ok(node)
}

/// Creates the missing credentials. The caller must hold the lock of the node's directory.
pub(super) fn load_certificates<'a>(
    folder: &DevFolder,
    clients: impl Iterator<Item = &'a str>,
) -> Result<ClientPortTls> {
    let file = folder.credentials(MEMBERS);
    let loaded =
        folder.issue(clients).and_then(|()| Tls::from_credentials(&file)?.for_clients(&file));
    loaded.map_err(|error| unusable(folder, &error))
}

pub(super) fn unusable(folder: &DevFolder, error: &io::Error) -> Error {
    let path = folder.path().display();
    let text = format!("the dev mode cannot use the folder {path} (QUORATE_DATA_DIR): {error}");
    Error::new(ErrorKind::Config, text)
}
