//! The reasons for which a node stops by itself.
//!
//! A node that cannot continue safely, as after a failed sync, stops instead of risking its data. [`StopReason`] names
//! the cause and the remedy. [`Fault`] is a coarser form of the same reason.

use std::sync::Arc;

pub(crate) use raftmap_process::error::chain;
use raftmap_process::error::{apply, debug_with_message};
use raftmap_storage::types::{Index, Term};

/// The reason why a node has stopped by itself, because continuing would have put data at risk. The node's data
/// directory is kept. The text of a variant is meant for people, and says what to do.
#[apply(debug_with_message)]
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// A write, sync or read in the data directory failed. Check the disk.
    #[error("storage failed: {0}")]
    Storage(String),
    /// The data directory is a stale copy, has lost acknowledged writes, or was replaced by one that is gone. Restart the node:
    /// it is rebuilt from the other members.
    #[error("{0}")]
    StaleDirectory(String),
    /// The member was removed or replaced. To use it again, give it a new data directory; a removed id must first be
    /// allowed with [`Clerk::allow_member`](crate::Clerk::allow_member).
    #[error("{0}")]
    Removed(String),
    /// The node has found two conflicting histories of one cluster, and refuses to start again. An operator must decide
    /// which history stays.
    #[error("{0}")]
    Fenced(String),
    /// The node's peers belong to another cluster, or may belong to another. Check the node's data directory and its
    /// command line.
    #[error("{0}")]
    WrongCluster(String),
    /// A committed entry cannot be decoded. Run the version that wrote it.
    #[error(
        "committed entry {index} of term {term} cannot be executed: {what}; do not delete anything, run the version that wrote it"
    )]
    #[non_exhaustive]
    Entry {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: Term,
        /// The decoder's error.
        what: String,
    },
    /// A thread of the node panicked. Restart the node.
    #[error("{0} ended unexpectedly; restart the node, its log is intact up to the last acknowledgement")]
    Thread(Arc<str>),
    /// The network endpoint is gone. Restart the node.
    #[error("the network failed: {0}; restart the node")]
    Network(String),
    /// The node was started before this process forked, and runs only in the parent. Start nodes after the fork.
    #[error("this map belongs to the parent of this forked process: open or connect it after the fork")]
    Forked,
    /// The node was restored from a backup, and `init` founds the cluster on another restored node. Restart the node: it
    /// sets its copy aside, and joins that cluster.
    #[error("{0}")]
    GaveWay(String),
    /// The map that the node has replayed from its log does not fit into its memory. Start the node with more memory.
    #[error("{0}")]
    Memory(String),
    /// This process was to take over or restart a [shared](crate::NodeOptions::shared) member, and the start has failed
    /// in a way that needs an operator.
    #[error("the member cannot be started: {0}")]
    CannotStart(String),
}

impl StopReason {
    /// Returns whether the remedy is to start the node again, with nothing changed.
    pub fn is_restartable(&self) -> bool {
        matches!(self, Self::StaleDirectory(_) | Self::GaveWay(_) | Self::Thread(_) | Self::Network(_))
    }
}

/// A coarser [`StopReason`], which [`Node::stopped`](crate::Node::stopped) and [`Node::shutdown`](crate::Node::shutdown) return.
#[apply(debug_with_message)]
#[derive(Clone, thiserror::Error)]
pub enum Fault {
    /// Any reason that concerns the data directory or the membership.
    #[error("this node cannot continue with its log: {0}")]
    Log(String),
    /// A committed entry cannot be decoded: a newer version wrote it, or it is corrupt.
    #[error(
        "committed entry {index} of term {term} cannot be executed: {what}; do not delete anything, run the version that wrote it"
    )]
    Entry {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: Term,
        /// The decoder's error.
        what: String,
    },
    /// A thread of the node ended unexpectedly.
    #[error("{0} ended unexpectedly; restart the node, its log is intact up to the last acknowledgement")]
    Thread(Arc<str>),
    /// The network endpoint is gone.
    #[error("the network failed: {0}; restart the node")]
    Network(String),
}

impl From<StopReason> for Fault {
    fn from(reason: StopReason) -> Self {
        use StopReason::{
            CannotStart, Entry, Fenced, Forked, GaveWay, Memory, Network, Removed, StaleDirectory, Storage,
            Thread, WrongCluster,
        };

        match reason {
            Storage(why) | StaleDirectory(why) | Removed(why) | Fenced(why) | WrongCluster(why)
            | GaveWay(why) | Memory(why) | CannotStart(why) => Self::Log(why),
            Entry { index, term, what } => Self::Entry { index, term, what },
            Thread(name) => Self::Thread(name),
            Network(why) => Self::Network(why),
            Forked => Self::Log(Forked.to_string()),
        }
    }
}
