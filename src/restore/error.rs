//! The ways in which a restore can fail, from reading its *sources* (backups and the data directories of stopped
//! members) to writing the new data directory. Most messages tell the operator what to do next.

use std::path::PathBuf;

use raftmap_process::error::{apply, debug_with_message};
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::{OpenError, StoreError};

use crate::kv;
use crate::restore::input::{OpenSourceError, SourceError};
use crate::server::StartError;

/// Why nothing was restored.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The list of sources is empty.
    #[error("there is no source to restore from: name a backup, or the data directory of a stopped member")]
    NoSource,
    /// A member's data directory cannot be read.
    #[error("cannot restore from {}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: OpenError,
    },
    /// A snapshot or a backup is missing, has a newer format version, or cannot be written.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// Two sources belong to different clusters.
    #[error(
        "{} and {} are from different clusters, or from one cluster before and after a restore: keep both, and use the sources \
         of only one",
        one.display(), other.display()
    )]
    OtherCluster {
        /// The first source.
        one: PathBuf,
        /// The second source.
        other: PathBuf,
    },
    /// No source has a snapshot, and no log goes back to its first entry.
    #[error(
        "no source has a whole snapshot, or the log from its first entry on: name a backup, or more members' directories"
    )]
    NoBeginning,
    /// An entry is intact, but this release cannot apply it.
    #[error("entry {index} cannot be executed: {what}")]
    Entry {
        /// The entry's index.
        index: u64,
        /// The cause.
        what: String,
    },
    /// The new member's settings are invalid, or its disk is full.
    #[error(transparent)]
    Node(#[from] StartError),
    /// The directory that should be created already has a log.
    #[error("{} has a log already: name an empty directory, or one that is not there yet", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// The new data directory cannot be created. The restore may be retried.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A write to the new data directory failed. Retry with another new directory.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Two sources hold different histories: they differ at one index and term, or the newest log lacks an entry that the
    /// other source knew to be committed.
    ///
    /// A single directory can also hold two histories, if the leader of the conflicting history has left a snapshot in it.
    /// That snapshot is passed over if the directory is fenced, and its log is intact.
    #[error(
        "{} and {} hold different histories at entry {index}, so they are from different clusters, or from copies that diverged: \
         keep both, and restore or export each alone",
        one.display(), other.display()
    )]
    #[non_exhaustive]
    Diverged {
        /// The first source.
        one: PathBuf,
        /// The second source.
        other: PathBuf,
        /// An index at which they differ.
        index: u64,
    },
    /// A newer source would replace the writes of an older one, and nothing shows that it contains them. That is so if the
    /// two have no entry in common, and the older is damaged, is a backup of release 0.8.0 or earlier, or is from too
    /// many elections ago. Each open of a private map counts as an election.
    ///
    /// The same goes for a damaged newer source whose log would be replayed on the older one's snapshot.
    #[error(
        "{} cannot be compared with the newer {}, and has writes that the newer lacks if a data directory was ever put back \
         from a copy: if none was, leave the older out; otherwise keep both, and restore or export each alone",
        older.display(), newer.display()
    )]
    #[non_exhaustive]
    Incomparable {
        /// The source that would be replaced.
        older: PathBuf,
        /// The source that would replace it.
        newer: PathBuf,
    },
    /// A source without a cluster id would decide the result, and nothing shows that it belongs to the cluster of the others.
    #[error(
        "{} shows no cluster id and goes beyond what the other sources restore, and nothing shows that it belongs to the \
         cluster of {}: keep both, inspect each separately, and use the sources of only one",
        path.display(), other.display()
    )]
    #[non_exhaustive]
    Unidentified {
        /// The source without a cluster id.
        path: PathBuf,
        /// The newest of the other sources.
        other: PathBuf,
    },
    /// A source is neither a backup nor a data directory, or cannot be opened, received or decompressed.
    #[error(transparent)]
    Source(SourceError),
    /// A source is the snapshot file of a map with tables. The pairs of such a map are in separate table files, so the
    /// whole data directory is needed.
    #[error("cannot restore from {}: {}", path.display(), kv::SnapshotDecodeError::NeedsTables)]
    #[non_exhaustive]
    NeedsTables {
        /// The file.
        path: PathBuf,
    },
    /// Because of damage, no source has a whole snapshot, and no log goes back to its first entry.
    #[error(
        "{what}; no source has a whole snapshot, or the log from its first entry on: name a backup, or more members' directories"
    )]
    #[non_exhaustive]
    Damaged {
        /// The damage of each source, with the name of the file.
        what: String,
    },
}

impl From<OpenSourceError> for RestoreError {
    fn from(error: OpenSourceError) -> Self {
        match error {
            OpenSourceError::Source(error) => Self::Source(error),
            OpenSourceError::Backup(error) => Self::Snapshot(error),
        }
    }
}
