//! Connects to a running cluster, and chooses the node for a request.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ArgMatches;
use quorate::admin::{Admin, NodeSummary};
use quorate::{Error, ErrorKind, Store};
use quorate_tcp::Tls;
use quorate_tcp::internals::client_credentials;

use crate::output::Output;

/// The pause between two attempts to reach a node that may be starting.
const START_PAUSE: Duration = Duration::from_millis(100);

/// The endpoints of a cluster.
pub(crate) struct Cluster {
    endpoints: Vec<String>,
    tls: Option<Tls>,
    pub(crate) timeout: Duration,
    /// The value of `--node`. If it is set, only the node with this name may be chosen.
    node: Option<String>,
}

/// A node that has answered.
pub(crate) struct ClusterNode {
    pub(crate) address: SocketAddr,
    pub(crate) admin: Admin,
    pub(crate) summary: NodeSummary,
}

/// An endpoint that has not answered.
pub(crate) struct FailedEndpoint {
    pub(crate) address: SocketAddr,
    pub(crate) error: Error,
}

pub(crate) type NodeAnswer = Result<ClusterNode, FailedEndpoint>;

impl Cluster {
    pub(crate) fn new(arguments: &ArgMatches) -> Result<Self> {
        let endpoints = arguments.get_many::<String>("endpoints").into_iter().flatten();
        let endpoints: Vec<_> =
            endpoints.filter(|endpoint| !endpoint.is_empty()).cloned().collect();
        ensure!(
            !endpoints.is_empty(),
            "no cluster is named: pass the members' ports for clients as --endpoints, or set \
             QUORATE_ENDPOINTS"
        );
        let files =
            ["tls-ca", "tls-cert", "tls-key"].map(|name| arguments.get_one::<PathBuf>(name));
        let tls = match (arguments.get_one::<PathBuf>("credentials"), files) {
            _ if arguments.get_flag("no-tls") => None,
            (Some(file), [None, None, None]) => {
                Some(client_credentials(file).context("--credentials (QUORATE_CREDENTIALS)")?)
            }
            (None, [Some(ca), Some(certificate), Some(key)]) => {
                Some(Tls::from_pem_files(ca, certificate, key)?)
            }
            _ => bail!(
                "pass either --credentials (QUORATE_CREDENTIALS) with a file such as operator.pem, \
                 or --tls-ca, --tls-cert and --tls-key, or --no-tls"
            ),
        };
        let timeout = Duration::from_secs(*arguments.get_one("timeout").expect("it has a default"));
        Ok(Self { endpoints, tls, timeout, node: arguments.get_one("node").cloned() })
    }

    /// Connects as an ordinary client, which needs a quorum.
    pub(crate) fn store(&self, out: &mut Output) -> Result<Store> {
        // Asking the nodes first reports a wrong port or certificate at once, and shows whether
        // there is a quorum.
        let node = self.choose(out)?;
        if node.summary.data_age.is_some() {
            out.note("waiting for a quorum: `quorate status` says what is missing");
        }
        let connect = match &self.tls {
            Some(tls) => quorate_tcp::connect(&self.endpoints, tls.clone()),
            None => quorate_tcp::connect_without_tls(&self.endpoints),
        };
        Ok(connect.timeout(self.timeout).wait()?)
    }

    /// Asks all nodes at once. The answers arrive in any order.
    pub(crate) fn ask_all(&self) -> Result<Receiver<NodeAnswer>> {
        let (sender, answers) = channel();
        for (address, admin) in quorate_tcp::administer(&self.endpoints, self.tls.as_ref())? {
            let sender = sender.clone();
            let admin = admin.timeout(self.timeout);
            thread::Builder::new().spawn(move || {
                let answer = admin.summary().map(|summary| ClusterNode { address, admin, summary });
                // Ignore a failed send: the caller drops the receiver as soon as it has a suitable
                // answer.
                let _ = sender.send(answer.map_err(|error| FailedEndpoint { address, error }));
            })?;
        }
        Ok(answers)
    }

    /// Returns a node with current data. If there is none, warns and returns the most up-to-date
    /// node.
    pub(crate) fn choose(&self, out: &mut Output) -> Result<ClusterNode> {
        let mut silent = Vec::new();
        let answers = self.ask_all()?.into_iter().inspect(|answer| {
            if let Err(FailedEndpoint { address, error }) = answer {
                silent.push(format!("{address}: {error}"));
            }
        });
        let node = self.choose_among(answers)?;
        if node.summary.store.applied.get() == 0 {
            let NodeSummary { name, alarms, .. } = &node.summary;
            let reason = alarms.first().map_or("see `quorate status`", |alarm| &alarm.remedy);
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("{name} has no data: {reason}"),
            )
            .into());
        }
        if let Some(age) = node.summary.data_age {
            let name = &node.summary.name;
            let age = age.as_secs();
            out.note(format_args!(
                "warning: no quorum has confirmed {name}: its data is at least {age} s old"
            ));
            for failure in silent {
                out.note(format_args!("warning: this node may have newer data: {failure}"));
            }
        }
        Ok(node)
    }

    pub(crate) fn choose_among(
        &self,
        answers: impl IntoIterator<Item = NodeAnswer>,
    ) -> Result<ClusterNode> {
        let mut nodes = Vec::new();
        let mut failures = Vec::new();
        for answer in answers {
            match (answer, &self.node) {
                (Ok(node), Some(name)) if node.summary.name == *name => return Ok(node),
                (Ok(node), None) if node.summary.data_age.is_none() => return Ok(node),
                (Ok(node), _) => nodes.push(node),
                (Err(failure), _) => failures.push(failure),
            }
        }
        if let Some(name) = self.node.as_ref().filter(|_| !nodes.is_empty()) {
            let names: Vec<_> = nodes.iter().map(|node| &*node.summary.name).collect();
            bail!("no node named {name:?} has answered, only {}", names.join(", "));
        }
        let newest = nodes.into_iter().max_by_key(|node| node.summary.store.applied);
        newest.ok_or_else(|| no_answer(failures))
    }

    /// Like [`only_node`](Self::only_node), but waits up to the timeout for the node to start.
    pub(crate) fn wait_for_only_node(&self, out: &mut Output) -> Result<ClusterNode> {
        let is_unreachable = |result: &Result<ClusterNode>| {
            let error = result.as_ref().err().and_then(anyhow::Error::downcast_ref::<Error>);
            error.is_some_and(|error| error.kind() == ErrorKind::Unavailable)
        };
        let begun = Instant::now();
        let mut result = self.only_node();
        if is_unreachable(&result) {
            out.note("waiting for the node: its port for clients is by default its own port + 1");
        }
        while is_unreachable(&result) && begun.elapsed() < self.timeout {
            thread::sleep(START_PAUSE);
            result = self.only_node();
        }
        result
    }

    /// Returns the node that `--node` names, or else the only one.
    fn only_node(&self) -> Result<ClusterNode> {
        let answers = self.ask_all()?;
        if self.node.is_some() {
            return self.choose_among(answers);
        }
        let answers = Vec::from_iter(answers);
        let names = answers.iter().flatten().map(|node| &*node.summary.name);
        let names = Vec::from_iter(names).join(", ");
        ensure!(
            answers.len() == 1 || names.is_empty(),
            "this request goes to exactly one node: pass --node with one of {names}"
        );
        self.choose_among(answers)
    }
}

/// Returns an error that lists why each address failed. If any node denied permission, the error
/// has that kind.
fn no_answer(mut failures: Vec<FailedEndpoint>) -> anyhow::Error {
    failures.sort_by_key(|failure| {
        (failure.error.kind() != ErrorKind::PermissionDenied, failure.address)
    });
    let Some(kind) = failures.first().map(|failure| failure.error.kind()) else {
        return anyhow!("no node has answered");
    };
    let reasons =
        failures.iter().map(|FailedEndpoint { address, error }| format!("{address}: {error}"));
    let text = format!("no node has answered: {}", Vec::from_iter(reasons).join("; "));
    Error::new(kind, text).into()
}
