//! Runs the scripts in `tests/scripts/state_machine/`.
//!
//! Each script starts with members 1, 2 and 3 and an empty store.
//!
//! ```text
//! NODE: put KEY=VALUE [lease=ID] [prev] [keep-value] [keep-lease]
//!                                            one entry, proposed by NODE
//! NODE: txn 'TXN'                            for the syntax, see script/txn_parser.rs
//! NODE: delete KEY [END] [prev]              END "\0": all keys from KEY on
//! NODE: enqueue QUEUE VALUE                  for all commands of queues, see script/job_parser.rs
//! NODE: compact R
//! NODE: announce [ADDRESS]                   announces a boot, and may move the member
//! NODE: grant ID TTL [in=SCOPE]              ID 0: generates an id; TTL in milliseconds
//! NODE: revoke ID [in=SCOPE]
//! NODE: renew ID.. [in=SCOPE] [granted=INDEX]
//! NODE: set KEY [VALUE]                      writes or deletes an attribute
//! NODE: open NAME                            opens an origin for a client
//! NODE: tick MS                              advances the lease clock
//! NODE: continue                             continues an unfinished command
//!   seq=N        by default, the next sequence of the node and boot
//!   ack=N        the watermark; by default, the previous one, at first 1
//!   boot=N       by default, the previous one, at first 1; a new boot starts at sequence 1
//!   inc=N        the node's incarnation; by default, NODE * 11
//!   index=N term=N    the log position; by default, the next index and the previous term
//!   client= leases= keys= if=    the restriction: see restriction_parser.rs
//! empty                                      the first entry of a new leader
//! conf ID.. [learners=ID,..] [outgoing=ID,..]
//!                                            changes the configuration; ID..: the voters
//! raw HEX                                    an entry with these bytes
//! limit N                                    an entry makes at most N changes, by default 5000
//! state                                      prints everything except the records and leases
//! leases                                     prints the lease clock, and the leases by expiry
//! jobs                                       prints the record of each job
//! origins                                    prints the origins of the clients
//! records                                    prints every record by position
//! outcome NODE boot=N seq=N                  prints the recorded response to a proposal
//! pin                                        takes a state snapshot
//! sections                                   prints the sections of the snapshot
//! install                                    replaces the state with the snapshot
//! ```

mod job_parser;
mod txn_parser;

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Context};

use super::{genesis, member_ids, restriction_parser};
use crate::base::format::FormatRange;
use crate::base::ids::{BootId, Incarnation, Index, LeaseId, Revision};
use crate::mvcc::tests::fixtures::repository_path;
use crate::mvcc::tests::script::number;
use crate::mvcc::{KeyRange, KeyValue, MvccReader, Query};
use crate::state_machine::MemberChange;
use crate::state_machine::queue::{JobKey, JobPart, JobRecord, JobResponse};
use crate::state_machine::response_codec::tests::check_encoding;
use crate::state_machine::txn::{DeleteCommand, OpCommandResponse, PutCommand, TxnCommandResponse};
use crate::state_machine::*;
use crate::testing::reload::reload;

/// The default of [`Config::max_txn_ops`](crate::Config::max_txn_ops).
const MAX_TXN_OPS: usize = 128;

type MachineScriptResult<T = String> = std::result::Result<T, Box<dyn StdError>>;

/// The values of a node's last proposal, from which the defaults of the next one follow.
#[derive(Clone, Copy)]
struct ProposalDefaults {
    boot: u64,
    sequence: u64,
    watermark: u64,
}

struct MachineScriptRunner {
    machine: StateMachine,
    /// Created once, at the start. It must see all published changes, also after an `install`.
    reader: MvccReader,
    defaults: BTreeMap<u64, ProposalDefaults>,
    snapshot: Option<StateSnapshot>,
}

impl MachineScriptRunner {
    fn new() -> Self {
        let machine = StateMachine::new(genesis());
        let reader = machine.reader();
        Self { machine, reader, defaults: BTreeMap::new(), snapshot: None }
    }

    fn propose(
        &mut self,
        command: &goldenscript::Command,
        prefix: Option<&str>,
    ) -> MachineScriptResult {
        let node = prefix.ok_or("the command needs a node, as in \"1: put a=1\"")?.parse()?;
        let mut args = command.consume_args();
        let origin = self.origin(node, &mut args)?;
        let position = self.entry_at(EntryKind::Normal, &mut args)?;
        let restriction = restriction_parser::parse(&mut args)?;
        let command = parse_command(&command.name, &mut args)?;
        args.reject_next()?;
        let mut data = command.encode();
        restriction.append_to(&mut data);
        set_origin(&mut data, &origin);
        let entry = Entry { data: data.freeze(), ..position };
        let Origin { boot, sequence, watermark, .. } = origin;
        let name = format!("#{sequence} of boot {boot}");
        let text = self.apply(&entry)?;
        self.defaults.insert(node, ProposalDefaults { boot: boot.get(), sequence, watermark });
        Ok(format!("{name} {text}"))
    }

    fn origin(&self, node: u64, args: &mut ArgumentConsumer<'_>) -> MachineScriptResult<Origin> {
        let initial = |boot| ProposalDefaults { boot, sequence: 0, watermark: 1 };
        let defaults = self.defaults.get(&node).copied().unwrap_or_else(|| initial(1));
        let boot = number(args, "boot")?.unwrap_or(defaults.boot);
        let defaults = if boot > defaults.boot { initial(boot) } else { defaults };
        Ok(Origin {
            node: NodeId::new(node),
            incarnation: Incarnation::new(number(args, "inc")?.unwrap_or(node * 11)),
            boot: BootId::new(boot),
            sequence: number(args, "seq")?.unwrap_or(defaults.sequence + 1),
            watermark: number(args, "ack")?.unwrap_or(defaults.watermark),
        })
    }

    /// Returns an empty entry at the log position in the arguments, by default the next one.
    fn entry_at(
        &self,
        kind: EntryKind,
        args: &mut ArgumentConsumer<'_>,
    ) -> MachineScriptResult<Entry> {
        let (index, term) = self.machine.applied();
        let index = number(args, "index")?.map_or(index.next(), Index::new);
        let term = number(args, "term")?.map_or(term, Term::new);
        Ok(Entry { index, term, kind, data: Bytes::new() })
    }

    fn apply(&mut self, entry: &Entry) -> MachineScriptResult {
        let applied = self.machine.apply(entry)?;
        check_encoding(&applied.response);
        self.machine.publish();
        assert_eq!(self.reader.revision(), self.machine.mvcc().revision());
        Ok(format!("at {}: {}\n", entry.index, format_response(&applied.response)))
    }

    fn conf(&mut self, args: &mut ArgumentConsumer<'_>) -> MachineScriptResult {
        let mut conf = ConfState::default();
        for (key, list) in [
            ("learners", &mut conf.learners),
            ("outgoing", &mut conf.voters_outgoing),
            ("next", &mut conf.learners_next),
        ] {
            for id in args.take_key(key).into_iter().flat_map(|ids| ids.split(',')) {
                list.push(NodeId::new(id.parse()?));
            }
        }
        let entry = self.entry_at(EntryKind::ConfChange, args)?;
        while let Some(id) = args.next_pos() {
            conf.voters.push(NodeId::new(id.parse()?));
        }
        args.reject_next()?;
        self.machine.apply_conf(&entry, conf)?;
        Ok(format!("at {}\n", entry.index))
    }

    fn state(&self) -> MachineScriptResult {
        let (index, term) = self.machine.applied();
        let conf = self.machine.conf();
        let mut out = format!("applied {index} term {term}, revision ");
        write!(out, "{}, ", self.machine.mvcc().revision())?;
        match self.machine.mvcc().compacted() {
            Some(compacted) => writeln!(out, "compacted {compacted}")?,
            None => writeln!(out, "never compacted")?,
        }
        write!(out, "voters {:?}", member_ids(&conf.voters))?;
        write!(out, " learners {:?}", member_ids(&conf.learners))?;
        writeln!(out, " outgoing {:?}", member_ids(&conf.voters_outgoing))?;
        for member in self.machine.members().iter() {
            write!(out, "member {} \"{}\" at \"{}\"", member.id, member.name, member.address)?;
            match member.incarnation {
                Some(incarnation) => write!(out, " bound to {incarnation}")?,
                None => write!(out, " unbound")?,
            }
            writeln!(out, "{}", if member.learner { " learner" } else { "" })?;
        }
        for (node, window) in self.machine.state.windows.iter() {
            write!(out, "window {node} boot {}, {}", window.boot, format_slots(&window.responses))?;
        }
        out.push_str(&self.origins()?);
        Ok(out)
    }

    fn origins(&self) -> MachineScriptResult {
        let mut out = String::new();
        for (id, origin) in self.machine.state.clients.iter() {
            let name = origin.name.escape_ascii();
            let slots = format_slots(&origin.responses);
            write!(out, "origin {id} of {name}, used at {}, {slots}", origin.last_use)?;
        }
        Ok(out)
    }

    fn jobs(&self) -> MachineScriptResult {
        let all =
            self.machine.mvcc().view().query(&Query::new(KeyRange::all())).expect("it is readable");
        let mut out = String::new();
        for kv in &all.kvs {
            let Some((job, JobPart::State(state))) = JobKey::parse(kv.key()) else { continue };
            let id = job.id.escape_ascii();
            let record = JobRecord::of(kv);
            let until = record.deadline(state).map_or_default(|at| format!(" until {at}"));
            writeln!(out, "job {id}: {state:?}{until}, {} failures", record.attempts)?;
        }
        Ok(out)
    }

    fn leases(&self) -> MachineScriptResult {
        let leases = self.machine.leases();
        let LeaseClock { now, last_tick_term } = leases.clock();
        let mut out = format!("clock {now}, ticked in term {last_tick_term}\n");
        for id in leases.ids_by_expiry() {
            let lease = leases.get(id).ok_or("the expiry order contains an unknown lease")?;
            write!(out, "lease {id}: ttl {}, ", lease.ttl)?;
            if !lease.scope.is_empty() {
                write!(out, "in {}, ", lease.scope.escape_ascii())?;
            }
            if !lease.owner.is_empty() {
                write!(out, "of {}, ", lease.owner.escape_ascii())?;
            }
            match lease.until {
                Some(until) => write!(out, "until {until}")?,
                None => write!(out, "fresh")?,
            }
            for key in lease.keys() {
                write!(out, " {}", key.escape_ascii())?;
            }
            writeln!(out)?;
        }
        Ok(out)
    }

    fn records(&self) -> MachineScriptResult {
        let mut out = String::new();
        for record in self.machine.mvcc().pin_history().records() {
            writeln!(out, "{record:?}")?;
        }
        Ok(out)
    }

    fn sections(&self) -> MachineScriptResult {
        let snapshot = self.snapshot.as_ref().ok_or("there is no snapshot: run pin first")?;
        let sizes = snapshot
            .sections()
            .map(Result::unwrap)
            .map(|section| format!("{} bytes\n", section.bytes.len()));
        Ok(sizes.collect())
    }

    fn install(&mut self) -> MachineScriptResult {
        let snapshot = self.snapshot.as_ref().ok_or("there is no snapshot: run pin first")?;
        let restored = reload(snapshot)?;
        assert_eq!(restored.hash(), snapshot.hash(), "invariant 6 of the state machine");
        drop(self.machine.replace(restored));
        assert_eq!(self.reader.revision(), self.machine.mvcc().revision());
        Ok(String::new())
    }

    fn outcome(&self, args: &mut ArgumentConsumer<'_>) -> MachineScriptResult {
        let node = NodeId::new(args.next_pos().ok_or("outcome needs a node")?.parse()?);
        let boot = number(args, "boot")?.ok_or("outcome needs boot=N")?;
        let sequence = number(args, "seq")?.ok_or("outcome needs seq=N")?;
        args.reject_next()?;
        let outcome = self.machine.recorded_response(node, BootId::new(boot), sequence);
        let text = outcome.as_ref().map_or("not applied yet".to_owned(), format_response);
        Ok(format!("{text}\n"))
    }
}

impl goldenscript::Runner for MachineScriptRunner {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, context: &Context) -> MachineScriptResult {
        let mut args = command.consume_args();
        match command.name.as_str() {
            "empty" => {
                let entry = self.entry_at(EntryKind::Normal, &mut args)?;
                args.reject_next()?;
                self.apply(&entry)
            }
            "raw" => {
                let hex = args.next_pos().ok_or("raw needs bytes")?;
                let digits: Vec<_> = hex.chars().filter_map(|digit| digit.to_digit(16)).collect();
                let bytes =
                    digits.chunks(2).map(|pair| pair.iter().fold(0, |sum, digit| sum * 16 + digit));
                let data = bytes.map(u8::try_from).collect::<Result<Vec<_>, _>>()?.into();
                let position = self.entry_at(EntryKind::Normal, &mut args)?;
                self.apply(&Entry { data, ..position })
            }
            "conf" => self.conf(&mut args),
            "limit" => {
                self.machine.set_limits(MachineLimits::with_max_changes(
                    args.next_pos().ok_or("limit needs a number")?.parse()?,
                ));
                Ok(String::new())
            }
            "state" => self.state(),
            "origins" => self.origins(),
            "records" => self.records(),
            "leases" => self.leases(),
            "jobs" => self.jobs(),
            "outcome" => self.outcome(&mut args),
            "pin" => {
                self.snapshot = Some(self.machine.snapshot());
                Ok(String::new())
            }
            "sections" => self.sections(),
            "install" => self.install(),
            _ => self.propose(command, context.prefix.as_deref()),
        }
    }
}

fn parse_command(name: &str, args: &mut ArgumentConsumer<'_>) -> MachineScriptResult<Command> {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let lease = LeaseId::new(number(args, "lease")?.unwrap_or(0));
    match name {
        "put" => {
            let (key, value) = args.next_key().ok_or("put needs KEY=VALUE")?;
            let mut put = PutCommand { lease, ..PutCommand::new(bytes(key), bytes(value)) };
            while let Some(word) = args.next_pos() {
                match word {
                    "prev" => put.prev = true,
                    "keep-value" => put.ignore_value = true,
                    "keep-lease" => put.ignore_lease = true,
                    other => return Err(format!("unknown put option: {other}").into()),
                }
            }
            Ok(Command::Put(put))
        }
        "txn" => {
            let text = args.next_pos().ok_or("txn needs a transaction in quotes")?;
            let txn = txn_parser::parse(text)?;
            txn.check(MAX_TXN_OPS, 0)?;
            Ok(Command::Txn(txn))
        }
        "delete" => {
            let key = args.next_pos().ok_or("delete needs a key")?;
            let mut end = "";
            let mut prev = false;
            while let Some(word) = args.next_pos() {
                if word == "prev" { prev = true } else { end = word }
            }
            Ok(Command::Delete(DeleteCommand {
                range: KeyRange::from_wire(bytes(key), bytes(end)),
                prev,
            }))
        }
        "enqueue" | "claim" | "ack" | "fail" | "reject" | "release" | "extend" | "unclaim"
        | "cancel" | "retry" | "clear" => job_parser::parse(name, args, lease),
        "compact" => {
            let revision = args.next_pos().ok_or("compact needs a revision")?.parse()?;
            Ok(Command::Compact { revision: Revision::new(revision) })
        }
        "announce" => {
            let address = args.next_pos().map(ToOwned::to_owned);
            Ok(Command::Announce(Box::new(Announcement {
                formats: FormatRange::SUPPORTED,
                address,
                version: "1".to_owned(),
                ..Announcement::default()
            })))
        }
        "remove" => {
            let id = NodeId::new(args.next_pos().ok_or("remove needs a member")?.parse()?);
            Ok(Command::ChangeMembers(Box::new(MemberChange::Remove { id })))
        }
        "finish" => {
            let requested_at = Index::new(args.next_pos().ok_or("finish needs an index")?.parse()?);
            Ok(Command::FinishChange { requested_at, refusal: None, secret: 0 })
        }
        "open" => Ok(Command::OpenOrigin { name: args.next_pos().map_or_default(bytes) }),
        "set" => {
            let key = args.next_pos().map(bytes).ok_or("set needs a key")?;
            let value = args.next_pos().map(bytes);
            Ok(Command::SetAttributes([(key, value)].into()))
        }
        name => parse_lease_command(name, args),
    }
}

fn parse_lease_command(
    name: &str,
    args: &mut ArgumentConsumer<'_>,
) -> MachineScriptResult<Command> {
    let scope = args.take_key("in").map(|scope| Bytes::copy_from_slice(scope.as_bytes()));
    let scope = scope.unwrap_or_default();
    let granted_at = Index::new(number(args, "granted")?.unwrap_or(0));
    let mut numbers = Vec::new();
    while let Some(word) = args.next_pos() {
        numbers.push(word.parse::<u64>()?);
    }
    match (name, &*numbers) {
        ("grant", [id, ttl]) => {
            Ok(Command::Grant { lease: LeaseId::new(*id), ttl: *ttl, scope, process: None })
        }
        ("revoke", [id]) => Ok(Command::Revoke { lease: LeaseId::new(*id), granted_at, scope }),
        ("renew", ids) => {
            let leases = ids.iter().map(|id| (LeaseId::new(*id), granted_at)).collect();
            Ok(Command::Renew { leases, scope })
        }
        ("tick", [advance]) => Ok(Command::Tick { advance: *advance }),
        ("continue", []) => Ok(Command::Continue),
        _ => Err(format!("unknown command {name}").into()),
    }
}

fn format_response(response: &CommandResponse) -> String {
    match response {
        CommandResponse::Empty => "empty".to_owned(),
        CommandResponse::Put { revision, prev } => format_put(*revision, prev.as_ref()),
        CommandResponse::Deleted { revision, count, prev } => {
            format_delete(*revision, *count, prev)
        }
        CommandResponse::Txn(response) => format_txn(response),
        CommandResponse::Job(outcome) => format_job(*outcome),
        CommandResponse::Claimed(claimed) => match &claimed.jobs[..] {
            [] => format!("no job, {} ready", claimed.ready),
            [job] => {
                let id = JobKey::parse(job.value.key()).expect("it is a job").0.id.escape_ascii();
                format!("claimed {id} with token {}, after {} failures", job.token, job.attempts)
            }
            jobs => panic!("a script claims one job at a time: {jobs:?}"),
        },
        CommandResponse::Compacted { revision } => format!("compacted, revision {revision}"),
        CommandResponse::AttributeSet { existed } => format!("set attribute, existed: {existed}"),
        CommandResponse::ExtendedPut { .. } => format!("{response:?}"),
        CommandResponse::Announced => "announced".to_owned(),
        CommandResponse::MemberChanged(id) => format!("changed member {id}"),
        CommandResponse::Granted { lease, ttl, .. } => format!("granted {lease} for {ttl}"),
        CommandResponse::Revoked { lease, revision } => {
            format!("revoked {lease}, revision {revision}")
        }
        CommandResponse::Renewed(leases) => {
            let ttl = |terms: &lease::LeaseTerms| terms.ttl.to_string();
            let ttls = leases.iter().map(|terms| terms.as_ref().map_or("gone".to_owned(), ttl));
            format!("renewed: {}", ttls.collect::<Vec<_>>().join(", "))
        }
        CommandResponse::Ticked { expired } => {
            let expired: Vec<_> = expired.iter().map(ToString::to_string).collect();
            format!("ticked, expired: {}", expired.join(", "))
        }
        CommandResponse::Rejected(rejection) => {
            format!("rejected: {}", Error::from(rejection.clone()))
        }
        CommandResponse::OriginOpened(id) => format!("opened origin {id}"),
        CommandResponse::Repeated(recorded) => format!("repeated: {}", format_response(recorded)),
        CommandResponse::Superseded => "superseded".to_owned(),
        CommandResponse::Unfinished => "unfinished".to_owned(),
        CommandResponse::Postponed => "postponed".to_owned(),
    }
}

fn format_slots<const MAX: usize>(responses: &dedup::ResponseSlots<MAX>) -> String {
    let mut text = format!("watermark {}\n", responses.base);
    for sequence in (responses.base..).take(responses.slots.len()) {
        if let Some(response) = responses.get(sequence) {
            let _ = writeln!(text, "  #{sequence} {}", format_response(&response));
        }
    }
    text
}

fn format_job(response: JobResponse) -> String {
    let effect = if response.has_changed() { "changed jobs" } else { "changed no job" };
    format!("{effect}, revision {}", response.revision)
}

fn format_put(revision: Revision, prev: Option<&KeyValue>) -> String {
    let before = prev.map_or_default(|prev| format!(", before: {prev:?}"));
    format!("put at revision {revision}{before}")
}

fn format_delete(revision: Revision, count: u64, prev: &[KeyValue]) -> String {
    let mut text = format!("deleted {count}, revision {revision}");
    for prev in prev {
        let _ = write!(text, "\n  {prev:?}");
    }
    text
}

fn format_txn(response: &TxnCommandResponse) -> String {
    let branch = if response.succeeded { "succeeded" } else { "failed" };
    let mut text = format!("{branch}, revision {}", response.revision);
    for response in &response.responses {
        let response = match response {
            OpCommandResponse::Put { revision, prev } => format_put(*revision, prev.as_ref()),
            OpCommandResponse::Deleted { revision, count, prev } => {
                format_delete(*revision, *count, prev)
            }
            OpCommandResponse::Job(outcome) => format_job(*outcome),
            OpCommandResponse::Txn(response) => format_txn(response),
            OpCommandResponse::Deferred { revision, .. } => {
                format!("deferred, revision {revision}")
            }
            OpCommandResponse::Range { revision, page } => {
                let mut text = format!("count {}, revision {revision}", page.count);
                if page.more {
                    text.push_str(", more");
                }
                for kv in &page.kvs {
                    let _ = write!(text, "\n  {kv:?}");
                }
                text
            }
        };
        let _ = write!(text, "\n  {}", response.replace('\n', "\n  "));
    }
    text
}

#[test]
#[expect(clippy::disallowed_methods, reason = "reads the repository's own files")]
fn scripts() {
    let directory = repository_path("tests/scripts/state_machine");
    let mut count = 0;
    for file in std::fs::read_dir(&directory).unwrap() {
        goldenscript::run(&mut MachineScriptRunner::new(), file.unwrap().path()).unwrap();
        count += 1;
    }
    assert!(count >= 6, "only {count} scripts in {directory:?}");
}
