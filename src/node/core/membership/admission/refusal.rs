//! Describes a refused handshake.
//!
//! A refusal always closes the connection. But the handshake may also have shown that the mistake is on this side: that
//! this node runs on a wrong, stale or copied data directory. A refusal therefore carries a cause, by which
//! `Membership` decides whether this node goes on, pauses or stops.
//!
//! The strongest consequence is that this node is *fenced*: it stops, keeps its files, and refuses to start again.

/// Why a handshake is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeRefusal {
    /// The consequence for this node.
    pub cause: HandshakeRefusalCause,
    /// The reason, for the logs of both sides.
    pub message: String,
}

/// The consequence of a refusal for the node that refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeRefusalCause {
    /// The peer differs in version, certificate authority or settings. This has no consequence for this node.
    Incompatible,
    /// The peer belongs to another cluster. This node logs an error.
    OtherCluster,
    /// The peer may belong to another cluster, whose other members could not be told apart from this cluster's members.
    /// This node stops.
    Indistinguishable,
    /// This node started a new cluster, or led alone, because no peer responded, and the peer proves that decision
    /// wrong. This node is fenced.
    Fenced,
    /// The peer's cluster was restored from a backup of this node's cluster. This node is fenced once it has no leader.
    Successor,
    /// The peer is connected to another process of this node's data directory. This node is *suspended*: it takes no
    /// part in Raft.
    SecondProcess,
    /// This node is already suspended, and leaves the peer to the other process. This has no further consequence.
    Suspended,
    /// This node has no log, and was dialled by a cluster that does not list it as a member. Since a cluster exists,
    /// this node never starts a new one.
    Uninvited,
}

impl HandshakeRefusalCause {
    /// Returns a refusal with this cause.
    pub(in crate::node::core::membership) fn with_message(
        self,
        message: impl Into<String>,
    ) -> HandshakeRefusal {
        HandshakeRefusal { cause: self, message: message.into() }
    }
}
