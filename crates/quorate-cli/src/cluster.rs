//! Connects to a running cluster, and chooses the node for a request.

use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate::admin::{Admin, NodeSummary};
use quorate::inspect::{StateQuery, StateRow};
use quorate::{Error, ErrorKind, Store, WriteOutcome};
use quorate_tcp::Tls;
use quorate_tcp::internals::{DevFolder, OPERATOR, client_credentials};

use crate::arguments::ClusterOptions;
use crate::describe;
use crate::output::{Output, SearchedKeys};
use crate::values::Decoder;

/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The endpoints of a cluster.
pub(crate) struct Cluster {
    endpoints: Vec<String>,
    /// Whether the endpoint is from the folder of a replica in dev mode.
    is_dev: bool,
    tls: Option<Tls>,
    pub(crate) timeout: Duration,
    /// The value of `--node`. If it is set, only the node with this name may be chosen.
    pub(crate) node: Option<String>,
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
    pub(crate) fn new(options: &ClusterOptions, decoder: Decoder) -> Result<Self> {
        let mut endpoints = options.endpoints.clone();
        endpoints.retain(|endpoint| !endpoint.trim().is_empty());
        let mut credentials = options.credentials.clone();
        let files = [&options.tls_ca, &options.tls_cert, &options.tls_key].map(Option::as_ref);
        // Credentials show that the operator means a real cluster, and has forgotten its endpoints.
        let is_dev = endpoints.is_empty() && credentials.is_none() && files == [None; 3];
        if is_dev {
            let folder = DevFolder::new(DevFolder::DEFAULT);
            let endpoint = folder.endpoint();
            endpoints
                .extend(endpoint.with_context(|| format!("cannot use {}", DevFolder::DEFAULT))?);
            credentials = Some(folder.credentials(OPERATOR));
        }
        ensure!(
            !endpoints.is_empty(),
            "no cluster is named: pass the members' ports for clients as --endpoints, or set \
             QUORATE_ENDPOINTS; without credentials, the CLI uses a dev replica in ./.quorate"
        );
        let tls = match (&credentials, files) {
            _ if options.no_tls => None,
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
        let node = options.node.as_ref().map(|name| decoder.text("--node", name)).transpose()?;
        Ok(Self { endpoints, is_dev, tls, timeout: options.timeout, node })
    }

    /// Connects as an ordinary client, which needs a quorum.
    pub(crate) fn store(&self, out: &mut Output) -> Result<Store> {
        // Asking the nodes first reports a wrong port or certificate at once, and shows whether
        // there is a quorum.
        let node = self.retry(out, |out| self.choose(out))?;
        if node.summary.data_age.is_some() {
            out.note("waiting for a quorum: `quorate status` says what is missing");
        }
        let connect = match &self.tls {
            Some(tls) => quorate_tcp::connect(&self.endpoints, tls.clone()),
            None => quorate_tcp::connect_without_tls(&self.endpoints),
        };
        Ok(connect.timeout(self.timeout).wait()?)
    }

    /// Repeats `attempt` until the timeout, as long as it fails for a reason that can pass.
    ///
    /// It never repeats a change that may have taken effect.
    pub(crate) fn retry<T>(
        &self,
        out: &mut Output,
        mut attempt: impl FnMut(&mut Output) -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        let mut is_first = true;
        loop {
            match attempt(out) {
                Err(error) if can_retry(&error) && Instant::now() < deadline => {
                    if std::mem::take(&mut is_first) {
                        let limit = self.timeout.as_secs_f64();
                        out.note(format_args!("retrying for {limit} s: {}", describe(&error)));
                    }
                    thread::sleep(RETRY_PAUSE);
                }
                result => return result,
            }
        }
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

    /// Runs `request` on a [chosen](Self::choose) node. Each retry chooses again.
    pub(crate) fn on_node<T>(
        &self,
        out: &mut Output,
        mut request: impl FnMut(&mut Output, ClusterNode) -> Result<T>,
    ) -> Result<T> {
        self.retry(out, |out| {
            let node = self.choose(out)?;
            request(out, node)
        })
    }

    /// Returns a node with current data. If there is none, warns and returns the most up-to-date
    /// node.
    fn choose(&self, out: &mut Output) -> Result<ClusterNode> {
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
        out.searched =
            if node.summary.may_read_all { SearchedKeys::All } else { SearchedKeys::Readable };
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

    /// Calls `visit` with each result of a query on a chosen node, until it breaks.
    pub(crate) fn query(
        &self,
        query: &StateQuery,
        out: &mut Output,
        mut visit: impl FnMut(&mut Output, StateRow) -> ControlFlow<()>,
    ) -> Result<()> {
        let result = self.on_node(out, |out, node| {
            let mut has_rows = false;
            let result = node.admin.query(query, |row| {
                has_rows = true;
                visit(out, row)
            });
            match result {
                Err(error) if !has_rows => Err(error.into()),
                // Another attempt would repeat the rows.
                result => Ok(result),
            }
        })?;
        Ok(result?)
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
            let text = format!("no node named {name:?} has answered, only {}", names.join(", "));
            // If all endpoints have answered, the name is wrong.
            ensure!(!failures.is_empty(), text);
            return Err(Error::new(ErrorKind::Unavailable, text).into());
        }
        let newest = nodes.into_iter().max_by_key(|node| node.summary.store.applied);
        let hint = "the dev replica of ./.quorate does not seem to run";
        let explain = |error: anyhow::Error| if self.is_dev { error.context(hint) } else { error };
        newest.ok_or_else(|| explain(no_answer(failures)))
    }

    /// Like [`only_node`](Self::only_node), but waits up to the timeout for the node to start.
    pub(crate) fn wait_for_only_node(&self, out: &mut Output) -> Result<ClusterNode> {
        let hint = "the node may still be starting; if not, check that the endpoint has its port \
                    for clients, which by default is the replica's port + 1";
        let explain = |error| if can_retry(&error) { error.context(hint) } else { error };
        self.retry(out, |_| self.only_node().map_err(explain))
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

/// Returns whether the cluster was unreachable or busy, and nothing has changed.
pub(crate) fn can_retry(error: &anyhow::Error) -> bool {
    use ErrorKind::{Overloaded, Timeout, Unavailable};
    error.downcast_ref::<Error>().is_some_and(|error| {
        matches!(error.kind(), Unavailable | Timeout | Overloaded)
            && error.outcome() != WriteOutcome::Unknown
    })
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
