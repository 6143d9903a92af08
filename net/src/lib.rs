//! raftmap's transport: framed messages over QUIC with mTLS.
//!
//! # What an application needs
//!
//! Nodes and clients run the transport by themselves, so an application meets only these items:
//!
//! | to                                        | use                                                         |
//! |-------------------------------------------|-------------------------------------------------------------|
//! | create the secret of a new cluster        | [`identity::new_cluster`]                                   |
//! | issue certificates                        | [`issue_node`], [`issue_client`], [`Authority`]             |
//! | limit what a client may do                | [`identity::issue_restricted_client`], [`identity::Rights`] |
//! | tell why a node or a client did not start | [`IdentityError`], [`TransportStartError`]                  |
//! | cut links or lose packets in a test       | [`relay::Relay`]                                            |
//!
//! # How nodes and clients use the rest
//!
//! The rest is internal, and hidden from this documentation. This crate knows nothing of Raft or of storage. A message
//! is a kind and an opaque payload, sent as a *frame* in the format that [`frame`] describes.
//!
//! - A node runs a [`PeerTransport`], which serves the other nodes (its *peers*) and its clients on one UDP port. The
//!   transport calls a [`PeerHandler`] for peers, and a [`ClientService`] for clients.
//! - A client runs a [`ClientEndpoint`], and opens a [`ClientConnection`] to each node that it talks to.
//!
//! Both sides present an [`Identity`], and exchange no data before both certificates are verified. Each side then
//! introduces itself with a first message, its *hello*, which the other side may refuse.
//!
//! ```no_run
//! # use std::{sync::Arc, net::SocketAddr};
//! # use raftmap_net::*;
//! # fn start(handler: Arc<dyn PeerHandler>, clients: Arc<dyn ClientService>, runtime: &tokio::runtime::Handle)
//! #     -> Result<(), Box<dyn std::error::Error>> {
//! let listen: SocketAddr = "127.0.0.1:7001".parse()?;
//! let identity = Identity::resolve(None, listen, &CertificateRole::Node(1))?;
//! let peers = [(2, "127.0.0.1:7002".parse()?)].into();
//! let config = PeerConfig { listen, identity, peers, limits: TransportLimits::default() };
//! let on_dead = Box::new(|reason| eprintln!("stopping: {reason}"));
//! let peers = PeerTransport::start(config, handler, clients, on_dead, runtime)?;
//! peers.send(2, TrafficClass::Urgent, frame::FIRST_USER_KIND, &["are you there?".into()]);
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

mod client;
mod congestion;
mod endpoint;
#[doc(hidden)]
pub mod frame;
pub mod identity;
mod limits;
#[doc(hidden)]
pub mod listen;
mod peers;
mod queue;
mod quic;
pub mod relay;
mod server;
mod socket;
mod stats;
mod stream;
mod supervise;
mod timer;
mod tls;
mod trust;
mod window;

pub use identity::{
    Authority, CertificateName, CertificateRole, CertifiedPeer, ClusterId, Fingerprint, Identity,
    IdentityError, LoopbackOnlyIdentityError, dev_identity, dev_identity_beside, is_loopback, issue_client,
    issue_node, new_cluster,
};
pub use limits::TransportLimitsError;
pub use peers::TransportStartError;
pub use tls::TlsError;

// Internals, public only for raftmap and its tests. They have no stability guarantee.
#[doc(hidden)]
pub use self::{
    client::{ClientConnection, ClientEndpoint, NodeConnectError, ReplyHandler, SendError},
    limits::TransportLimits,
    peers::{
        BoundPort, PeerConfig, PeerHandler, PeerProcess, PeerTransport, RenewError, SnapshotAccept,
        SnapshotBody, SnapshotOffer, SnapshotReport, SnapshotSendError, SnapshotWriter, TrafficClass,
        TransportEvent, backoff::Backoff,
    },
    queue::PACK_BYTES_MAX,
    server::{ClientService, ClientSession, ReplySender},
    stats::TransportStats,
    stream::ReceiveCredit,
    supervise::OnDead,
    tls::AdmitError,
};
