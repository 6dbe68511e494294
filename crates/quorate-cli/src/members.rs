//! The commands about the nodes of a running cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use quorate::admin::{MemberSummary, NodeSummary};
use quorate::alarm::Alarm;
use quorate::inspect::InspectOptions;
use quorate::members::MemberRole;
use quorate::{Error, ErrorKind, Revision, WriteOutcome};

use crate::arguments::{Bootstrap, MembersCommand};
use crate::cluster::{Cluster, ClusterNode, FailedEndpoint};
use crate::output::{Field, Output};
use crate::rows;
use crate::values::Decoder;

/// Prints the cluster status as seen by the chosen node, and lists all nodes. Returns whether
/// every node answered and there is no alarm.
pub(crate) fn status(cluster: &Cluster, out: &mut Output) -> Result<bool> {
    let (node, rise, nodes, summaries) = cluster.retry(out, |_| {
        let mut answers = Vec::from_iter(cluster.ask_all()?);
        answers.sort_by_key(|answer| match answer {
            Ok(node) => node.address,
            Err(failure) => failure.address,
        });
        let nodes = Vec::from_iter(answers.iter().map(rows::node));
        // Collect every node's summary, because only the affected node reports a slow or full disk.
        let summaries = Vec::from_iter(answers.iter().flatten().map(|node| node.summary.clone()));
        let node = cluster.choose_among(answers)?;
        let rise = node.admin.format_rise()?;
        Ok((node, rise, nodes, summaries))
    })?;
    let have_answered = summaries.len() == nodes.len();
    let alarms = merge_alarms(&summaries);

    let mut row = rows::cluster_status(&node.summary, nodes);
    row.push(("format_rise", rows::format_rise(rise.as_ref(), out.is_json)));
    if out.is_json {
        let fields = alarms.iter().map(|(alarm, names)| rows::alarm(names, alarm));
        row.push(("alarms", Field::List(fields.collect())));
        out.record(row);
    } else {
        out.record(row);
        for (alarm, names) in &alarms {
            let title = format!("ALARM on {}: {}", names.join(", "), alarm.problem);
            out.paragraph(&title, &alarm.remedy);
        }
    }
    Ok(have_answered && alarms.is_empty())
}

/// Returns each distinct alarm with the names of the nodes that report it, the most urgent first.
///
/// If two endpoints lead to one node, only its later summary counts.
fn merge_alarms(summaries: &[NodeSummary]) -> Vec<(&Alarm, Vec<String>)> {
    let by_node = BTreeMap::from_iter(
        summaries.iter().map(|summary| ((&summary.name, summary.id), &summary.alarms)),
    );
    let mut merged: Vec<(&Alarm, Vec<String>)> = Vec::new();
    for ((name, _), alarms) in by_node {
        for alarm in alarms {
            match merged.iter_mut().find(|(other, _)| *other == alarm) {
                Some((_, names)) => names.push(name.clone()),
                None => merged.push((alarm, vec![name.clone()])),
            }
        }
    }
    merged.sort_by_key(|(alarm, _)| alarm.kind);
    merged
}

/// Lists the clients of all nodes. Returns whether every node has answered.
pub(crate) fn clients(cluster: &Cluster, out: &mut Output) -> Result<bool> {
    let summary = cluster.on_node(out, |_, node| Ok(node.summary))?;
    if !summary.may_read_all {
        let text = "only a client that may read all keys sees the names of other clients";
        return Err(Error::new(ErrorKind::PermissionDenied, text).into());
    }

    // If two endpoints lead to one node, the map has its clients once.
    let mut clients = BTreeMap::new();
    let mut have_answered = true;
    for answer in cluster.ask_all()? {
        let listed = answer.and_then(|ClusterNode { address, admin, summary }| {
            let listed = admin.clients().map_err(|error| FailedEndpoint { address, error })?;
            Ok((summary.name, listed))
        });
        match listed {
            Ok((member, listed)) => {
                for client in listed {
                    clients.insert((client.name.clone(), member.clone()), client);
                }
            }
            Err(FailedEndpoint { address, error }) => {
                have_answered = false;
                out.note(format_args!("warning: the clients of {address} are missing: {error}"));
            }
        }
    }
    let row = if out.is_json { rows::client } else { rows::brief_client };
    let has_clients = out.rows(clients.iter().map(|((_, member), client)| row(member, client)));
    if !has_clients && !out.is_json {
        out.note("no client is connected to these endpoints");
    }
    Ok(have_answered)
}

pub(crate) fn bootstrap(cluster: &Cluster, arguments: &Bootstrap, out: &mut Output) -> Result<()> {
    let open = |path: &PathBuf| {
        let metadata =
            path.metadata().with_context(|| format!("cannot open {}", path.display()))?;
        ensure!(metadata.is_file(), "{} is not a regular file", path.display());
        // Refuse a file of another kind before the upload, and with the name that the user knows.
        InspectOptions::new().open(path)?;
        File::open(path).with_context(|| format!("cannot open {}", path.display()))
    };
    let path = arguments.from.as_ref();
    let backup = path.map(open).transpose()?;
    let node = cluster.wait_for_only_node(out)?;
    let name = &node.summary.name;
    let above_revision = arguments.above_revision.map(Revision::new);
    let admin = node.admin.above_revision(above_revision.unwrap_or_default());
    let result = match backup {
        Some(file) => {
            out.note(format_args!("uploading: once {name} has the file, Ctrl-C does not stop it"));
            admin.bootstrap_from(&file, file.metadata()?.len())
        }
        None => admin.bootstrap(),
    };
    result.map_err(|error| {
        let text = if error.outcome() == WriteOutcome::Unknown {
            format!("{name} may have bootstrapped a cluster: check `quorate status` before a retry")
        } else if let Some(path) = path.filter(|_| error.is_corrupt()) {
            format!("{name} did not bootstrap a cluster, because {} is corrupt", path.display())
        } else if error.kind() == ErrorKind::ClusterExists {
            format!("{name} has refused")
        } else {
            format!("{name} did not bootstrap a cluster")
        };
        anyhow::Error::new(error).context(text)
    })?;
    out.note(format_args!(
        "{name} has bootstrapped a cluster: it opens when most voters have joined"
    ));
    if path.is_some() {
        out.note(format_args!(
            "jobs and due times of schedules since the backup can run again, and delays and TTLs \
             continue with the time that was left at the backup, unless a job has a fixed time"
        ));
    }
    Ok(())
}

pub(crate) fn raise_format(cluster: &Cluster, out: &mut Output) -> Result<()> {
    let (before, rise) = cluster
        .on_node(out, |_, node| Ok((node.summary.store.format, node.admin.format_rise()?)))?;
    let Some(rise) = rise else {
        out.note(format_args!("the cluster has format {before}, and no rise is pending"));
        return Ok(());
    };
    ensure!(rise.remaining.is_some(), "the format cannot rise yet: it rises {rise}");
    let format = rise.format;
    out.confirm(format_args!(
        "raise the format from {before} now (it would rise {rise}), after which older releases \
         cannot start"
    ))?;
    cluster.on_node(out, |_, node| Ok(node.admin.raise_format(format)?))?;
    out.note(format_args!("the cluster has format {format}"));
    Ok(())
}

pub(crate) fn members(
    cluster: &Cluster,
    command: Option<&MembersCommand>,
    decoder: Decoder,
    out: &mut Output,
) -> Result<()> {
    let summary = &cluster.on_node(out, |_, node| Ok(node.summary))?;
    match command.unwrap_or(&MembersCommand::List) {
        MembersCommand::List => {
            out.rows(summary.members.iter().map(rows::running_member));
        }
        MembersCommand::Remove { member } => {
            let MemberSummary { id, name, role, .. } =
                find(summary, &decoder.text("MEMBER", member)?)?;
            out.confirm(format_args!("remove the {role} {name} ({id}), whose node then halts"))?;
            cluster.on_node(out, |_, node| Ok(node.admin.remove_member(*id)?))?;
        }
        MembersCommand::SetVoters { count } => {
            let count = usize::from(*count);
            let before = summary.target_voters;
            if count < before {
                out.confirm(format_args!("reduce the number of voters from {before} to {count}"))?;
            }
            cluster.on_node(out, |_, node| Ok(node.admin.set_voters(count)?))?;
        }
        MembersCommand::Transfer { member } => {
            let to = find(summary, &decoder.text("MEMBER", member)?)?;
            ensure!(to.role == MemberRole::Voter, "{} is a {}, not a voter", to.name, to.role);
            let leads = |summary: &NodeSummary| {
                summary.members.iter().any(|own| own.is_raft_leader && own.id == summary.id)
            };
            let missing =
                || Error::new(ErrorKind::Unavailable, "no endpoint belongs to the Raft leader");
            cluster.retry(out, |_| {
                let mut nodes = cluster.ask_all()?.into_iter().flatten();
                let leader = nodes.find(|node| leads(&node.summary)).ok_or_else(missing)?;
                Ok(leader.admin.transfer_leader(to.id)?)
            })?;
        }
    }
    Ok(())
}

fn find<'a>(summary: &'a NodeSummary, wanted: &str) -> Result<&'a MemberSummary> {
    let members = summary.members.iter();
    let found = members.filter(|member| member.name == wanted || member.id.to_string() == wanted);
    match Vec::from_iter(found)[..] {
        [member] => Ok(member),
        [] => bail!("no member has the name or the id {wanted:?}: see `quorate members`"),
        _ => bail!("several members have the name {wanted:?}: pass an id from `quorate members`"),
    }
}
