//! The command `dashboard`.

use std::collections::BTreeMap;

use anyhow::Result;
use quorate::ErrorKind;

use crate::cluster::{Cluster, ClusterNode, FailedEndpoint};
use crate::output::Output;
use crate::rows;

/// Lists the URL of each node's dashboard. Returns whether every node has sent one.
pub(crate) fn run(cluster: &Cluster, out: &mut Output) -> Result<bool> {
    // This fails if no node answers. Any node will do, even one without a cluster.
    let chosen = cluster.retry(out, |_| cluster.choose_among(cluster.ask_all()?))?;
    let answers =
        if cluster.node.is_some() { vec![Ok(chosen)] } else { Vec::from_iter(cluster.ask_all()?) };

    // If two endpoints lead to one node, the map has it once.
    let mut urls = BTreeMap::new();
    let mut have_answered = true;
    for answer in answers {
        let found = answer.and_then(|ClusterNode { address, admin, summary }| {
            let url = admin.dashboard_url().map_err(|error| FailedEndpoint { address, error })?;
            Ok((summary.name, url))
        });
        match found {
            Ok((member, url)) => {
                urls.insert(member, url);
            }
            Err(FailedEndpoint { error, .. }) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(error.into());
            }
            Err(FailedEndpoint { address, error }) => {
                have_answered = false;
                out.note(format_args!("warning: the dashboard of {address} is missing: {error}"));
            }
        }
    }
    let has_urls = out.rows(urls.iter().map(|(member, url)| rows::dashboard(member, url)));
    if has_urls && !out.is_json {
        out.note("on another machine, forward the port with `ssh -L` or `kubectl port-forward`");
    }
    Ok(have_answered)
}
