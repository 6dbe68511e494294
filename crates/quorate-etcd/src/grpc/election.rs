//! The Election service. The client renews the lease of its candidate.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use quorate::watch::{WatchEnd, Watcher};
use quorate::{Compare, KeyRange, KeyValue, Op, Revision, Store};
use tonic::{Request, Response, Status};

use super::auth::UserRights;
use super::error::EtcdError;
use super::lock::{QueueHead, directory};
use super::{ClientConnection, RpcResult, Services, convert};
use crate::proto::v3electionpb::{self as pb, election_server::Election};

#[tonic::async_trait]
impl Election for Services {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> RpcResult<pb::CampaignResponse> {
        self.check_size(request.get_ref()).map_err(EtcdError::without_code)?;
        let caller = self.caller(&request);
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let campaign = |store: &Store, lease| {
            store.election(&name).etcd_layout().campaign_with_lease(lease, &value)
        };
        let elected = self.wait_in_queue(caller, &name, lease, campaign).await;
        let elected = elected.and_then(|elected| elected.ok_or(EtcdError::ElectionNotLeader));
        let QueueHead { lease, key: elected } = elected.map_err(EtcdError::without_code)?;
        let leader = Some(pb::LeaderKey {
            name,
            key: elected.key,
            rev: convert::signed(elected.create_revision.get()),
            lease: lease.get().cast_signed(),
        });
        Ok(Response::new(pb::CampaignResponse { header: convert::header(elected.header), leader }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> RpcResult<pb::ProclaimResponse> {
        let mut caller = self.caller(&request);
        let request = request.get_ref();
        let proclaim = caller.write(|rights| async move {
            self.check_size(request)?;
            let pb::ProclaimRequest { leader, value } = request.clone();
            let (key, is_candidate) = candidacy(leader)?;
            // A request with revision 0 would match a missing key, so also require that the key
            // exists.
            let txn = Op::txn().when(Compare::exists(&key)).when(is_candidate);
            let txn = txn.then(Op::put(key, value).ignore_lease());
            let done = self.write_unless_alarm(&rights.store, txn.into()).await?;
            if !done.txn(0)?.succeeded() {
                return Err(EtcdError::ElectionNotLeader);
            }
            Ok(convert::header(done.header))
        });
        let header = proclaim.await.map_err(EtcdError::without_code)?;
        Ok(Response::new(pb::ProclaimResponse { header }))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> RpcResult<pb::ResignResponse> {
        let mut caller = self.caller(&request);
        let leader = &request.get_ref().leader;
        let resign = caller.write(|rights| async move {
            let (key, is_candidate) = candidacy(leader.clone())?;
            let txn = rights.store.txn().when(is_candidate).then(Op::delete(key));
            Ok(convert::header(txn.await?.header))
        });
        let header = resign.await.map_err(EtcdError::without_code)?;
        Ok(Response::new(pb::ResignResponse { header }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> RpcResult<pb::LeaderResponse> {
        let mut caller = self.caller(&request);
        let directory = &directory(&request.get_ref().name);
        let read = caller.read(|rights| async move {
            let all = rights.store.range(KeyRange::prefix(directory)).await?;
            let leader = first_candidate(directory, &all.kvs).ok_or(EtcdError::ElectionNoLeader)?;
            let header = convert::header(all.header);
            let kv = Some(convert::key_value(leader));
            Ok(pb::LeaderResponse { header, kv })
        });
        let response = read.await.map_err(EtcdError::without_code)?;
        Ok(self.send(&ClientConnection::of(&request), response).await)
    }

    type ObserveStream = BoxStream<'static, Result<pb::LeaderResponse, Status>>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> RpcResult<Self::ObserveStream> {
        let mut caller = self.caller(&request);
        let directory = directory(&request.get_ref().name);
        let keys = KeyRange::prefix(&directory);
        let check = move |rights: &UserRights| rights.check_read(&keys);
        caller.require(&check).await.map_err(EtcdError::without_code)?;
        let observer = LeaderObserver {
            store: self.store.clone(),
            directory,
            watcher: None,
            unread: VecDeque::new(),
            reported: Revision::default(),
        };
        let responses = stream::try_unfold(observer, |mut observer| async move {
            let response = observer.next().await.map_err(EtcdError::without_code)?;
            Ok(Some((response, observer)))
        });
        let responses = self.leader_guard(&request)?.wrap(caller.restrict(check, responses));
        Ok(self.send_stream(ClientConnection::of(&request), responses))
    }
}

/// Reports each new leader of an election, and each value that a leader proclaims.
///
/// The library's own observer does not provide the revisions and the lease that a response must
/// contain, so it cannot be used here.
struct LeaderObserver {
    store: Store,
    directory: Bytes,
    /// Watches the candidates' keys. `None` at the start, and after a compaction has removed unread
    /// changes.
    watcher: Option<Watcher>,
    /// The revisions at which the candidates changed. The observer has yet to read the keys at each
    /// of them.
    unread: VecDeque<Revision>,
    /// The revision that wrote the last reported value.
    reported: Revision,
}

impl LeaderObserver {
    async fn next(&mut self) -> Result<pb::LeaderResponse, EtcdError> {
        loop {
            let Some((revision, kvs)) = self.next_candidates().await? else {
                self.watcher = None;
                self.unread.clear();
                continue;
            };
            let leader = first_candidate(&self.directory, &kvs);
            if let Some(leader) = leader.filter(|leader| leader.mod_revision() != self.reported) {
                self.reported = leader.mod_revision();
                let mut header = self.store.header()?;
                header.revision = revision;
                let header = convert::header(header);
                let kv = Some(convert::key_value(leader));
                return Ok(pb::LeaderResponse { header, kv });
            }
        }
    }

    /// Returns the next revision at which the candidates changed, with their keys at that revision.
    ///
    /// If there is no watcher yet, starts one and returns the current keys. Returns `None` if the
    /// next change has been compacted.
    async fn next_candidates(&mut self) -> quorate::Result<Option<(Revision, Vec<KeyValue>)>> {
        let range = KeyRange::prefix(&self.directory);
        let Some(watcher) = &mut self.watcher else {
            let listing = self.store.watch(range).list().await?;
            self.watcher = Some(listing.watcher);
            return Ok(Some((listing.header.revision, listing.kvs)));
        };
        loop {
            if let Some(revision) = self.unread.pop_front() {
                return match self.store.range(range).at(revision).serializable().await {
                    Err(error) if error.is_compacted() => Ok(None),
                    read => Ok(Some((revision, read?.kvs))),
                };
            }
            match watcher.next().await.unwrap_or(Err(WatchEnd::Closed)) {
                Ok(batch) => {
                    let changes = batch.revisions().filter_map(<[_]>::first);
                    self.unread.extend(changes.map(quorate::Event::revision));
                }
                Err(WatchEnd::Compacted(_)) => return Ok(None),
                Err(end) => return Err(end.into()),
            }
        }
    }
}

/// Returns the candidate's key, and a condition that holds as long as that key has not been deleted
/// or recreated.
fn candidacy(leader: Option<pb::LeaderKey>) -> Result<(Bytes, Compare), EtcdError> {
    let pb::LeaderKey { key, rev, .. } = leader.ok_or(EtcdError::MissingLeaderKey)?;
    let range = convert::key_range(key.clone(), Bytes::new())?;
    Ok((key, Compare::create_revision(range).equals(convert::revision(rev))))
}

/// Returns the leader, which is the oldest candidate. As in a campaign, a key is a candidate only
/// if its name is `directory` followed by its lease id.
fn first_candidate<'a>(directory: &[u8], kvs: &'a [KeyValue]) -> Option<&'a KeyValue> {
    let is_candidate = |kv: &&KeyValue| {
        let name = kv.key().strip_prefix(directory);
        kv.lease().is_some_and(|lease| name == Some(format!("{:x}", lease.get()).as_bytes()))
    };
    kvs.iter().filter(is_candidate).min_by_key(|kv| kv.create_revision())
}
