//! Commands that make calls through the handles of a member.

use std::fmt::Display;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use super::{ClusterScript, OpenSession, ScriptArgs, ScriptResult, output};
use quorate::internals::{
    Command, CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand,
    PendingDeletion, SessionInternals, TxnCommand, end_sessions,
};
use quorate::kv::{GetResponse, RangeRead, RangeResponse};
use quorate::{Compare, KeyRange, LeaseId, Op, Revision, Store, WriteOutcome};

/// A timeout that is longer than any script takes.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// The key argument of a command, or the range from that key up to the argument `to=`.
struct KeyArg {
    text: String,
    range: KeyRange,
}

impl ScriptArgs<'_> {
    fn timeout(&mut self) -> ScriptResult<Duration> {
        Ok(self.key("timeout")?.map_or(LONG_TIMEOUT, Duration::from_millis))
    }

    fn revision(&mut self) -> ScriptResult<Option<Revision>> {
        Ok(self.key("rev")?.map(Revision::new))
    }

    fn range(&mut self) -> ScriptResult<KeyArg> {
        let key: String = self.next()?;
        Ok(match self.key::<String>("to")? {
            Some(to) => KeyArg { text: format!("{key}..{to}"), range: (key..to).into() },
            None => KeyArg { text: key.clone(), range: KeyRange::key(key) },
        })
    }
}

fn range_read(store: &Store, range: KeyRange, at: Option<Revision>) -> RangeRead {
    let read = store.range(range);
    match at {
        Some(at) => read.at(at),
        None => read,
    }
}

fn format_range(response: &RangeResponse) -> String {
    let kvs: Vec<String> = response.kvs.iter().map(output::key_value).collect();
    let kvs = if kvs.is_empty() { "nothing".to_owned() } else { kvs.join(" ") };
    format!("{kvs}, revision {}", response.current_revision)
}

impl ClusterScript {
    pub(super) fn store(&self, member: &str) -> ScriptResult<Store> {
        Ok(self.cluster()?.store(member)?)
    }

    /// Makes a call in the background, and prints its number and result when it returns.
    fn spawn<T: Display>(
        &mut self,
        text: String,
        call: impl Future<Output = quorate::Result<T>> + Send + 'static,
    ) -> ScriptResult {
        self.calls += 1;
        let number = self.calls;
        let results = Arc::clone(&self.results);
        self.cluster()?.spawn(async move {
            let line = match call.await {
                Ok(result) => format!("#{number} {text}: {result}"),
                Err(error) if error.outcome() == WriteOutcome::Unknown => {
                    format!("#{number} {text}: unknown: {error}")
                }
                Err(error) => format!("#{number} {text}: failed: {error}"),
            };
            results.lock().push(line);
        });
        Ok(())
    }

    pub(super) fn call_command(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let member: String = args.next()?;
        if name == "transfer" {
            let to: String = args.next()?;
            let call = self.cluster()?.transfer_leader(&member, &to)?;
            self.spawn(format!("transfer to {to}"), async move { call.await.map(|()| "done") })?;
            return self.run_until_idle();
        }
        let store = self.store(&member)?;
        match name {
            "put" => self.put(&store, args)?,
            "delete" => {
                let KeyArg { text, range } = args.range()?;
                let call = store.delete(range).timeout(LONG_TIMEOUT);
                self.spawn(format!("delete {text}"), async move {
                    let deleted = call.await?;
                    Ok(format!(
                        "{} deleted at revision {}",
                        deleted.deleted, deleted.header.revision
                    ))
                })?;
            }
            "attribute" => {
                let call = store.attributes().put("padding", vec![0; args.next()?]);
                self.spawn("attribute".to_owned(), async move { call.await.map(|()| "done") })?;
            }
            "swap" => self.swap(&store, args)?,
            "compact" => {
                let revision: u64 = args.next()?;
                let call = store.compact(Revision::new(revision)).timeout(args.timeout()?);
                let is_physical = args.key::<String>("physical")?.is_some();
                let call = if is_physical { call.physical() } else { call };
                self.spawn(format!("compact {revision}"), async move {
                    Ok(format!("done, revision {}", call.await?.header.revision))
                })?;
            }
            "read" => self.read(&store, args)?,
            _ => {
                let range = args.range()?.range;
                let at = args.revision()?;
                let call = range_read(&store, range, at).serializable();
                let results = Arc::clone(&self.results);
                self.cluster()?.spawn(async move {
                    let line = match call.await {
                        Ok(response) => format!("{member} reads {}", format_range(&response)),
                        Err(error) => format!("{member} fails: {error}"),
                    };
                    results.lock().push(line);
                });
            }
        }
        self.run_until_idle()
    }

    fn put(&mut self, store: &Store, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let key: String = args.next()?;
        let value: String = args.next()?;
        let repeats = args.key("size")?.map_or(1, |size: usize| size.div_ceil(value.len()));
        let value = value.repeat(repeats);
        let text = format!("put {key}={}", output::short(value.as_bytes()));
        let lease = LeaseId::new(args.key("lease")?.unwrap_or(0));
        let call = store.put(key, value).lease(lease).timeout(args.timeout()?);
        self.spawn(text, async move { Ok(format!("at revision {}", call.await?.header.revision)) })
    }

    /// Sets a key if its mod revision equals the argument `seen=`. Otherwise reads the key.
    ///
    /// A successful swap also sets the key `also=`, and reads the first key at the revision `rev=`.
    fn swap(&mut self, store: &Store, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let key: String = args.next()?;
        let value: String = args.next()?;
        let seen = Revision::new(args.key("seen")?.unwrap_or(0));
        let keys = [Some(key.clone()), args.key("also")?].into_iter().flatten();
        let puts: Vec<_> = keys.map(|key| Op::put(key, value.clone())).collect();
        let count = puts.len();
        let past = args.revision()?.map(|at| Op::get(key.clone()).at(at));
        let text = format!("swap {key}={}", output::short(value.as_bytes()));

        let call = store.txn().when(Compare::mod_revision(key.clone()).equals(seen));
        let call = call.then((puts, past)).or_else(Op::get(key)).timeout(LONG_TIMEOUT);
        self.spawn(text, async move {
            let response = call.await?;
            let revision = response.header.revision;
            let format_kv =
                |got: &GetResponse| got.kv.as_ref().map_or("nothing".to_owned(), output::key_value);
            if !response.succeeded() {
                let found = format_kv(response.get(0)?);
                return Ok(format!("comparison failed, found {found}, revision {revision}"));
            }
            let past = response.get(count).map(|past| format!(", old value {}", format_kv(past)));
            Ok(format!("{count} put at revision {revision}{}", past.unwrap_or_default()))
        })
    }

    fn read(&mut self, store: &Store, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let KeyArg { text, range } = args.range()?;
        let at = args.revision()?;
        let mut text = format!("read {text}");
        if let Some(at) = at {
            text = format!("{text} at {at}");
        }
        let mut read = range_read(store, range, at).timeout(args.timeout()?);
        if let Some(ms) = args.key("within")? {
            read = read.max_staleness(Duration::from_millis(ms));
            text = format!("{text} within {ms}ms");
        }
        if let Some(revision) = args.key("least")? {
            read = read.at_least(Revision::new(revision));
            text = format!("{text} from {revision}");
        }
        self.spawn(text, async move { Ok(format_range(&read.await?)) })
    }

    // ---- leases

    pub(super) fn lease_command(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        match name {
            "close" | "release" | "abandon" => self.end_session(name, args)?,
            "delete-later" => self.delete_later(args)?,
            "end-sessions" => end_sessions(&self.cluster()?.backend(&args.next::<String>()?)?)?,
            _ => {
                let store = self.store(&args.next::<String>()?)?;
                let ttl = if name == "grant" { args.next()? } else { 0 };
                let first: u64 = args.next()?;
                let timeout = args.timeout()?;
                for id in first..first + args.key("many")?.unwrap_or(1) {
                    self.call_lease(name, &store, id, ttl, timeout)?;
                }
            }
        }
        self.run_until_idle()
    }

    fn call_lease(
        &mut self,
        name: &str,
        store: &Store,
        id: u64,
        ttl: u64,
        timeout: Duration,
    ) -> ScriptResult {
        let lease = LeaseId::new(id);
        match name {
            "grant" => {
                let call = store.grant(Duration::from_millis(ttl)).id(lease).timeout(timeout);
                self.spawn(format!("grant {id}"), async move {
                    Ok(format!("for {:?}", call.await?.ttl))
                })?;
            }
            "revoke" => {
                let call = store.revoke(lease).timeout(timeout);
                self.spawn(format!("revoke {id}"), async move {
                    Ok(format!("revoked, revision {}", call.await?.header.revision))
                })?;
            }
            "keep" => {
                let call = store.keep_alive(lease).timeout(timeout);
                self.spawn(format!("keep {id}"), async move {
                    Ok(format!("renewed for {:?}", call.await?.ttl))
                })?;
            }
            "left" => {
                let call = store.time_to_live(lease).keys().timeout(timeout);
                self.spawn(format!("time to live of {id}"), async move {
                    let left = call.await?;
                    let keys: String =
                        left.keys.iter().map(|key| format!(" {}", key.escape_ascii())).collect();
                    let missing = "not found".to_owned();
                    Ok(left.remaining.map_or(missing, |remaining| format!("{remaining:?}{keys}")))
                })?;
            }
            _ => {
                let call = store.session(Duration::ZERO).lease(lease).timeout(timeout);
                let sessions = Arc::clone(&self.sessions);
                let number = self.calls + 1;
                self.spawn(format!("open {id}"), async move {
                    let session = call.await?;
                    let left = session.remaining().as_millis();
                    sessions.lock().push(OpenSession { number, session });
                    Ok(format!("valid for {left}ms"))
                })?;
            }
        }
        Ok(())
    }

    /// Ends a session: it is closed, dropped (so that its node revokes the lease), or orphaned.
    fn end_session(&mut self, name: &str, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let opened_by: u64 = args.next()?;
        let closed = self.sessions.lock().extract_if(.., |open| open.number == opened_by).next();
        let session = closed.ok_or("no such session")?.session;
        match name {
            "close" => {
                let call = session.close();
                self.spawn("close".to_owned(), async move { call.await.map(|()| "done") })?;
            }
            "release" => drop(session),
            _ => session.orphan(),
        }
        Ok(())
    }

    /// Asks the node that has a session to delete a key later, as a dropped lock guard does.
    fn delete_later(&self, args: &mut ScriptArgs<'_>) -> ScriptResult {
        let opened_by: u64 = args.next()?;
        let member = args.next::<String>()?;
        let key = args.next::<String>()?;
        let backend = self.cluster()?.backend(&member)?;
        let (_, found) = backend.local().ok_or("no member")?.reader()?.get(key.as_bytes(), None)?;
        let range = KeyRange::key(key);
        let created = CompareTarget::CreateRevision(found.ok_or("no such key")?.create_revision());
        let compares = vec![CompareCondition {
            range: range.clone(),
            operator: CompareOperator::Equal,
            target: created,
        }];
        let success = vec![OpCommand::Delete(DeleteCommand { range, prev: false })];
        let command = Command::Txn(TxnCommand { compares, success, failure: Vec::new() });

        let sessions = self.sessions.lock();
        let open =
            sessions.iter().find(|open| open.number == opened_by).ok_or("no such session")?;
        open.session.managed_lease().holders.delete_later(PendingDeletion::new(command, true));
        Ok(())
    }
}
