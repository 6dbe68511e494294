//! Describes log entries in words. The texts have a limited length, and no control characters.

use bytes::Bytes;

use crate::base::entry::ConfStep;
use crate::cluster::consensus::stopped::conf_steps;
use crate::mvcc::KeyRange;
use crate::state_machine::queue::{JobChange, JobCommand};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, PutCommand, TxnCommand,
};
use crate::state_machine::{Command, LeaseProcess, MemberChange, StopStage, served_minutes};

/// The maximum number of list items that a description shows.
const MAX_ITEMS: usize = 8;

/// The maximum number of bytes of a key or name that a description shows.
const MAX_KEY_BYTES: usize = 200;

/// The maximum depth of nested transactions that a description shows.
const MAX_LEVELS: usize = 2;

pub(super) fn conf_change(data: Bytes) -> String {
    let step = |step: &ConfStep| match step {
        ConfStep::Voter(id) => format!("{id} is a voter"),
        ConfStep::Learner(id) => format!("{id} is a learner"),
        ConfStep::Remove(id) => format!("{id} leaves"),
    };
    match conf_steps(data) {
        None => "malformed change of the configuration".to_owned(),
        Some(steps) if steps.is_empty() => "end the joint configuration".to_owned(),
        Some(steps) => format!("configure: {}", list(steps.iter().map(step))),
    }
}

pub(super) fn command(command: &Command) -> String {
    match command {
        Command::ExtendedPut(extended) => {
            let lease =
                (extended.ttl > 0).then(|| format!(" with a new lease of {} ms", extended.ttl));
            let condition = if extended.if_absent { " if it is absent" } else { "" };
            format!("{}{}{condition}", describe_put(&extended.put), lease.unwrap_or_default())
        }
        Command::Put(put) => describe_put(put),
        Command::Delete(delete) => format!("delete {}", describe_range(&delete.range)),
        Command::Txn(txn) => describe_txn(txn, MAX_LEVELS),
        Command::Job(job) => describe_job(job),
        Command::Claim(claim) => {
            format!(
                "ack {} and claim up to {} jobs of {} with lease {}",
                claim.acks.len(),
                claim.max_jobs,
                quote(&claim.queue),
                claim.lease
            )
        }
        Command::Compact { revision } => format!("compact at revision {revision}"),
        Command::Announce(announcement) => match announcement.candidacy.stop_stage {
            StopStage::Running if served_minutes(&announcement.version) > 0 => {
                format!("announce the served minutes in {}", quote(&announcement.version))
            }
            StopStage::Running => {
                format!("announce a start of version {}", quote(&announcement.version))
            }
            StopStage::Finishing => "announce a stop".to_owned(),
            StopStage::Closing => "announce a close".to_owned(),
        },
        Command::ChangeMembers(change) => member_change(change),
        Command::FinishChange { requested_at, refusal, .. } => {
            let verb = if refusal.is_some() { "refuse" } else { "finish" };
            format!("{verb} the change of the members in entry {requested_at}")
        }
        Command::Grant { lease, ttl, .. } if lease.get() == 0 => {
            format!("grant a lease of {ttl} ms")
        }
        Command::Grant { lease, ttl, .. } => format!("grant lease {lease} of {ttl} ms"),
        Command::Revoke { lease, .. } => format!("revoke lease {lease}"),
        Command::Renew { leases, .. } => {
            format!("renew leases {}", list(leases.iter().map(|(id, _)| id.to_string())))
        }
        Command::Tick { advance } => format!("advance the lease clock by {advance} ms"),
        Command::Continue => "continue the unfinished command".to_owned(),
        Command::SetAttributes(changes) => {
            format!("change attributes {}", list(changes.keys().map(quote)))
        }
        Command::OpenOrigin { name } | Command::OpenChosenOrigin { name, .. } => {
            format!("open an origin for client {}", quote(name))
        }
        Command::ProcessGone { process, grace, .. } => {
            format!("end the tied leases of {} after {grace} ms", lease_process(process))
        }
        Command::ProcessConnected { process, link } => {
            format!("record link {link} of {}", lease_process(process))
        }
        Command::RaiseFormat { format } => format!("raise the format to {format}"),
        Command::Padding { .. } => "test the links and disks of the members".to_owned(),
        Command::WallTime { time } => format!("start the jobs that are due at Unix time {time} ms"),
        Command::CheckState => "compare the states of the members".to_owned(),
    }
}

fn lease_process(process: &LeaseProcess) -> String {
    match process {
        LeaseProcess::Member { node, .. } => format!("member {node}"),
        LeaseProcess::Client { name, .. } => format!("client {}", quote(name)),
    }
}

fn member_change(change: &MemberChange) -> String {
    match change {
        MemberChange::Invite(invitation) => {
            format!("invite {} at {}", quote(&invitation.name), quote(&invitation.address))
        }
        MemberChange::Bind { id, .. } => format!("bind member {id} to its directory"),
        MemberChange::Promote { id, .. } => format!("promote member {id}"),
        MemberChange::MoveVotes { promoted, demoted, .. } => {
            let promoted = promoted.iter().map(|id| format!("promote {id}"));
            let demoted = demoted.iter().map(|id| format!("demote {id}"));
            format!("move votes: {}", list(Vec::from_iter(promoted.chain(demoted)).into_iter()))
        }
        MemberChange::MarkStandby { id } => format!("make member {id} a standby"),
        MemberChange::Demote { id } => format!("demote member {id}"),
        MemberChange::Remove { id } => format!("remove member {id}"),
        MemberChange::Evict { id } => format!("remove the unreachable member {id}"),
        MemberChange::Leave { id } => format!("let member {id} leave"),
        MemberChange::SetVoters { count } => format!("set the minimum of voters to {count}"),
        MemberChange::Expire { id, .. } => format!("end the invitation of member {id}"),
        MemberChange::Move { id, address } | MemberChange::SwapAddress { id, new: address, .. } => {
            format!("move member {id} to {}", quote(address))
        }
        MemberChange::CheckStop { id } => format!("check whether member {id} may stop"),
    }
}

fn describe_put(put: &PutCommand) -> String {
    let PutCommand { key, value, lease, prev: _, ignore_value, ignore_lease: _ } = put;
    let value = if *ignore_value { "same value".to_owned() } else { size(value) };
    match lease.get() {
        0 => format!("put {} ({value})", quote(key)),
        _ => format!("put {} ({value}) with lease {lease}", quote(key)),
    }
}

fn describe_job(command: &JobCommand) -> String {
    let action = match &command.change {
        JobChange::Enqueue(job) => format!("enqueue {}", size(&job.value)),
        JobChange::Ack { claim, .. } => format!("acknowledge job {}", quote(&claim.id)),
        JobChange::Fail { claim, .. } => format!("fail job {}", quote(&claim.id)),
        JobChange::Extend { claim, .. } => format!("extend the claim of job {}", quote(&claim.id)),
        JobChange::Release { claim, .. } => format!("release job {}", quote(&claim.id)),
        JobChange::Unclaim { lease, .. } => format!("release the jobs of a claim of lease {lease}"),
        JobChange::Cancel { id } => format!("cancel job {}", quote(id)),
        JobChange::Retry { id } => format!("retry job {}", quote(id)),
        JobChange::ReserveNext => "reserve the next job".to_owned(),
        JobChange::Clear => "delete jobs".to_owned(),
        JobChange::ClearOutcomes { receipts } => format!("delete {} outcomes", receipts.len()),
        JobChange::SetPaused(true) => "pause claims".to_owned(),
        JobChange::SetPaused(false) => "resume claims".to_owned(),
        JobChange::Register { lease, .. } => format!("register a worker with lease {lease}"),
    };
    format!("{action} in {}", quote(&command.queue))
}

fn describe_txn(command: &TxnCommand, levels: usize) -> String {
    let operation = |op: &OpCommand| match op {
        OpCommand::Range(query) => format!("read {}", describe_range(&query.range)),
        OpCommand::Put(put) => describe_put(put),
        OpCommand::Delete(delete) => format!("delete {}", describe_range(&delete.range)),
        OpCommand::Txn(txn) if levels > 0 => format!("({})", describe_txn(txn, levels - 1)),
        OpCommand::Txn(_) => "a nested transaction".to_owned(),
        OpCommand::Job(job) => describe_job(job),
    };
    let parts = [
        ("if", list(command.compares.iter().map(condition))),
        ("then", list(command.success.iter().map(operation))),
        ("else", list(command.failure.iter().map(operation))),
    ];
    let used = parts.iter().filter(|(_, items)| !items.is_empty());
    used.fold("transaction".to_owned(), |text, (word, items)| format!("{text} {word} {items}"))
}

fn condition(condition: &CompareCondition) -> String {
    let (field, operand) = match &condition.target {
        CompareTarget::Version(version) => ("version", version.to_string()),
        CompareTarget::CreateRevision(revision) => ("create_revision", revision.to_string()),
        CompareTarget::ModRevision(revision) => ("mod_revision", revision.to_string()),
        CompareTarget::Value(value) => ("value", size(value)),
        CompareTarget::Lease(lease) => ("lease", lease.to_string()),
        CompareTarget::Attribute(value) => {
            ("attribute", value.as_deref().map_or("none".into(), size))
        }
        CompareTarget::Listing(listed) => {
            ("listing", format!("{} keys at revision {}", listed.keys, listed.revision))
        }
    };
    let operator = match condition.operator {
        CompareOperator::Equal => "=",
        CompareOperator::NotEqual => "!=",
        CompareOperator::Greater => ">",
        CompareOperator::Less => "<",
    };
    format!("{field}({}) {operator} {operand}", describe_range(&condition.range))
}

fn describe_range(range: &KeyRange) -> String {
    let end = range.end().map_or_default(quote);
    range.single().map_or_else(|| format!("{}..{end}", quote(range.start())), quote)
}

fn size(value: &[u8]) -> String {
    format!("{} bytes", value.len())
}

fn quote(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let rest = if bytes.len() > MAX_KEY_BYTES { "..." } else { "" };
    format!("\"{}\"{rest}", bytes[..bytes.len().min(MAX_KEY_BYTES)].escape_ascii())
}

fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(MAX_ITEMS);
    let named = items.take(MAX_ITEMS).collect::<Vec<_>>().join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}
