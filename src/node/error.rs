//! Why a node does not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use raftmap_net::IdentityError;
use raftmap_storage::types::ClusterId;
use raftmap_storage::{OpenError, StoreError};
use tokio::task::JoinError;

use super::options::OptionsError;
use crate::config::ConfigError;

/// Why a node did not start. Each variant calls for a different reaction.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting does not fit.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An option does not fit.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// There is no identity, or it cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// For programs that name it: a certificate that is somebody else's is an [`IdentityError::WrongRole`].
    #[error("the certificate is {role}'s, not node {id}'s: use the one made for this node")]
    WrongCertificate {
        /// The node.
        id: u64,
        /// The certificate's role.
        role: String,
    },
    /// The log is this node's, and of another cluster than its certificate. Nothing was touched.
    #[error(
        "the identity in {} is of cluster {certified}, the log in {} of cluster {log}: name the identity with which this node was \
         made; where that is lost, any log opens without an identity, on loopback addresses", identity.display(), dir.display()
    )]
    OtherCluster {
        /// The identity's directory.
        identity: PathBuf,
        /// The certificate's cluster.
        certified: ClusterId,
        /// The log's directory.
        dir: PathBuf,
        /// The log's cluster.
        log: ClusterId,
    },
    /// A member is to be dialled that cannot be reached from the address on which this one listens.
    #[error(
        "node {peer} at {address} cannot be reached from {listen}: give each member the address that the others call, all of one \
         family, IPv4 or IPv6, or listen on [::], which has both"
    )]
    OutOfReach {
        /// Where this node listens.
        listen: SocketAddr,
        /// The member.
        peer: u64,
        /// Its address.
        address: SocketAddr,
    },
    /// There is no tokio runtime around the call.
    #[error("a node needs a tokio runtime for its network: start it within one")]
    NoRuntime,
    /// The directory is in use, damaged, somebody else's, or the disk refuses.
    #[error(transparent)]
    Storage(#[from] OpenError),
    /// The node has stopped itself earlier, because its log may be another cluster's or hold the last copy of writes. Nothing
    /// was touched.
    #[error(
        "this node is fenced: {why}. Its log is kept, and raftmap restore can read it; to start the node all the same, delete {}",
        path.display()
    )]
    Fenced {
        /// The file that says so.
        path: PathBuf,
        /// The reason in that file.
        why: String,
    },
    /// The log took nothing.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The recorded snapshot cannot be read into a map.
    #[error("the snapshot: {0}")]
    Snapshot(String),
    /// The log's first entry cannot be made or read.
    #[error("the log's first entry: {0}")]
    Bootstrap(String),
    /// The log was begun with other limits; or with other members, and is still at level 1.
    #[error(
        "this log was begun on other terms, which cannot change: it has [{ours}], the configuration says [{asked}]; \
         start the node with what its log has"
    )]
    #[doc(alias("SettingsMismatch"))]
    OtherTerms {
        /// The log's.
        ours: String,
        /// The configuration's.
        asked: String,
    },
    /// A file or thread could not be made.
    #[error("the system refuses the node in {} what it needs; mend that and start again", path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The network could not be started.
    #[error(transparent)]
    Network(#[from] raftmap_net::StartError),
    /// The nodes of a local cluster did not find together.
    #[error("started, but not ready: {0}")]
    NotReady(String),
    /// What was read from the disk contradicts itself.
    #[error("{0}")]
    Core(String),
    /// Opening the directory met a bug of this program. Leave the directory as it is, and report it.
    #[error("a bug was met while the directory was opened: leave it as it is, and report this")]
    Panicked(#[source] JoinError),
}

impl StartError {
    /// Whether the disk or the directory is the reason, so that the operator should look there and delete
    /// nothing.
    pub fn is_storage(&self) -> bool {
        match self {
            Self::Storage(_)
            | Self::OtherCluster { .. }
            | Self::Fenced { .. }
            | Self::Store(_)
            | Self::Snapshot(_)
            | Self::Bootstrap(_)
            | Self::OtherTerms { .. }
            | Self::Io { .. }
            | Self::Core(_)
            | Self::Panicked(_) => true,
            Self::Config(_)
            | Self::Options(_)
            | Self::Identity(_)
            | Self::WrongCertificate { .. }
            | Self::OutOfReach { .. }
            | Self::NoRuntime
            | Self::Network(_)
            | Self::NotReady(_) => false,
        }
    }
}
