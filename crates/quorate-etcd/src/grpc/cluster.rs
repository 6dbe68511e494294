//! The Cluster service.
//!
//! The address of a member consists of its peer URLs, sorted and joined with commas. Its client
//! URLs are an attribute. Every new member is listed as a learner until it votes. The leader
//! promotes it automatically, unless it was added as a learner.
//!
//! After `MemberUpdate`, the address has the form `FORMER,,NEW`. The transport tries both sets of
//! URLs, so the member is reachable before and after it restarts with its new URLs. Clients see
//! only the new URLs. The program removes the former URLs once the member answers at a new URL.

use axum::http::Uri;
use quorate::members::{MemberInfo, MemberList, MemberRole};
use quorate::{ErrorKind, Escaped, Node, NodeId, WriteOutcome};
use tonic::{Request, Response};

use super::error::{EtcdError, status};
use super::{RpcResult, Services};
use crate::proto::etcdserverpb::{self as pb, cluster_server::Cluster};

/// The key prefix of the attributes that store client URLs. The member's id follows the prefix.
const CLIENT_URLS: &str = "client-urls/";

/// Separates the former peer URLs in an address from the advertised ones.
const MOVE_SEPARATOR: &str = ",,";

/// How often `update_address` tries at most. An attempt fails if the address changes concurrently.
const UPDATE_ATTEMPTS: usize = 4;

/// Returns the peer URLs in the address of a member, without those that an update has replaced.
pub fn advertised_peer_urls(address: &str) -> &str {
    address.split_once(MOVE_SEPARATOR).map_or(address, |(_former, advertised)| advertised)
}

/// Stores the URLs at which clients reach this member, for the member lists of all members.
///
/// Also deletes the URLs of former members, such as the one that this node has replaced.
///
/// # Errors
///
/// Fails like any write, for example without a quorum. The call is safe to repeat.
pub async fn publish_client_urls(node: &Node, urls: &[String]) -> quorate::Result<()> {
    let attributes = node.store().attributes();
    attributes.put(client_urls_key(node.id()), urls.join(",")).await?;

    // Read the members after the attributes. Otherwise the URLs of a member that joins between the
    // two reads would be deleted.
    let published = attributes.list_local(CLIENT_URLS).await?;
    let list = node.members().list().await?;
    for (key, _) in published {
        if !list.members.iter().any(|member| key == client_urls_key(member.id)) {
            attributes.delete(key).await?;
        }
    }
    Ok(())
}

/// Returns whether this member is a learner, according to its local list of the members.
pub async fn is_learner(node: &Node) -> bool {
    let list = node.members().list_local().await;
    list.is_ok_and(|list| list.get(node.id()).is_some_and(|own| own.role != MemberRole::Voter))
}

#[tonic::async_trait]
impl Cluster for Services {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> RpcResult<pb::MemberAddResponse> {
        self.caller(&request).require_current_root().await?;
        let pb::MemberAddRequest { peer_urls, is_learner } = request.into_inner();
        let address = address(peer_urls)?;
        let members = self.node.members();
        check_unused(&members.list().await.map_err(status)?, &address, None)?;
        let invite = if is_learner {
            members.invite_learner("", address)
        } else {
            members.invite("", address)
        };
        let id = invite.await.map_err(|error| match error.kind() {
            ErrorKind::Overloaded if error.outcome() == WriteOutcome::NotApplied => {
                EtcdError::TooManyLearners
            }
            _ => change_error(error, EtcdError::Unhealthy),
        })?;
        let header = self.current_header()?;
        let mut members = self.local_members().await?;
        let mut member = None;
        if let Some(added) = members.iter_mut().find(|member| member.id == id.get()) {
            // Report the requested role, because scripts match the text that etcdctl prints for it.
            added.is_learner = is_learner;
            member = Some(added.clone());
        }
        Ok(Response::new(pb::MemberAddResponse { header, member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> RpcResult<pb::MemberRemoveResponse> {
        self.caller(&request).require_current_root().await?;
        let id = NodeId::new(request.get_ref().id);
        let list = self.list_with(id).await?;
        if !list.members.iter().any(|other| other.id != id && other.role == MemberRole::Voter) {
            return Err(EtcdError::NotEnoughStarted.into());
        }

        // Build the response first, because a member that removes itself cannot read afterwards.
        let header = self.current_header()?;
        let mut members = self.local_members().await?;
        members.retain(|member| member.id != id.get());
        let removed = self.node.members().remove(id).await;
        removed.map_err(|error| change_error(error, EtcdError::Unhealthy))?;
        // Ignore a failure: the next member that starts deletes this attribute anyway.
        let _ = self.store.attributes().delete(client_urls_key(id)).await;
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> RpcResult<pb::MemberUpdateResponse> {
        self.caller(&request).require_current_root().await?;
        let pb::MemberUpdateRequest { id, peer_urls } = request.into_inner();
        let id = NodeId::new(id);
        let address = address(peer_urls)?;
        self.update_address(id, &address).await?;
        let header = self.current_header()?;
        let members = self.local_members().await?;
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> RpcResult<pb::MemberListResponse> {
        let mut caller = self.caller(&request);
        let is_linearizable = request.get_ref().linearizable;
        let list = caller.read(|_| async {
            if is_linearizable {
                self.node.members().list().await?;
            }
            Ok((self.current_header()?, self.local_members().await?))
        });
        let (header, members) = list.await?;
        Ok(Response::new(pb::MemberListResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> RpcResult<pb::MemberPromoteResponse> {
        self.caller(&request).require_current_root().await?;
        let id = NodeId::new(request.get_ref().id);
        match self.list_with(id).await?.get(id).map(|member| member.role) {
            Some(MemberRole::Voter) => return Err(EtcdError::NotLearner.into()),
            Some(MemberRole::Invited) => return Err(EtcdError::LearnerNotReady.into()),
            _ => {}
        }
        let promoted = self.node.members().promote(id).await;
        promoted.map_err(|error| change_error(error, EtcdError::LearnerNotReady))?;
        let header = self.current_header()?;
        let members = self.local_members().await?;
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

impl Services {
    /// Returns the members, with a linearizable read. Fails if `id` is not one of them.
    async fn list_with(&self, id: NodeId) -> Result<MemberList, EtcdError> {
        let list = self.node.members().list().await?;
        if list.get(id).is_some() { Ok(list) } else { Err(EtcdError::MemberNotFound) }
    }

    async fn update_address(&self, id: NodeId, urls: &str) -> Result<(), EtcdError> {
        for _ in 0..UPDATE_ATTEMPTS {
            let list = self.list_with(id).await?;
            check_unused(&list, urls, Some(id))?;
            let member = list.get(id).ok_or(EtcdError::MemberNotFound)?;
            // Keep the former URLs only if other members may be using them. They are unused if the
            // member is alone or has not joined yet. A member that has not joined must not keep
            // them, because it will look for exactly its own URLs in the member list.
            let is_unused = member.role == MemberRole::Invited || list.members.len() == 1;
            let new = with_former_urls(if is_unused { "" } else { &member.address }, urls);
            let change = self.node.members().compare_and_set_address(id, &member.address, new);
            let is_changed =
                change.await.map_err(|error| change_error(error, EtcdError::Unhealthy))?;
            if is_changed {
                return Ok(());
            }
        }
        Err(EtcdError::Unhealthy)
    }

    pub(super) async fn local_members(&self) -> Result<Vec<pb::Member>, EtcdError> {
        let list = self.node.members().list_local().await?;
        let attributes = self.store.attributes().list_local(CLIENT_URLS).await?;
        let convert = |member: MemberInfo| {
            let key = client_urls_key(member.id);
            let urls = attributes.iter().find(|(other, _)| *other == key);
            let urls = urls.map_or_default(|(_, urls)| String::from_utf8_lossy(urls));
            pb::Member {
                id: member.id.get(),
                name: member.name,
                peer_urls: split_urls(advertised_peer_urls(&member.address))
                    .map(String::from)
                    .collect(),
                client_urls: split_urls(&urls).map(String::from).collect(),
                is_learner: member.role != MemberRole::Voter,
            }
        };
        Ok(list.members.into_iter().map(convert).collect())
    }
}

/// Converts the error of a membership change. Returns `unresponsive` if the change failed because a
/// member did not respond in time.
fn change_error(error: quorate::Error, unresponsive: EtcdError) -> EtcdError {
    // Log the reason for the operator, because the client gets only the fixed text of etcd.
    tracing::warn!(error = %Escaped(&error), "a change of the members has failed");
    match error.kind() {
        ErrorKind::Unavailable if error.outcome() == WriteOutcome::NotApplied => unresponsive,
        ErrorKind::Invalid => EtcdError::BadMemberUrls,
        _ => error.into(),
    }
}

/// Validates `urls`, and joins them into a member's address. Each URL must name a socket file, or
/// only a host and a port.
fn address(mut urls: Vec<String>) -> Result<String, EtcdError> {
    let is_valid = |url: &String| {
        if let Some(path) = url.strip_prefix("unix://").or_else(|| url.strip_prefix("unixs://")) {
            return !path.is_empty() && !path.contains(',') && !path.contains("://");
        }
        let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
        let has_port = |uri: Uri| uri.port_u16().is_some() && uri.host() != Some("");
        rest.is_some_and(|rest| !rest.contains([',', '/', '?', '#', '@']))
            && url.parse().is_ok_and(has_port)
    };
    if urls.is_empty() || !urls.iter().all(is_valid) {
        return Err(EtcdError::BadMemberUrls);
    }
    urls.sort();
    Ok(urls.join(","))
}

/// Returns an address that advertises `urls`, and keeps the other URLs in `current` as former URLs.
///
/// The member may still listen at any of the current URLs, including those that an earlier,
/// incomplete update has replaced.
fn with_former_urls(current: &str, urls: &str) -> String {
    let is_replaced = |url: &&str| !split_urls(urls).any(|new| new == *url);
    let former = split_urls(current).filter(is_replaced).collect::<Vec<_>>().join(",");
    if former.is_empty() { urls.to_owned() } else { format!("{former}{MOVE_SEPARATOR}{urls}") }
}

/// Fails if a member other than `owner` has one of the URLs in `address`.
///
/// The library compares only whole addresses, so it would not detect a single shared URL.
fn check_unused(list: &MemberList, address: &str, owner: Option<NodeId>) -> Result<(), EtcdError> {
    let others = list.members.iter().filter(|member| Some(member.id) != owner);
    let mut used = others.flat_map(|member| split_urls(advertised_peer_urls(&member.address)));
    if used.any(|used| split_urls(address).any(|url| url == used)) {
        return Err(EtcdError::PeerUrlExists);
    }
    Ok(())
}

fn split_urls(joined: &str) -> impl Iterator<Item = &str> {
    joined.split(',').filter(|url| !url.is_empty())
}

fn client_urls_key(member: NodeId) -> String {
    format!("{CLIENT_URLS}{member}")
}
