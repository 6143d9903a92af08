//! The error of starting a node or opening a map.
//!
//! [`StartError`] gathers the failures of every step in `server::start` and `hosting::sharing`. Its messages are written for
//! operators, and most of them say what to do. Where a variant says that nothing was touched, the start has changed no
//! file in the data directory.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use raftmap_net::IdentityError;
use raftmap_process::error::{apply, debug_with_message};
use raftmap_storage::types::ClusterId;
use raftmap_storage::{OpenError, StoreError};
use tokio::task::JoinError;

use super::directory_use::DirectoryUse;
use crate::migrate::MigrationError;
use crate::raft::membership::configuration::Address;
use crate::server::config::ConfigError;

impl From<MigrationError> for StartError {
    fn from(error: MigrationError) -> Self {
        match error {
            MigrationError::NoSpace { dir, needed_bytes, free_bytes } => {
                Self::NoSpaceToMigrate { dir, needed_bytes, free_bytes }
            }
            MigrationError::Storage(error) => error.into(),
        }
    }
}

/// An invalid option.
#[apply(debug_with_message)]
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// Two members have the same address.
    #[error("nodes {} and {} have the same address {address}", ids.0, ids.1)]
    SameAddress {
        /// The address.
        address: Address,
        /// The two node ids.
        ids: (u64, u64),
    },
    /// The cluster that this node joins could not connect to it.
    #[error(
        "other nodes cannot connect to this node at {address}: set a reachable address with `NodeOptions::advertise`"
    )]
    Unreachable {
        /// The address that the node would advertise.
        address: SocketAddr,
    },
    /// Too little memory to run in: the number is probably meant in another unit.
    #[error("a memory of {bytes} bytes is below the minimum of {} MiB: is it meant in another unit?", least >> 20)]
    #[non_exhaustive]
    Memory {
        /// The configured bytes.
        bytes: u64,
        /// The minimum in bytes.
        least: u64,
    },
    /// The list that was given to [`Node::start_member`](crate::Node::start_member) or
    /// [`NodeOptions::join_members`](crate::NodeOptions::join_members) is invalid.
    #[error("invalid list of members: {why}")]
    #[non_exhaustive]
    Members {
        /// The entry at fault, and what is wrong with it.
        why: String,
    },
    /// A [shared](crate::NodeOptions::shared) member was to listen on port 0.
    #[error("the other processes would not find a shared member on port 0: give it a fixed port")]
    SharedWithoutPort,
}

/// Why a node did not start. Each variant calls for a different reaction.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An option is invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// There is no identity, or it cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Never returned, and kept only so that programs which name it still compile. A certificate with another role is
    /// reported as [`IdentityError::WrongRole`].
    #[error("the certificate belongs to {role}, not to node {id}: use the certificate issued for this node")]
    WrongCertificate {
        /// The node's id.
        id: u64,
        /// The certificate's role.
        role: String,
    },
    /// The log has this node's id, but belongs to another cluster than the certificate. Nothing was touched.
    #[error(
        "the identity in {} is of cluster {certified}, the log in {} of cluster {log}: {}",
        identity.display(), dir.display(), advice_for_other_cluster(dir, *log)
    )]
    OtherCluster {
        /// The identity's directory.
        identity: PathBuf,
        /// The cluster name in the certificate.
        certified: ClusterId,
        /// The log's directory.
        dir: PathBuf,
        /// The cluster name in the log.
        log: ClusterId,
    },
    /// A member that this node must dial is unreachable from its listen address.
    #[error(
        "node {peer} at {address} cannot be reached from {listen}: give each member the address that the others call, all of one \
         family, IPv4 or IPv6, or listen on [::], which has both"
    )]
    OutOfReach {
        /// Where this node listens.
        listen: SocketAddr,
        /// The member's id.
        peer: u64,
        /// The member's address.
        address: SocketAddr,
    },
    /// The call was made outside a tokio runtime.
    #[error("a node needs a tokio runtime for its network: start the node inside a runtime")]
    NoRuntime,
    /// The data directory is in use, is damaged or belongs to another node, or the disk returned an error.
    #[error(transparent)]
    Storage(#[from] OpenError),
    /// The node is *fenced*: an earlier run stopped and forbade further starts, because its log may belong to another
    /// cluster, or may hold the last copy of some writes. Nothing was touched.
    #[error(
        "this node is fenced: {why}. Its log is kept, and `raftmap::restore` can read it; to start the node all the same, delete {}",
        path.display()
    )]
    Fenced {
        /// The `FENCED` file.
        path: PathBuf,
        /// The reason in that file.
        why: String,
    },
    /// The directory is of an earlier release, and its disk lacks the space to convert it. No data was lost.
    #[error(
        "{} holds the data of an earlier release, whose conversion needs {} KiB of free disk space, and there are {} KiB: free \
         space, or inodes if `df -i` shows none, and open it again; a read-only open needs no space",
        dir.display(), needed_bytes.div_ceil(1024), free_bytes / 1024
    )]
    #[non_exhaustive]
    NoSpaceToMigrate {
        /// The data directory.
        dir: PathBuf,
        /// The free space that the conversion needs.
        needed_bytes: u64,
        /// The free space that the disk has.
        free_bytes: u64,
    },
    /// A write to the log failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The snapshot that the log starts from cannot be read into a map.
    #[error("cannot load the snapshot: {0}")]
    Snapshot(String),
    /// The log's first entry, which holds the cluster's initial settings, cannot be created or read.
    #[error("cannot create or read the log's first entry: {0}")]
    Bootstrap(String),
    /// The log was created with other limits than the configuration has. Or it was created with other members, and is
    /// still at cluster version 1, at which the members cannot change.
    #[error(
        "this data directory was bootstrapped with different settings, which cannot change: it has [{ours}], the configuration \
         says [{asked}]; start the node with the settings in its log"
    )]
    #[doc(alias("SettingsMismatch"))]
    OtherTerms {
        /// The settings in the log.
        ours: String,
        /// The settings that the node was started with.
        asked: String,
    },
    /// A file or thread could not be created.
    #[error(
        "cannot create a file or thread for the node in {}{}",
        path.display(),
        raftmap_storage::advice_unless_explained(source, "; fix the cause and start again")
    )]
    Io {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The network could not be started.
    #[error(transparent)]
    Network(#[from] raftmap_net::TransportStartError),
    /// [`Node::open`](crate::Node::open) was given the data directory of a member that needs other members.
    #[error(
        "{} is the data directory of a cluster member, which cannot run without a network: start it with its id and address",
        dir.display()
    )]
    #[non_exhaustive]
    NotAlone {
        /// The data directory.
        dir: PathBuf,
    },
    /// The nodes started, but did not become ready.
    #[error("started, but not ready: {0}")]
    NotReady(String),
    /// The state recovered from disk is inconsistent.
    #[error("{0}")]
    Core(String),
    /// Opening the data directory panicked, which is a bug. Leave the directory as it is, and report it.
    #[error(
        "internal error while opening the data directory: leave the directory as it is, and report this bug"
    )]
    Panicked(#[source] JoinError),
    /// The process may start no more threads. The message names the limits.
    #[error(transparent)]
    NoThread(io::Error),
    /// Another program's file in the directory has a name that a map needs. Nothing was touched.
    #[error("{} is not raftmap's, which needs that name: move it, or give the map a directory of its own", path.display())]
    #[non_exhaustive]
    ForeignFile {
        /// The file.
        path: PathBuf,
    },
    /// A [read-only](crate::OpenOptions::read_only) open or a [guest](crate::OpenOptions::guest) found no map. Nothing was created.
    #[error("there is no map in {}, and this kind of open creates none: {advice}", dir.display())]
    #[non_exhaustive]
    NoMap {
        /// The directory.
        dir: PathBuf,
        /// What the path holds instead, if that is known, and what to do.
        advice: String,
    },
    /// The map does not fit the node's memory, and moving it to tables on disk cannot help. The text says why, and how
    /// much memory the map needs. Nothing is lost.
    #[error("{0}")]
    Memory(String),
    /// No process runs the [shared](crate::OpenOptions::shared) map, this process may not run it, and none has appeared
    /// within `lock_timeout`.
    #[error("{}", describe_missing_host(dir, obstacle.as_deref()))]
    #[non_exhaustive]
    NoHost {
        /// The directory.
        dir: PathBuf,
        /// What keeps any process from hosting the map, such as a member of a cluster, and what to do about it.
        obstacle: Option<String>,
    },
    /// Another process runs the [shared](crate::OpenOptions::shared) map, but this process cannot connect to it as a
    /// guest.
    #[error("cannot share the map in {}: {why}", dir.display())]
    #[non_exhaustive]
    NotShared {
        /// The directory.
        dir: PathBuf,
        /// The cause, and what to do.
        why: String,
    },
    /// The node would serve other machines from a directory that can lose its data, as in memory or on NFS.
    /// Nothing was touched.
    #[error(
        "{} is {place}, and this node serves other machines at {listen}: put the directory on a local disk, in a container on a \
         volume; if its data may be lost, set `NodeOptions::allow_ephemeral_storage`",
        dir.display()
    )]
    #[non_exhaustive]
    EphemeralStorage {
        /// The data directory.
        dir: PathBuf,
        /// The kind of file system, and what deletes its files.
        place: String,
        /// The address beyond loopback on which the node would listen.
        listen: SocketAddr,
    },
}

/// Returns the advice of [`StartError::OtherCluster`]. That released variant has no field for what runs in `dir`, so
/// the directory is examined when the error is shown.
fn advice_for_other_cluster(dir: &Path, log: ClusterId) -> String {
    DirectoryUse::of(dir).advice_for_rival_identity().unwrap_or_else(|| {
        format!(
            "use the secret or the certificate that this node was created with; if that is lost, any log can be opened without an \
             identity, on loopback addresses; if the secret is lost, or a single node never had one, give every member a new one \
             from `cluster::authority_for`, with the name {log}"
        )
    })
}

/// Returns the message of [`StartError::NoHost`].
fn describe_missing_host(dir: &Path, obstacle: Option<&str>) -> String {
    match obstacle {
        Some(obstacle) => format!("cannot be a guest in {}: {obstacle}", dir.display()),
        None => format!(
            "no process hosts the map in {}, and this one may only be a guest: first open it with `OpenOptions::shared` as the \
             owner of its files",
            dir.display()
        ),
    }
}

impl StartError {
    /// Returns whether the cause is the disk or the data directory. The operator should then look there, and delete
    /// nothing.
    pub fn is_storage(&self) -> bool {
        match self {
            Self::Storage(_)
            | Self::OtherCluster { .. }
            | Self::Fenced { .. }
            | Self::NoSpaceToMigrate { .. }
            | Self::Store(_)
            | Self::Snapshot(_)
            | Self::Bootstrap(_)
            | Self::OtherTerms { .. }
            | Self::Io { .. }
            | Self::Core(_)
            | Self::ForeignFile { .. }
            | Self::NoMap { .. }
            | Self::NoHost { .. }
            | Self::NotShared { .. }
            | Self::EphemeralStorage { .. }
            | Self::Panicked(_) => true,
            Self::Config(_)
            | Self::Options(_)
            | Self::Identity(_)
            | Self::WrongCertificate { .. }
            | Self::OutOfReach { .. }
            | Self::NotAlone { .. }
            | Self::NoRuntime
            | Self::NoThread(_)
            | Self::Memory(_)
            | Self::Network(_)
            | Self::NotReady(_) => false,
        }
    }
}

/// Returns the error for work on the directory that found no thread, panicked, or was cancelled by the end of its runtime.
pub(crate) fn open_task_error(error: io::Error) -> StartError {
    match error.downcast::<JoinError>() {
        Ok(error) if error.is_panic() => StartError::Panicked(error),
        Ok(_) => StartError::NoRuntime,
        Err(error) => StartError::NoThread(error),
    }
}
