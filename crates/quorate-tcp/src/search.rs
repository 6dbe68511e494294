//! Sends search messages, with which nodes find each other. Each goes to an address, not to a known
//! member.
//!
//! A node sends only a few of these messages a second, and only while it has no leader or a member
//! is silent. Connections are therefore not reused: each message opens a short connection to each
//! socket address.
//!
//! A node repeats its messages. If each copy began a handshake, a node with little processor time
//! would finish none in time. So a message is discarded while an equal one waits for its handshake.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate::Escaped;
use tokio::io::AsyncWriteExt;

use crate::address::{AddressPart, parts};
use crate::codec::{SearchHello, invalid_data};
use crate::dial::{
    DialedConnection, ExpectedNode, authenticate, check_accepted, connect_target, is_rejection,
    run_step,
};
use crate::endpoint::Endpoint;
use crate::frames::write_frame;
use crate::logging::{RecentReasons, log_event};
use crate::resolver::HostResolver;
use crate::socket::SocketTarget;

/// The maximum number of search messages in flight. Each takes a task and up to 64 KiB of memory.
pub(crate) const MAX_SEARCH_MESSAGES: usize = 256;
/// The maximum number of open connections for search messages.
const MAX_CONNECTIONS: usize = 256;
/// The maximum number of connections to one socket address, so that a dead address cannot use up
/// `MAX_CONNECTIONS`.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 8;
/// The maximum number of hosts whose addresses are remembered.
const MAX_RESOLVERS: usize = 128;

/// Implements [`Transport::send_to`](quorate::Transport::send_to).
pub(crate) struct SearchSender {
    endpoint: Arc<Endpoint>,
    /// The resolvers of recent hosts, the least recently used one first.
    resolvers: Mutex<VecDeque<Arc<HostResolver>>>,
    /// The remote address of each open connection. An entry counts toward the limits as long as the
    /// connection's task holds the `Arc`.
    connections: Mutex<Vec<Weak<SocketTarget>>>,
    /// The messages that wait for a TLS handshake. An entry counts as long as the connection's task
    /// holds the `Arc`.
    waiting: Mutex<Vec<Weak<WaitingMessage>>>,
    logged_rejections: RecentReasons,
    logged_failures: RecentReasons,
}

/// A search message, with the data that all connections for it share.
#[derive(Clone, PartialEq)]
struct AddressedMessage {
    /// The destination, exactly as the node passed it to `send_to`.
    address: String,
    /// Whether `address` is a list of several ways to reach one node.
    is_list: bool,
    hello: Bytes,
    content: Bytes,
}

/// A message whose socket is connected, and whose handshake has not ended.
#[derive(PartialEq)]
struct WaitingMessage {
    remote: SocketTarget,
    /// The parts of a list can lead to one socket address with different server names.
    location: String,
    message: AddressedMessage,
}

impl SearchSender {
    pub(crate) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            resolvers: Mutex::default(),
            connections: Mutex::default(),
            waiting: Mutex::default(),
            logged_rejections: RecentReasons::default(),
            logged_failures: RecentReasons::default(),
        }
    }

    /// Resolves `address`, and sends a message to all of its socket addresses at the same time.
    pub(crate) async fn send(self: Arc<Self>, address: String, content: Bytes) {
        let own = self.endpoint.inbox.address();
        if own.is_empty() {
            return; // the node is closed
        }
        if let Err(error) = check_addresses(&own, &address) {
            self.report_failure(&address, &error);
            return;
        }
        let hello = SearchHello { name: self.endpoint.name.clone(), address: own }.encode();
        let message = AddressedMessage { is_list: address.contains(','), address, hello, content };
        if message.is_list {
            self.endpoint.inbox.report_nodes(&message.address, 1);
        }
        let usable = parts(&message.address).filter(|part| part.is_usable());
        let sends: Vec<_> = usable.map(|part| self.send_to_host(part, &message)).collect();
        let results: Vec<_> = join_all(sends).await.into_iter().flatten().collect();
        if message.is_list && results.iter().all(Result::is_err) {
            for error in results.iter().filter_map(|result| result.as_ref().err()) {
                self.report_failure(&message.address, error);
            }
        }
    }

    /// Resolves `part`, one entry of the destination, and sends the message to each resulting
    /// socket address. Returns a result for each connection that the limits allowed.
    async fn send_to_host(
        &self,
        part: AddressPart<'_>,
        message: &AddressedMessage,
    ) -> Vec<io::Result<()>> {
        let remotes = if part.is_unix() {
            vec![SocketTarget::Unix(part.location.to_owned())]
        } else {
            let Some(resolver) = self.resolver_for(part.location) else { return Vec::new() };
            let remotes = BTreeSet::from_iter(resolver.resolve().await.addresses);
            if !message.is_list && !remotes.is_empty() {
                self.endpoint.inbox.report_nodes(&message.address, count_nodes(&remotes));
            }
            remotes.into_iter().map(SocketTarget::Tcp).collect()
        };
        let send = |remote: Arc<SocketTarget>| async move {
            let result = self.send_to_socket(&remote, part, message).await;
            // Report each failure separately, because each socket address may be a different node.
            // This does not apply to a list, whose entries all lead to one node.
            if !message.is_list
                && let Err(error) = &result
            {
                self.report_failure(&message.address, error);
            }
            result
        };
        let reserved = remotes.into_iter().filter_map(|remote| self.reserve_connection(remote));
        let sends: Vec<_> = reserved.map(send).collect();
        join_all(sends).await
    }

    async fn send_to_socket(
        &self,
        remote: &SocketTarget,
        part: AddressPart<'_>,
        message: &AddressedMessage,
    ) -> io::Result<()> {
        let tls = part.select_tls(self.endpoint.tls.as_ref(), self.endpoint.allows_plain)?;
        let waiting = tls.is_some().then(|| {
            Arc::new(WaitingMessage {
                remote: remote.clone(),
                location: part.location.to_owned(),
                message: message.clone(),
            })
        });
        if waiting.as_ref().is_some_and(|waiting| self.is_waiting(waiting)) {
            return Ok(());
        }
        // Register after connecting, so that an unreachable host delays no retry.
        let socket = connect_target(remote).await?;
        if let Some(waiting) = &waiting {
            self.add_waiting(waiting);
        }
        let DialedConnection { mut reader, mut writer, .. } =
            authenticate(socket, remote, ExpectedNode::Any { host: part.host() }, tls).await?;
        drop(waiting);
        let exchange = async {
            write_frame(&mut writer, &message.hello).await?;
            write_frame(&mut writer, &message.content).await?;
            writer.flush().await?;
            check_accepted(&reader.next().await?)
        };
        run_step("message to", remote, exchange).await
    }

    fn is_waiting(&self, message: &WaitingMessage) -> bool {
        self.waiting.lock().iter().filter_map(Weak::upgrade).any(|other| *other == *message)
    }

    fn add_waiting(&self, message: &Arc<WaitingMessage>) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|other| other.strong_count() > 0);
        waiting.push(Arc::downgrade(message));
    }

    /// Returns the resolver for `host` (`HOST:PORT`), or `None` if the cache is full and all its
    /// resolvers are busy.
    ///
    /// A resolver is never evicted while its lookup runs, so a dead name server blocks only a
    /// limited number of threads.
    fn resolver_for(&self, host: &str) -> Option<Arc<HostResolver>> {
        // If `host` belongs to a member, share that member's resolver, so that a failed lookup is
        // logged only once.
        if let Some(peers) = &*self.endpoint.peers.borrow()
            && let Some(shared) = peers
                .known
                .values()
                .flat_map(|known| &known.hosts)
                .find(|resolver| resolver.host() == host)
        {
            return Some(Arc::clone(shared));
        }
        let mut resolvers = self.resolvers.lock();
        let known = resolvers.iter().position(|resolver| resolver.host() == host);
        let known = known.and_then(|at| resolvers.remove(at));
        if resolvers.len() == MAX_RESOLVERS {
            let is_idle = |resolver: &Arc<HostResolver>| {
                Arc::strong_count(resolver) == 1 && !resolver.is_busy()
            };
            let unused = resolvers.iter().position(is_idle)?;
            resolvers.remove(unused);
        }
        let new = || Arc::new(HostResolver::with_lookup(host, Arc::clone(&self.endpoint.lookup)));
        resolvers.push_back(known.unwrap_or_else(new));
        resolvers.back().cloned()
    }

    /// Reserves a connection to `remote`, until the returned `Arc` is dropped. Returns `None` if a
    /// connection limit is reached.
    fn reserve_connection(&self, remote: SocketTarget) -> Option<Arc<SocketTarget>> {
        let mut open = self.connections.lock();
        open.retain(|connection| connection.strong_count() > 0);
        let to_remote =
            open.iter().filter_map(Weak::upgrade).filter(|target| **target == remote).count();
        if open.len() >= MAX_CONNECTIONS || to_remote >= MAX_CONNECTIONS_PER_ADDRESS {
            return None;
        }
        let reserved = Arc::new(remote);
        open.push(Arc::downgrade(&reserved));
        Some(reserved)
    }

    /// Logs a failure, but not its repetitions. A rejection, which an operator must resolve, is
    /// also reported to the node every time.
    fn report_failure(&self, address: &str, error: &io::Error) {
        let cluster = self.endpoint.inbox.cluster();
        let member = &*self.endpoint.name;
        let reason = error.to_string();
        if is_rejection(error) {
            if self.logged_rejections.allows_event(&reason) {
                log_event(|| {
                    tracing::warn!(
                        %cluster, member, address, reason = %Escaped(&reason),
                        "the connection to an address was rejected"
                    );
                });
            }
            self.endpoint.inbox.report_rejection(address, &reason);
        } else if self.logged_failures.allows_event(&reason) {
            log_event(|| {
                tracing::info!(
                    %cluster, member, address, reason = %Escaped(&reason),
                    "cannot connect to an address"
                );
            });
        }
    }
}

/// Fails if the message cannot reach `address`, or if its answer cannot reach this node at `own`.
fn check_addresses(own: &str, address: &str) -> io::Result<()> {
    let is_usable = |address| parts(address).any(AddressPart::is_usable);
    if !is_usable(own) {
        return Err(invalid_data(format!(
            "the address of this node is {own:?}, which is not HOST:PORT: set address to the host \
             and the port at which the other nodes reach this one"
        )));
    }
    if !is_usable(address) {
        return Err(invalid_data(format!(
            "the address {address:?} is not HOST:PORT: write each seed with its port"
        )));
    }
    Ok(())
}

/// Estimates how many nodes are behind `addresses`, assuming that a node has at most one IPv4 and
/// one IPv6 address.
fn count_nodes(addresses: &BTreeSet<SocketAddr>) -> usize {
    let v4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    v4.max(addresses.len() - v4)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use quorate::NodeId;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::test_kit::TestAuthority;
    use crate::tests::{endpoint, tls};

    #[tokio::test]
    async fn a_message_is_not_repeated_while_it_waits_for_its_handshake() {
        let tls = Some(tls(&TestAuthority::new(), "m1"));
        let sender =
            Arc::new(SearchSender::new(Arc::new(Endpoint { tls, ..endpoint(NodeId::new(1)) })));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let begin_handshake = async |content: &'static str| {
            let sender = Arc::clone(&sender);
            let message = AddressedMessage {
                address: address.clone(),
                is_list: false,
                hello: Bytes::new(),
                content: content.into(),
            };
            let mut task = tokio::spawn(async move {
                let part = parts(&message.address).next().unwrap();
                sender.send_to_host(part, &message).await
            });
            let (mut socket, _) = tokio::select! {
                accepted = listener.accept() => accepted.unwrap(),
                _ = &mut task => return None,
            };
            socket.read_u8().await.unwrap();
            Some((socket, task))
        };

        let (socket, task) = begin_handshake("probe").await.unwrap();
        assert!(begin_handshake("probe").await.is_none());
        assert!(begin_handshake("answer").await.is_some());
        drop(socket);
        task.await.unwrap();
        assert!(begin_handshake("probe").await.is_some());
    }

    #[test]
    fn the_connections_are_limited_for_each_socket_address_and_in_total() {
        let sender = SearchSender::new(Arc::new(endpoint(NodeId::new(1))));
        let reserve =
            |port| sender.reserve_connection(SocketTarget::Tcp(([10, 0, 0, 1], port).into()));
        let to_one: Vec<_> = (0..100).filter_map(|_| reserve(1)).collect();
        let to_others: Vec<_> = (2..1_000).filter_map(reserve).collect();
        assert_eq!((to_one.len(), to_others.len()), (8, 248));
        drop(to_one);
        assert!(reserve(1).is_some());
    }

    #[tokio::test]
    async fn a_new_resolver_replaces_the_least_recently_used_one_that_has_no_lookup() {
        let (_respond, responses) = channel();
        let responses = Mutex::new(responses);
        let lookup = Arc::new(move |_: &str| responses.lock().recv().map_err(io::Error::other));
        let sender = SearchSender::new(Arc::new(Endpoint { lookup, ..endpoint(NodeId::new(1)) }));
        let get = |number: usize| sender.resolver_for(&format!("m{number}.example:7000"));
        assert!(get(0).unwrap().resolve().await.is_stale);
        let first: Vec<_> =
            (0..MAX_RESOLVERS).map(|number| Arc::downgrade(&get(number).unwrap())).collect();
        get(1);
        get(1_000);
        let is_kept = [0, 1, 2, 3].map(|number| first[number].strong_count() > 0);
        assert_eq!(is_kept, [true, true, false, true]);

        let in_use: Vec<_> = (2_000..3_000).filter_map(get).collect();
        assert_eq!(in_use.len(), MAX_RESOLVERS - 1);
    }
}
