//! A node's end of the wire: one port on which peers and clients meet it, and one connection to each peer.
//!
//! Of two nodes the one with the smaller id dials, and the other one after a second without a connection: it
//! may have moved. A node that [seeks peers](PeerHandler::seeks_peers) dials every new address at once.
//! Of two connections the one that the smaller id dialled stays; when that one dials again,
//! the newer connection replaces the older one at once, for it is the one that the other side believes in.
//! Nodes of this cluster that are no peers are let in as well: they may know of newer members. On a
//! connection, [`Class::Urgent`] frames have a stream of their own that goes before all others,
//! [`Class::Log`] frames another, and every snapshot a third, behind both.
//!
//! Sending never waits: a frame for a peer that is not connected, or whose queue is full, is dropped and
//! counted, as any message of Raft may be lost. Receiving is paced by [`Credit`]: a stream is read only while
//! the frames that came out of it and still wait fit its bound, each stream for itself.

mod accept;
mod dial;
mod greet;
mod handler;
mod link;
mod links;
mod rivals;
mod share;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quinn::Endpoint;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::endpoint::{self, Bound};
#[cfg(doc)]
use crate::identity::Certified;
use crate::identity::{Fingerprint, Identity, Role};
use crate::limits::{Limits, LimitsError};
use crate::queue::Rejected;
use crate::server::ClientService;
use crate::stats::{Counters, Stats};
use crate::stream::{self, CloseCode};
use crate::supervise::{OnDead, Tasks, lock};
use crate::tls::{self, TlsError};
use crate::trust::{self, Trust};
use crate::{frame, is_loopback};
use link::Link;
use links::Links;

pub use handler::{Class, Event, PeerHandler, Rival};
pub use snapshot::{
    SnapshotAccept, SnapshotBody, SnapshotError, SnapshotOffer, SnapshotReport, SnapshotWriter,
};

/// Who this node is, where it listens and where its peers are.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The UDP address for peers and clients. Port 0 takes any free one; see [`Peers::local_addr`].
    pub listen: SocketAddr,
    /// This node's identity: its role must be a node.
    pub identity: Identity,
    /// The other nodes by id. This node's own entry may be among them and is ignored.
    pub peers: BTreeMap<u64, SocketAddr>,
    /// Sizes and waits.
    pub limits: Limits,
}

/// Why a node's transport does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The limits contradict each other.
    #[error("limits contradict each other")]
    Limits(#[from] LimitsError),
    /// The identity is a client's. Use a node's.
    #[error("identity is {0}, a node needs a node's; make one with: raftmap cert node")]
    NotANode(Role),
    /// The identity's parts do not fit together.
    #[error("identity cannot be used")]
    Identity(#[from] TlsError),
    /// The address cannot be listened on. Free it or choose another.
    #[error("cannot listen on {addr}{}", advice(.source))]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
}

/// Why a node keeps to the identity that it has.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RenewError {
    /// Members that are connected would not be believed any more. Give them new certificates first.
    #[error("{} connected with a certificate by an authority that it lacks: give every member a new one first", nodes(.0))]
    Strangers(Vec<u64>),
    /// The identity's parts do not fit together.
    #[error(transparent)]
    Identity(#[from] TlsError),
}

fn nodes(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    if ids.len() == 1 { format!("node {} is", ids.join("")) } else { format!("nodes {} are", ids.join(", ")) }
}

/// Who or what is in the way.
fn advice(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::AddrInUse => "; is another node running there?",
        ErrorKind::AddrNotAvailable => {
            ", which is no address of this machine; behind a NAT, or in a container, listen on 0.0.0.0"
        }
        ErrorKind::PermissionDenied => "; ports below 1024 need a privilege",
        _ => "",
    }
}

/// An address that is held, and not yet answered on: whoever else wants it finds out before touching
/// anything.
#[derive(Debug)]
pub struct Port {
    bound: Bound,
}

impl Port {
    /// Takes `listen`, waiting up to `patience` for a process or transport that has it and may be ending.
    ///
    /// # Errors
    /// [`StartError::Bind`].
    ///
    /// # Panics
    /// Without a tokio runtime that has time and I/O enabled: here rather than when something depends on
    /// them.
    pub async fn bind(listen: SocketAddr, limits: &Limits, patience: Duration) -> Result<Self, StartError> {
        let bound = Bound::patiently(listen, limits.socket_buffer, patience).await.and_then(Bound::proven);
        bound.map(|bound| Self { bound }).map_err(|source| StartError::Bind { addr: listen, source })
    }

    /// The address that is held.
    ///
    /// # Errors
    /// Whatever the system says of a dead socket.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.bound.local_addr()
    }
}

const SHUTDOWN_PATIENCE: Duration = Duration::from_secs(1);

/// A node's running transport. Dropping it closes every connection without waiting.
#[derive(Debug)]
pub struct Peers {
    shared: Arc<Shared>,
}

/// What the tasks of one transport have in common.
pub(crate) struct Shared {
    node: u64,
    /// The one that it started with. A renewed one has the same name and may be shown to the same addresses.
    pub(crate) identity: Identity,
    pub(crate) limits: Limits,
    endpoint: Endpoint,
    /// Whether the endpoint stays within this machine.
    local: bool,
    /// Read at each dial.
    dial_config: Mutex<quinn::ClientConfig>,
    pub(crate) trust: Trust,
    links: Links,
    handler: Arc<dyn PeerHandler>,
    pub(crate) clients: Arc<dyn ClientService>,
    pub(crate) client_slots: Arc<Semaphore>,
    pub(crate) requests_credit: Arc<Semaphore>,
    pub(crate) large_requests: Arc<Semaphore>,
    pub(crate) counters: Counters,
    pub(crate) tasks: Tasks,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("node", &self.node).field("links", &self.links).finish_non_exhaustive()
    }
}

impl Peers {
    /// Listens, starts to dial, and from then on calls `handler` and `clients`. `on_dead` is called once if
    /// the transport stops working, by a panic or a dead socket: the node must stop then, for it no longer
    /// hears.
    ///
    /// `runtime` has I/O and time enabled; dropping it ends the transport as a kill would, without a goodbye,
    /// and `on_dead` hears of it. Blocks for up to a second while the address is still held by a transport
    /// that is just ending.
    ///
    /// # Errors
    /// [`StartError`]; nothing runs then.
    pub fn start(
        config: PeerConfig,
        handler: Arc<dyn PeerHandler>,
        clients: Arc<dyn ClientService>,
        on_dead: OnDead,
        runtime: &Handle,
    ) -> Result<Self, StartError> {
        config.limits.validate()?;
        let bound = Bound::blocking(config.listen, config.limits.socket_buffer)
            .map_err(|source| StartError::Bind { addr: config.listen, source })?;
        Self::start_on(Port { bound }, config, handler, clients, on_dead, runtime)
    }

    /// As [`start`](Self::start), on a port that is held already: `config.listen` is where it was bound. Does
    /// not block.
    ///
    /// # Errors
    /// [`StartError`]; nothing runs then.
    pub fn start_on(
        port: Port,
        config: PeerConfig,
        handler: Arc<dyn PeerHandler>,
        clients: Arc<dyn ClientService>,
        on_dead: OnDead,
        runtime: &Handle,
    ) -> Result<Self, StartError> {
        config.limits.validate()?;
        let Role::Node(node) = *config.identity.role() else {
            return Err(StartError::NotANode(config.identity.role().clone()));
        };
        let tasks = Tasks::new(runtime.clone(), on_dead);
        let local = is_loopback(config.listen);
        let server_config = tls::server_config(&config.identity, &config.limits, local)?;
        let dial_config = tls::client_config(&config.identity, tls::Alpn::Peer, &config.limits, local)?;
        let dead = |source| StartError::Bind { addr: config.listen, source };
        port.bound.forget_stale().map_err(dead)?;
        let endpoint =
            endpoint::open(port.bound, &config.identity, Some(server_config), &config.limits, &tasks)
                .map_err(dead)?;
        let limits = config.limits;
        let shared = Arc::new(Shared {
            node,
            trust: Trust::new(config.identity.clone()),
            identity: config.identity,
            endpoint,
            local,
            dial_config: Mutex::new(dial_config),
            links: Links::default(),
            handler,
            clients,
            client_slots: Arc::new(Semaphore::new(limits.clients)),
            requests_credit: Arc::new(Semaphore::new(limits.all_requests_credit)),
            large_requests: Arc::new(Semaphore::new(limits.large_requests)),
            counters: Counters::default(),
            tasks,
            limits,
        });
        shared.tasks.spawn("accept", accept::run(shared.clone()));
        shared.set(
            config.peers.into_iter().map(|(peer, addr)| (peer, vec![addr.to_string().into()])).collect(),
        );
        Ok(Peers { shared })
    }

    /// Shows `identity` in every handshake from now on, and believes whom it trusts; connections of others end.
    /// Members see another certificate at once: they are connected anew, within a few milliseconds. It is one
    /// that [`Identity::renewed`] gave for the identity in use.
    ///
    /// # Errors
    /// [`RenewError`]; nothing changes then.
    pub fn renew(&self, identity: &Identity) -> Result<(), RenewError> {
        let Shared { limits, local, endpoint, dial_config, trust, links, .. } = &*self.shared;
        let links: Vec<_> = links.read().values().cloned().collect();
        let connections = || links.iter().filter_map(|link| link.connection());
        // A node that is no member holds nothing up: its connection ends.
        let members = links.iter().filter(|link| matches!(*link.aim.borrow(), link::Aim::Peer(_)));
        let is_stranger = |connection| trust::check(identity, &connection).is_err();
        let strangers: Vec<u64> =
            members.filter(|link| link.connection().is_some_and(is_stranger)).map(|link| link.peer).collect();
        if !strangers.is_empty() {
            return Err(RenewError::Strangers(strangers));
        }
        let server_config = tls::server_config(identity, limits, *local)?;
        let dialling = tls::client_config(identity, tls::Alpn::Peer, limits, *local)?;
        endpoint.set_server_config(Some(server_config));
        *lock(dial_config) = dialling;
        if trust.renew(identity) {
            let close = |connection| stream::close(&connection, CloseCode::Done, link::NEWLY_SHOWN);
            connections().for_each(close);
        }
        Ok(())
    }

    /// Ends every connection, to be made anew within a few milliseconds: what this node says first has changed.
    /// Never blocks, may be called from any thread.
    pub fn meet_again(&self) {
        let links: Vec<_> = self.shared.links.read().values().cloned().collect();
        for connection in links.iter().filter_map(|link| link.connection()) {
            stream::close(&connection, CloseCode::Done, "another hello is said");
        }
    }

    /// Ends the connection to `peer`, if one stands, and tells the peer why. It is dialled again, with back-off. Never blocks,
    /// may be called from any thread.
    pub fn disconnect(&self, peer: u64, reason: &str) {
        if let Some(connection) = self.shared.links.get(peer).and_then(|link| link.connection()) {
            stream::close(&connection, CloseCode::Refused, reason);
        }
    }

    /// Believes all keys but these from now on, each as [`Certified::fingerprint`] has it: connections that were made
    /// by one of them end, and no more are accepted. Never blocks, may be called from any thread.
    pub fn revoke(&self, keys: &BTreeSet<[u8; 32]>) {
        self.shared.trust.revoke(keys);
    }

    /// What stands for the key that this node shows.
    pub fn own_key(&self) -> Fingerprint {
        self.shared.trust.own_key()
    }

    /// What stands for the key of each node that is connected, and of this one.
    pub fn keys(&self) -> BTreeMap<u64, Fingerprint> {
        let links: Vec<_> = self.shared.links.read().values().cloned().collect();
        let key = |link: &Arc<Link>| {
            let certified = trust::certified(&link.connection()?)?;
            Some((link.peer, Fingerprint(certified.fingerprint)))
        };
        let own = (self.shared.node, self.own_key());
        links.iter().filter_map(key).chain([own]).collect()
    }

    /// Connects to these peers from now on, each at the first of its addresses that works, `host:port` or `ip:port`. Names are
    /// resolved before each dial. Connections to those who stay stand, also where their addresses change; to
    /// those who are not named they are closed. Never blocks, may be called from any thread.
    pub fn set(&self, peers: BTreeMap<u64, Vec<Arc<str>>>) {
        self.shared.set(peers);
    }

    /// Looks for nodes at these addresses, once a second while nobody is connected or
    /// [`PeerHandler::seeks_peers`]: whoever answers is let in as if it had called. Never blocks, may be called from any thread.
    pub fn seek(&self, addresses: Vec<Arc<str>>) {
        for address in addresses {
            self.shared.tasks.spawn("seek", dial::seek(self.shared.clone(), address));
        }
    }

    /// Queues one frame for `to`; its payload is `parts`, one behind the other. Never blocks, may be called
    /// from any thread. Returns whether the frame was queued: it may still be lost with its connection.
    ///
    /// A frame is dropped and counted when `to` is unknown or not connected, when the queue of its class is
    /// full, or when it exceeds the largest frame of its class. `kind` is at least
    /// [`frame::FIRST_USER_KIND`].
    pub fn send(&self, to: u64, class: Class, kind: u8, parts: &[Bytes]) -> bool {
        debug_assert!(kind >= frame::FIRST_USER_KIND, "kind {kind} is the transport's own");
        let counters = &self.shared.counters;
        let queued = match self.shared.links.read().get(&to) {
            Some(link) => link.queue(class).push(kind, parts),
            None => Err(Rejected::Closed),
        };
        match queued {
            Ok(()) => return true,
            Err(Rejected::Closed) => counters.dropped_unconnected.add_one(),
            Err(Rejected::Full) => counters.dropped_full.add_one(),
        }
        false
    }

    /// Starts to send a snapshot on a stream of its own, behind everything else that goes to `to`.
    /// `announcement` (at most 64 KiB) is what the receiver decides by; `body` is the whole file, of which
    /// only what the receiver lacks is sent. `report` hears of progress and, exactly once and last, of the
    /// end.
    ///
    /// # Errors
    /// [`SnapshotError::NotConnected`], or [`SnapshotError::Busy`] while another transfer to `to` is under
    /// way; `report` hears nothing then.
    pub fn send_snapshot(
        &self,
        to: u64,
        announcement: Bytes,
        body: Bytes,
        report: Box<dyn FnMut(SnapshotReport) + Send>,
    ) -> Result<(), SnapshotError> {
        self.send_snapshot_from(to, announcement, Arc::new(body), report)
    }

    /// As [`send_snapshot`](Self::send_snapshot), of a body that is read as it goes.
    ///
    /// # Errors
    /// As there. One of reading ends the transfer as [`SnapshotError::Lost`].
    pub fn send_snapshot_from(
        &self,
        to: u64,
        announcement: Bytes,
        body: Arc<dyn SnapshotBody>,
        report: Box<dyn FnMut(SnapshotReport) + Send>,
    ) -> Result<(), SnapshotError> {
        let link = self.shared.links.get(to).ok_or(SnapshotError::NotConnected)?;
        snapshot::send(&self.shared, &link, announcement, body, report)
    }

    /// Whether a connection to `peer` stands.
    pub fn is_connected(&self, peer: u64) -> bool {
        self.shared.links.get(peer).is_some_and(|link| link.connection().is_some())
    }

    /// Where `peer` is, if a connection to it stands.
    pub fn address(&self, peer: u64) -> Option<SocketAddr> {
        self.shared.links.get(peer)?.standing().map(|who| who.addr)
    }

    /// The address that is listened on.
    ///
    /// # Errors
    /// Whatever the system says of a dead socket.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    /// What was counted since the start.
    pub fn stats(&self) -> Stats {
        self.shared.counters.read()
    }

    /// The same by name, with the counters that [`Stats`] does not have.
    pub fn counters(&self) -> Vec<(&'static str, u64)> {
        let mut counters = self.shared.counters.named();
        counters.push(("net_datagrams_sent", self.shared.tasks.datagrams_sent()));
        counters
    }

    /// Closes every connection, tells the other sides, and returns when all tasks have ended, within a
    /// second. Needs no particular executor around it.
    pub async fn shutdown(&self) {
        self.shared.stop();
        let shared = self.shared.clone();
        let ended = async move {
            shared.tasks.stopped().await;
            shared.endpoint.wait_idle().await;
        };
        let ended = async move { tokio::time::timeout(SHUTDOWN_PATIENCE, ended).await.is_ok() };
        // An error means that the runtime is gone, and every task with it.
        if let Ok(false) = self.shared.tasks.handle().spawn(ended).await {
            tracing::warn!("the transport's tasks did not end within {SHUTDOWN_PATIENCE:?}");
        }
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Shared {
    fn stop(&self) {
        self.tasks.stop();
        self.endpoint.close(quinn::VarInt::from_u32(CloseCode::Stopping as u32), b"stopping");
    }
}
