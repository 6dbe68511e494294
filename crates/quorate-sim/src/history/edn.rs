//! Exports a history in EDN, the format that Jepsen's checkers read.
//!
//! `docs/internals/testing.md` describes every field. No field is ever left out.

use std::collections::BTreeMap;
use std::fmt::{self, Write};

use bytes::Bytes;

use super::{CallEnd, CallError, CallResponse, History, Kv, Operation, RecordedCall};
use quorate::internals::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand, Query,
    TxnCommand,
};
use quorate::{KeyRange, Order, Revision, SortBy, WriteOutcome};

impl History {
    /// Returns the history in EDN, with one event in each line, in the order of the events.
    ///
    /// ```text
    /// {:index 0, :time 5, :process 1, :type :invoke, :f :txn, :value [[:w "a" "x"]], .., :op {..}}
    /// {:index 1, :time 9, :process 1, :type :ok, :f :txn, :value [[:w "a" "x"]], :result {..}}
    /// ```
    ///
    /// The events have the form of Jepsen's histories, so its checkers can read `:value`. `:op` and
    /// `:result` contain the complete call and its result. `docs/internals/testing.md` describes
    /// all fields.
    pub fn edn(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_edn(&mut text);
        text
    }

    fn write_edn(&self, out: &mut String) -> fmt::Result {
        let mut events = Vec::new();
        for call in self.calls() {
            events.push(HistoryEvent { number: call.invoked, call, end: None });
            if let Some(end) = &call.end {
                events.push(HistoryEvent { number: end.returned, call, end: Some(end) });
            }
        }
        events.sort_unstable_by_key(|event| event.number);

        let mut processes = Processes::default();
        for (index, HistoryEvent { call, end, .. }) in events.into_iter().enumerate() {
            let (time, kind) = match end {
                None => (call.invoked_at, "invoke"),
                Some(end) => (end.returned_at, completion_type(&call.op, &end.response)),
            };
            let process = match kind {
                "invoke" => processes.begin(call),
                _ => processes.end(call, kind == "info"),
            };
            write!(out, "{{:index {index}, :time {}, :process {process}", time.nanos())?;
            write!(out, ", :type :{kind}, ")?;
            write_reads_and_writes(out, &call.op, end.map(|end| &end.response))?;
            match end {
                None => write_call(out, call)?,
                Some(end) => write!(out, ", :result {}", AsEdn(&end.response))?,
            }
            writeln!(out, "}}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        AsEdn(self).fmt(f)
    }
}

impl fmt::Display for CallResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        AsEdn(self).fmt(f)
    }
}

/// The start or the end of a call.
struct HistoryEvent<'a> {
    /// The sequence number among all events of the history.
    number: u64,
    call: &'a RecordedCall,
    /// `None` if this event is the start of the call.
    end: Option<&'a CallEnd>,
}

/// Assigns Jepsen process numbers to clients, in order of appearance.
///
/// In Jepsen's model, a process makes no further calls after a call with an unknown outcome. The
/// client of such a call therefore gets a new process number.
#[derive(Default)]
struct Processes {
    /// The number of processes so far.
    count: u64,
    /// The process of each client that has no pending call.
    idle: BTreeMap<u32, u64>,
    /// The process of each pending call, keyed by the sequence number of the call's start.
    pending: BTreeMap<u64, u64>,
}

impl Processes {
    fn begin(&mut self, call: &RecordedCall) -> u64 {
        let process = match self.idle.remove(&call.client) {
            Some(process) => process,
            None => {
                self.count += 1;
                self.count - 1
            }
        };
        self.pending.insert(call.invoked, process);
        process
    }

    fn end(&mut self, call: &RecordedCall, is_unknown: bool) -> u64 {
        let process = self.pending.remove(&call.invoked).unwrap_or_default();
        if !is_unknown {
            self.idle.insert(call.client, process);
        }
        process
    }
}

/// Returns the `:type` of the event that ends a call. `info` means that the outcome is unknown.
fn completion_type(op: &Operation, response: &CallResponse) -> &'static str {
    match response {
        CallResponse::Failed { outcome: WriteOutcome::Unknown, .. } if !op.is_read() => "info",
        CallResponse::Failed { .. } => "fail",
        _ => "ok",
    }
}

fn write_call(out: &mut String, call: &RecordedCall) -> fmt::Result {
    let serializable = match &call.op {
        Operation::Get { serializable, .. }
        | Operation::Range { serializable, .. }
        | Operation::Txn { serializable, .. } => *serializable,
        Operation::Put(_) | Operation::Delete(_) | Operation::Compact { .. } => false,
    };
    write!(out, ", :member \"{}\", :boot {}", call.member, call.start.boot)?;
    write!(out, ", :serializable {serializable}, :op {}", AsEdn(&call.op))
}

/// Formats the reads and writes of a call in the form that Jepsen's transaction checkers expect.
fn write_reads_and_writes(
    out: &mut String,
    op: &Operation,
    response: Option<&CallResponse>,
) -> fmt::Result {
    if !is_register_access(op) {
        return write!(out, ":f :other, :value nil");
    }
    write!(out, ":f :txn, :value [")?;
    match (op, response) {
        (Operation::Put(put), _) => write!(out, "[:w {} {}]", AsEdn(&put.key), AsEdn(&put.value))?,
        (Operation::Get { key, .. }, Some(CallResponse::Get { kv, .. })) => {
            let value = kv.as_ref().map(|kv| kv.value.clone());
            write!(out, "[:r {} {}]", AsEdn(key), AsEdn(&value))?;
        }
        (Operation::Get { key, .. }, _) => write!(out, "[:r {} nil]", AsEdn(key))?,
        (_, Some(CallResponse::Range { kvs, .. })) => {
            for (index, kv) in kvs.iter().enumerate() {
                let gap = if index == 0 { "" } else { " " };
                write!(out, "{gap}[:r {} {}]", AsEdn(&kv.key), AsEdn(&kv.value))?;
            }
        }
        _ => {}
    }
    write!(out, "]")
}

/// Returns whether the call uses keys as plain registers: it writes one value, or reads whole
/// values from the newest state.
fn is_register_access(op: &Operation) -> bool {
    let is_newest = !op.is_serializable() && op.requested(None).is_empty();
    match op {
        Operation::Put(put) => !put.ignore_value,
        Operation::Get { .. } => is_newest,
        Operation::Range { query, .. } => {
            let Query { at, skips_reserved, .. } = *query;
            let plain = Query { at, skips_reserved, ..Query::new(query.range.clone()) };
            is_newest && *query == plain
        }
        Operation::Delete(_) | Operation::Txn { .. } | Operation::Compact { .. } => false,
    }
}

/// Formats a value as EDN.
struct AsEdn<'a, T: ?Sized>(&'a T);

/// A byte string becomes a string with one character for each byte.
impl fmt::Display for AsEdn<'_, Bytes> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        for byte in self.0 {
            match byte {
                b'"' | b'\\' => write!(f, "\\{}", char::from(*byte)),
                b' '..=b'~' => write!(f, "{}", char::from(*byte)),
                _ => write!(f, "\\u{byte:04x}"),
            }?;
        }
        f.write_str("\"")
    }
}

impl fmt::Display for AsEdn<'_, Revision> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T> fmt::Display for AsEdn<'_, Option<T>>
where
    for<'a> AsEdn<'a, T>: fmt::Display,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => AsEdn(value).fmt(f),
            None => f.write_str("nil"),
        }
    }
}

impl<T> fmt::Display for AsEdn<'_, Vec<T>>
where
    for<'a> AsEdn<'a, T>: fmt::Display,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (index, item) in self.0.iter().enumerate() {
            write!(f, "{}{}", if index == 0 { "" } else { " " }, AsEdn(item))?;
        }
        f.write_str("]")
    }
}

/// A range becomes `[start end]` with an exclusive end, even if it is a single key.
impl fmt::Display for AsEdn<'_, KeyRange> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = Bytes::copy_from_slice(self.0.start());
        let end = match (self.0.single(), self.0.end()) {
            (Some(key), _) => Some(Bytes::from([key, &[0]].concat())),
            (None, end) => end.map(Bytes::copy_from_slice),
        };
        write!(f, "[{} {}]", AsEdn(&start), AsEdn(&end))
    }
}

impl fmt::Display for AsEdn<'_, Operation> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Operation::Put(put) => AsEdn(put).fmt(f),
            Operation::Delete(delete) => AsEdn(delete).fmt(f),
            Operation::Get { key, at, .. } => {
                write!(f, "{{:type :get, :key {}, :at {}}}", AsEdn(key), AsEdn(at))
            }
            Operation::Range { query, .. } => AsEdn(query).fmt(f),
            Operation::Txn { txn, .. } => AsEdn(txn).fmt(f),
            Operation::Compact { revision } => {
                write!(f, "{{:type :compact, :revision {revision}}}")
            }
        }
    }
}

impl fmt::Display for AsEdn<'_, PutCommand> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PutCommand { key, value, lease, prev, ignore_value, ignore_lease } = self.0;
        write!(f, "{{:type :put, :key {}, :value {}, ", AsEdn(key), AsEdn(value))?;
        write!(f, ":lease {lease}, :prev {prev}, ")?;
        write!(f, ":ignore-value {ignore_value}, :ignore-lease {ignore_lease}}}")
    }
}

impl fmt::Display for AsEdn<'_, DeleteCommand> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DeleteCommand { range, prev } = self.0;
        write!(f, "{{:type :delete, :range {}, :prev {prev}}}", AsEdn(range))
    }
}

impl fmt::Display for AsEdn<'_, Query> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Query { range, at, limit, keys_only, count_only, skips_reserved, .. } = self.0;
        let sort = match self.0.sort {
            SortBy::Key => "key",
            SortBy::Version => "version",
            SortBy::CreateRevision => "create-revision",
            SortBy::ModRevision => "mod-revision",
            SortBy::Value => "value",
            other => unreachable!("no workload sorts by {other:?}"),
        };
        let order = match self.0.order {
            Order::Ascending => "ascending",
            Order::Descending => "descending",
        };
        write!(f, "{{:type :range, :range {}, :at {}, ", AsEdn(range), AsEdn(at))?;
        write!(f, ":limit {limit}, :sort :{sort}, :order :{order}, ")?;
        for (name, bounds) in [("mod", self.0.mod_revision), ("create", self.0.create_revision)] {
            write!(f, ":{name}-revisions [{} {}], ", bounds.min, bounds.max)?;
        }
        write!(f, ":keys-only {keys_only}, :count-only {count_only}, ")?;
        write!(f, ":skips-reserved {skips_reserved}}}")
    }
}

impl fmt::Display for AsEdn<'_, TxnCommand> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TxnCommand { compares, success, failure } = self.0;
        write!(f, "{{:type :txn, :compares {}, ", AsEdn(compares))?;
        write!(f, ":success {}, :failure {}}}", AsEdn(success), AsEdn(failure))
    }
}

impl fmt::Display for AsEdn<'_, OpCommand> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            OpCommand::Range(query) => AsEdn(query).fmt(f),
            OpCommand::Put(put) => AsEdn(put).fmt(f),
            OpCommand::Delete(delete) => AsEdn(delete).fmt(f),
            OpCommand::Txn(txn) => AsEdn(txn).fmt(f),
            OpCommand::Job(_) => f.write_str("{:type :job}"),
        }
    }
}

impl fmt::Display for AsEdn<'_, CompareCondition> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = match self.0.operator {
            CompareOperator::Equal => "equal",
            CompareOperator::NotEqual => "not-equal",
            CompareOperator::Greater => "greater",
            CompareOperator::Less => "less",
        };
        write!(f, "{{:range {}, :operator :{operator}, ", AsEdn(&self.0.range))?;
        match &self.0.target {
            CompareTarget::Version(version) => write!(f, ":field :version, :operand {version}}}"),
            CompareTarget::CreateRevision(revision) => {
                write!(f, ":field :create-revision, :operand {revision}}}")
            }
            CompareTarget::ModRevision(revision) => {
                write!(f, ":field :mod-revision, :operand {revision}}}")
            }
            CompareTarget::Value(value) => write!(f, ":field :value, :operand {}}}", AsEdn(value)),
            CompareTarget::Lease(lease) => write!(f, ":field :lease, :operand {lease}}}"),
            CompareTarget::Attribute(None) => write!(f, ":field :attribute, :operand nil}}"),
            CompareTarget::Attribute(Some(value)) => {
                write!(f, ":field :attribute, :operand {}}}", AsEdn(value))
            }
        }
    }
}

impl fmt::Display for AsEdn<'_, CallResponse> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            CallResponse::Put { revision, prev } => {
                write!(f, "{{:revision {revision}, :prev {}}}", AsEdn(prev))
            }
            CallResponse::Deleted { revision, deleted, prev } => {
                write!(f, "{{:revision {revision}, :deleted {deleted}, :prev {}}}", AsEdn(prev))
            }
            CallResponse::Get { revision, kv } => {
                write!(f, "{{:revision {revision}, :kv {}}}", AsEdn(kv))
            }
            CallResponse::Range { revision, kvs, more, count } => {
                let kvs = AsEdn(kvs);
                write!(f, "{{:revision {revision}, :kvs {kvs}, :more {more}, :count {count}}}")
            }
            CallResponse::Txn { revision, succeeded, responses } => {
                write!(f, "{{:revision {revision}, :succeeded {succeeded}, ")?;
                write!(f, ":responses {}}}", AsEdn(responses))
            }
            CallResponse::Compacted { revision } => write!(f, "{{:revision {revision}}}"),
            CallResponse::Failed { outcome, error } => {
                let outcome = match outcome {
                    WriteOutcome::NotApplied => "not-applied",
                    WriteOutcome::Unknown => "unknown",
                };
                write!(f, "{{:error {}, :outcome :{outcome}}}", AsEdn(error))
            }
        }
    }
}

/// An error becomes its name, followed by the revision that it reports, if any.
impl fmt::Display for AsEdn<'_, CallError> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            CallError::Compacted(oldest) => write!(f, "[:compacted {oldest}]"),
            CallError::FutureRevision(newest) => write!(f, "[:future-revision {newest}]"),
            CallError::KeyNotFound => f.write_str("[:key-not-found]"),
            CallError::Timeout => f.write_str("[:timeout]"),
            CallError::Unavailable => f.write_str("[:unavailable]"),
            CallError::Overloaded => f.write_str("[:overloaded]"),
            CallError::Closed => f.write_str("[:closed]"),
            CallError::Halted => f.write_str("[:halted]"),
            CallError::Other => f.write_str("[:other]"),
        }
    }
}

impl fmt::Display for AsEdn<'_, Kv> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Kv { key, value, create, modified, version, lease } = self.0;
        write!(f, "{{:key {}, :value {}, :create-revision {create}, ", AsEdn(key), AsEdn(value))?;
        write!(f, ":mod-revision {modified}, :version {version}, :lease {lease}}}")
    }
}
