//! The settings that name a member and its cluster. `restore` has them too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use quorate::Config;

use super::url::{Url, detect_url, member_address};
use super::values::SettingValues;

/// The name and the directories of a member, and the cluster that it bootstraps or joins.
#[derive(Clone, Debug)]
pub(crate) struct MemberSettings {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) wal_dir: Option<PathBuf>,
    pub(crate) peer_urls: Vec<Url>,
    /// The peer URLs of each member of `initial-cluster`, by its name.
    pub(crate) initial_cluster: BTreeMap<String, Vec<Url>>,
    /// The parse error, if an entry of `initial-cluster` is invalid. As in etcd, the error is
    /// reported only if the member has no data.
    pub(crate) list_error: Option<String>,
}

impl MemberSettings {
    pub(crate) fn new(values: &SettingValues) -> Result<Self> {
        let name = values.text("name").to_owned();
        let mut peer_urls = values.urls("initial-advertise-peer-urls")?;
        let mut initial_cluster = BTreeMap::<String, Vec<Url>>::new();
        let mut list_error = None;
        for item in values.list("initial-cluster") {
            match parse_entry(item) {
                Ok((name, url)) => initial_cluster.entry(name.to_owned()).or_default().push(url),
                Err(error) => list_error = Some(crate::describe(&error)),
            }
        }
        let default = values.default_of("initial-advertise-peer-urls");
        if let Some(url) = detect_url(&peer_urls, default, &values.urls("listen-peer-urls")?)
            && !initial_cluster.get(&name).is_some_and(|listed| are_same(listed, &peer_urls))
        {
            peer_urls = vec![url];
        }
        if initial_cluster.is_empty() {
            initial_cluster.insert(name.clone(), peer_urls.clone());
        }
        Ok(Self {
            data_dir: values.path("data-dir").unwrap_or_else(|| format!("{name}.etcd").into()),
            wal_dir: values.path("wal-dir"),
            name,
            peer_urls,
            initial_cluster,
            list_error,
        })
    }

    /// Returns the directory of the node. As in etcd, `data-dir` may contain other files.
    pub(crate) fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// Returns the node's configuration, without an address. Autopilot is off, because as in etcd,
    /// only operators change the membership.
    pub(crate) fn config(&self) -> Config {
        let config = Config::new(&self.name, self.member_dir())
            .autopilot(false)
            .seeds(self.seeds(true))
            .voters(self.initial_cluster.len());
        match &self.wal_dir {
            Some(dir) => config.wal_dir(dir),
            None => config,
        }
    }

    /// Returns the addresses of the other members, with plain-text URLs only if `allows_plain`.
    pub(super) fn seeds(&self, allows_plain: bool) -> impl Iterator<Item = String> {
        let others = self.initial_cluster.iter().filter(|(name, _)| **name != self.name);
        let addresses = others.map(move |(_, urls)| {
            let allowed = urls.iter().filter(|url| allows_plain || url.is_https);
            member_address(&allowed.cloned().collect::<Vec<_>>())
        });
        addresses.filter(|address| !address.is_empty())
    }

    /// Returns whether `initial-cluster` contains another member.
    pub(crate) fn has_others(&self) -> bool {
        self.initial_cluster.keys().any(|name| *name != self.name)
    }

    /// Returns this member's address from `initial-cluster`. Fails if that list is invalid, or if
    /// the address differs from `initial-advertise-peer-urls`.
    pub(crate) fn listed_address(&self) -> Result<String> {
        if let Some(error) = &self.list_error {
            bail!("{error}");
        }
        let name = &self.name;
        let missing = || format!("initial-cluster has no member {name:?}: add it, or set name");
        let urls = self.initial_cluster.get(name).with_context(missing)?;
        let listed = member_address(urls);
        let advertised = member_address(&self.peer_urls);
        ensure!(
            are_same(urls, &self.peer_urls),
            "initial-advertise-peer-urls is {advertised}: it must be {listed}, as in \
             initial-cluster"
        );
        let mut seen = BTreeSet::new();
        for url in self.initial_cluster.values().flatten() {
            let is_new = seen.insert(url);
            ensure!(is_new, "initial-cluster contains {url} twice: give each member its own URLs");
        }
        Ok(listed)
    }
}

fn parse_entry(item: &str) -> Result<(&str, Url)> {
    let invalid = || format!("initial-cluster contains {item:?}: it must be NAME=URL");
    let (name, url) = item.split_once('=').with_context(invalid)?;
    Ok((name, url.parse().context("initial-cluster")?))
}

/// Returns whether two lists contain the same URLs, either literally or after resolving their host
/// names.
fn are_same(first: &[Url], second: &[Url]) -> bool {
    let resolve = |urls: &[Url]| {
        let resolved = urls.iter().map(|url| Some((url.is_https, url.resolve().ok()?)));
        resolved.collect::<Option<BTreeSet<_>>>()
    };
    member_address(first) == member_address(second)
        || resolve(first).is_some_and(|resolved| Some(resolved) == resolve(second))
}
