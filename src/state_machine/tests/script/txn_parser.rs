//! A parser for transactions in test scripts.
//!
//! ```text
//! if version(q) = 0 and value(a..c) != x then put q=1; range q else (then delete r)
//!
//! TXN      [if COMPARE and COMPARE ..] [then OP; OP ..] [else OP; OP ..]
//! COMPARE  version|create|mod|value|lease(KEY or KEY..END) = != > < OPERAND
//! OP       put KEY=VALUE [lease=ID] [prev] [keep-value] [keep-lease]
//!          range KEY or KEY..END [at=R] [limit=N] [order=descending] [min-mod=R] [keys] [count]
//!          delete KEY or KEY..END [prev]
//!          (TXN)
//! ```

use std::iter::Peekable;

use bytes::Bytes;

use super::MachineScriptResult;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{KeyRange, Order, Query};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand,
    TxnCommand,
};

/// Parses a transaction.
pub(super) fn parse(text: &str) -> MachineScriptResult<TxnCommand> {
    let spaced = text.replace('(', " ( ").replace(')', " ) ").replace(';', " ; ");
    let mut parser = TxnParser { words: spaced.split_whitespace().peekable() };
    let txn = parser.txn()?;
    match parser.words.next() {
        Some(word) => Err(format!("unexpected \"{word}\" after the transaction").into()),
        None => Ok(txn),
    }
}

struct TxnParser<'a, I: Iterator<Item = &'a str>> {
    words: Peekable<I>,
}

impl<'a, I: Iterator<Item = &'a str>> TxnParser<'a, I> {
    fn next(&mut self) -> MachineScriptResult<&'a str> {
        Ok(self.words.next().ok_or("unexpected end of the transaction")?)
    }

    fn accept(&mut self, word: &str) -> bool {
        self.words.next_if(|next| *next == word).is_some()
    }

    fn expect(&mut self, word: &str) -> MachineScriptResult<()> {
        if self.accept(word) { Ok(()) } else { Err(format!("expected \"{word}\"").into()) }
    }

    fn txn(&mut self) -> MachineScriptResult<TxnCommand> {
        let mut txn = TxnCommand::default();
        if self.accept("if") {
            txn.compares.push(self.compare()?);
            while self.accept("and") {
                txn.compares.push(self.compare()?);
            }
        }
        if self.accept("then") {
            txn.success = self.ops()?;
        }
        if self.accept("else") {
            txn.failure = self.ops()?;
        }
        Ok(txn)
    }

    fn compare(&mut self) -> MachineScriptResult<CompareCondition> {
        let name = self.next()?;
        self.expect("(")?;
        let range = range(self.next()?);
        self.expect(")")?;
        let operator = match self.next()? {
            "=" => CompareOperator::Equal,
            "!=" => CompareOperator::NotEqual,
            ">" => CompareOperator::Greater,
            "<" => CompareOperator::Less,
            other => return Err(format!("unknown operator {other}").into()),
        };
        let operand = self.next()?;
        let target = match name {
            "version" => CompareTarget::Version(operand.parse()?),
            "create" => CompareTarget::CreateRevision(Revision::new(operand.parse()?)),
            "mod" => CompareTarget::ModRevision(Revision::new(operand.parse()?)),
            "lease" => CompareTarget::Lease(LeaseId::new(operand.parse()?)),
            "value" => CompareTarget::Value(bytes(operand)),
            other => return Err(format!("unknown field {other} in a condition").into()),
        };
        Ok(CompareCondition { range, operator, target })
    }

    fn ops(&mut self) -> MachineScriptResult<Vec<OpCommand>> {
        let mut ops = vec![self.op()?];
        while self.accept(";") {
            ops.push(self.op()?);
        }
        Ok(ops)
    }

    fn op(&mut self) -> MachineScriptResult<OpCommand> {
        if self.accept("(") {
            let txn = self.txn()?;
            self.expect(")")?;
            return Ok(OpCommand::Txn(txn));
        }
        match self.next()? {
            "put" => {
                let (key, value) = self.next()?.split_once('=').ok_or("put needs KEY=VALUE")?;
                let mut put = PutCommand::new(bytes(key), bytes(value));
                while let Some(option) = self.option() {
                    match option {
                        ("prev", _) => put.prev = true,
                        ("keep-value", _) => put.ignore_value = true,
                        ("keep-lease", _) => put.ignore_lease = true,
                        ("lease", id) => put.lease = LeaseId::new(id.parse()?),
                        (other, _) => return Err(format!("unknown put option: {other}").into()),
                    }
                }
                Ok(OpCommand::Put(put))
            }
            "range" => {
                let mut query = Query::new(range(self.next()?));
                while let Some(option) = self.option() {
                    match option {
                        ("at", revision) => query.at = Some(Revision::new(revision.parse()?)),
                        ("limit", limit) => query.limit = limit.parse()?,
                        ("order", "descending") => query.order = Order::Descending,
                        ("min-mod", revision) => {
                            query.mod_revision.min = Revision::new(revision.parse()?);
                        }
                        ("keys", _) => query.keys_only = true,
                        ("count", _) => query.count_only = true,
                        (other, _) => return Err(format!("unknown range option: {other}").into()),
                    }
                }
                Ok(OpCommand::Range(query))
            }
            "delete" => {
                let range = range(self.next()?);
                Ok(OpCommand::Delete(DeleteCommand { range, prev: self.accept("prev") }))
            }
            other => Err(format!("unknown operation {other}").into()),
        }
    }

    /// Returns the next option of an operation, split at its equals sign.
    fn option(&mut self) -> Option<(&'a str, &'a str)> {
        let word = self.words.next_if(|word| !matches!(*word, ";" | ")" | "else"))?;
        Some(word.split_once('=').unwrap_or((word, "")))
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn range(text: &str) -> KeyRange {
    match text.split_once("..") {
        Some((start, "")) => KeyRange::from(bytes(start)..),
        Some((start, end)) => KeyRange::from(bytes(start)..bytes(end)),
        None => KeyRange::key(bytes(text)),
    }
}
