//! Disaster recovery: creates a new cluster from backups and from the data directories of stopped members, after a cluster has
//! permanently lost its quorum. [`Found::restore_alone`] does the same for a private map, from its backup or its damaged directory.
//!
//! The new cluster has one member; the others start with empty data directories and join it. Acknowledged writes that are in no
//! source are lost, so nothing is written without [`AcceptLostWrites`]. The sources are not changed.
//!
//! The result is one history. Sources of different clusters are refused, and so are sources whose logs contradict each other.
//! The new cluster gets a random cluster id, and its configuration records the id of the sources' cluster.
//!
//! If several nodes are restored and list each other in [`NodeOptions::join`], one goes on and the others join it. One that has
//! already started by then stops with [`StopReason::GaveWay`](crate::StopReason::GaveWay), and joins when it is started again.
//!
//! ```
//! use raftmap::restore::{self, AcceptLostWrites};
//! use raftmap::{Node, NodeConfig, NodeOptions};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temp = tempfile::tempdir()?;
//! # let (old, new) = (temp.path().join("old"), temp.path().join("new"));
//! # let address = raftmap::free_addresses(1)?[&1];
//! let node = Node::start(NodeConfig::new(1, &old, address)).await?;
//! let version = node.put("colour", "green").await?;
//! node.shutdown().await?;
//!
//! let found = restore::look(&[old])?;
//! assert_eq!((found.pairs(), found.missing()), (1, None));
//! let options = NodeOptions::of(NodeConfig::new(1, &new, address));
//! let restored = found.restore(&options, AcceptLostWrites)?;
//! assert!(restored.index > version + u64::from(u32::MAX)); // versions are never reused
//!
//! let node = Node::start(options).await?;
//! assert_eq!(node.get("colour").await?.map(|found| found.version), Some(version));
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

// | file            | its job                                                     |
// |-----------------|-------------------------------------------------------------|
// | `source`        | one backup or data directory, opened for reading            |
// | `snapshot`      | a source's snapshot and its map, in memory or in tables     |
// | `unnamed`       | the temporary file for a map that does not fit in memory    |
// | `in_file`       | a large snapshot that is restored as it is read             |
// | `evidence`      | what one source shows of the cluster that it belongs to     |
// | `lineage`       | whether the sources hold one history, and which may be used |
// | `lineage_tests` | sources of several clusters, sound and damaged              |
// | `table_tests`   | sources that are larger than memory                         |
// | `recovered`     | the newest snapshot and the log after it, put together      |
// | `target`        | whether the new data directory may be created               |
// | `export`        | all pairs that were found                                   |
// | `past_damage`   | those that are certain beside damaged blocks of tables      |
mod evidence;
mod export;
mod in_file;
mod lineage;
mod past_damage;
mod recovered;
mod snapshot;
mod source;
mod target;
mod unnamed;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::is_of_node;
use raftmap_storage::os::{OsFs, anchored};
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Batch, HardState, Index, NodeId, Position, SnapshotMark};
use raftmap_storage::{DAMAGED, Identity, OpenError, Options, StoreError};

#[doc(hidden)]
pub use self::export::{Exported, look_past_damage};
use self::recovered::RecoveredState;
use self::snapshot::ReadOptions;
use crate::config::NodeConfig;
use crate::kv::{self, Page, Scan};
use crate::node::io::state_files::StateFiles;
use crate::node::membership::files::{ClusterRecord, NotStored, StateFile};
use crate::node::membership::lineage::Lineage;
use crate::node::snapshot::jobs;
use crate::node::start::open;
use crate::node::{NodeOptions, OptionsError, StartError};
use crate::progress::{Progress, Reporter, Step};
use crate::raft::Version;
use crate::raft::entry::CONFIGURATION;
use crate::raft::membership::configuration::{Address, ClusterUuid, Configuration, Member, Role};
use crate::source::{OpenSourceError, SourceError};

/// The number of log indexes that the new cluster skips. Versions and session ids are log indexes, and those that the lost
/// members may have assigned after the end of the sources must never be reused.
const INDEX_GAP: u64 = 1 << 32;

/// Explicit consent to data loss, required before anything is written: writes acknowledged after the end of the sources, or by
/// members that are not among the sources, are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptLostWrites;

/// One source, as it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Source {
    /// The backup, or the directory.
    pub path: PathBuf,
    /// The index of its last entry.
    pub index: u64,
    /// The term of its last entry.
    pub term: u64,
    /// A description of the damage, if any. Other sources replace the damaged parts as far as they can.
    pub damage: Option<String>,
    /// The cluster id that the source shows. There may be none in a backup taken at cluster version 1, in a log that release
    /// 0.2.0 or earlier bootstrapped at that cluster version, or in a damaged source.
    pub cluster_id: Option<ClusterUuid>,
    /// Nothing is taken from this source, because nothing shows that it belongs to the cluster of the others.
    pub ignored: bool,
}

/// The state recovered from the sources. Their data directories stay locked until this value is dropped.
pub struct Found<F: Fs = OsFs>(RecoveredState<F>, F);

impl<F: Fs> std::fmt::Debug for Found<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Found").field("sources", &self.0.sources).finish_non_exhaustive()
    }
}

/// A restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The restore epoch: how often this cluster has been restored. Members of different epochs refuse each other.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// The index at which its log starts.
    pub index: u64,
    /// Pairs in its map.
    pub pairs: u64,
    /// The id of the new cluster.
    pub cluster_id: ClusterUuid,
    /// The id of the cluster that the sources belong to, if they show one.
    pub source_cluster_id: Option<ClusterUuid>,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Nothing to restore from.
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
    /// Every snapshot or one of its tables is damaged, and no log goes back to its first entry.
    #[error(
        "no source has a whole snapshot, or the log from its first entry on: name a backup, or more members' directories"
    )]
    NoBeginning,
    /// An intact entry that this release cannot apply.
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
    /// The new directory has a log.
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
    #[error(
        "{} and {} hold different histories at entry {index}, so they are from different clusters, or from copies that diverged: \
         keep both, inspect each separately, and use the sources of only one",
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
    /// A source without a cluster id would decide the result, and nothing shows that it belongs to the cluster of the others.
    #[error(
        "{} shows no cluster id and goes beyond what the other sources restore, and nothing shows that it belongs to the \
         cluster of {}: keep both, inspect each separately, and use the sources of only one",
        path.display(), other.display()
    )]
    #[non_exhaustive]
    Unidentified {
        /// The source without an id.
        path: PathBuf,
        /// The newest of the other sources.
        other: PathBuf,
    },
    /// A source is neither a backup nor a data directory, or cannot be opened, received or decompressed.
    #[error(transparent)]
    Source(SourceError),
    /// A source is the snapshot file of a map that is larger than memory, without its directory.
    #[error("cannot restore from {}: {}", path.display(), kv::RestoreError::NeedsTables)]
    #[non_exhaustive]
    NeedsTables {
        /// The file.
        path: PathBuf,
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

/// Reads `sources`: backups and the data directories of stopped members, including damaged ones. An entry that is damaged in one
/// source is taken from another. A backup may be gzipped or a pipe, and must then be whole. A source that is named twice counts
/// once. Changes nothing.
///
/// All tables of a data directory are read and verified. Memory holds the sessions, the TTLs and what the logs change, but no
/// other pairs: a large snapshot that a log continues is copied to an unnamed file in the directory for temporary files.
///
/// # Errors
/// See [`RestoreError`]. Damage is not an error as long as a consistent state can be recovered.
pub fn look(sources: &[PathBuf]) -> Result<Found, RestoreError> {
    look_on(OsFs, sources)
}

/// As [`look`], and calls `progress` often: now, and while the result is restored.
///
/// # Errors
/// As [`look`].
pub fn look_with_progress(
    sources: &[PathBuf],
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Found, RestoreError> {
    Ok(Found(
        recovered::recover_from_sources(&OsFs, sources, &ReadOptions::new(Reporter::to(progress)))?,
        OsFs,
    ))
}

/// As [`look`], on the given file system.
#[doc(hidden)]
pub fn look_on<F: Fs>(fs: F, sources: &[PathBuf]) -> Result<Found<F>, RestoreError> {
    Ok(Found(recovered::recover_from_sources(&fs, sources, &ReadOptions::new(Reporter::default()))?, fs))
}

/// The folders `damaged` in the data directories among `sources` that are not sources themselves. A node quarantines a corrupt
/// log there, which may hold writes that no source has.
pub fn unlisted_damaged(sources: &[PathBuf]) -> Vec<PathBuf> {
    let has_files =
        |folder: &PathBuf| OsFs.list(folder).is_ok_and(|names| names.iter().any(|name| is_of_node(name)));
    let is_listed =
        |folder: &PathBuf| sources.iter().any(|source| canonical_path(source) == canonical_path(folder));
    sources.iter().map(|source| source.join(DAMAGED)).filter(|it| has_files(it) && !is_listed(it)).collect()
}

fn canonical_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.into())
}

impl<F: Fs> Found<F> {
    /// The sources, in the order in which they were named.
    pub fn sources(&self) -> &[Source] {
        &self.0.sources
    }

    /// The index of the last entry that would be restored.
    pub fn index(&self) -> u64 {
        self.0.map.applied().index.0
    }

    /// Pairs that would be restored.
    pub fn pairs(&self) -> u64 {
        self.0.map.len() as u64
    }

    /// A page of the pairs that would be restored, as [`Clerk::scan`](crate::Clerk::scan) returns it. The first call copies a
    /// large backup to an unnamed file in the directory for temporary files.
    ///
    /// # Errors
    /// [`RestoreError::Snapshot`]: a source can no longer be read. [`RestoreError::Source`]: that copy has no room.
    pub fn scan(&self, scan: &Scan) -> Result<Page, RestoreError> {
        let copied = self.0.in_file.as_ref().map(in_file::SnapshotInFile::map).transpose()?;
        copied.as_ref().unwrap_or(&self.0.map).scan(scan).map_err(snapshot::table_read_error)
    }

    /// The remaining TTL with which the key would be restored. `None`: the key has no TTL, or is absent.
    pub fn ttl(&self, key: &[u8]) -> Option<Duration> {
        self.0.map.ttl(key)
    }

    /// The entry after [`index`](Self::index), if damage is why the result ends there. That entry and all later ones are lost.
    pub fn missing(&self) -> Option<u64> {
        self.0.missing.map(|index| index.0)
    }

    /// The id of the cluster that the sources belong to, if they show one.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.0.cluster_id
    }

    /// The sources whose last entry lies beyond [`index`](Self::index). Their further entries are damaged, or a log of a later
    /// term has replaced them; they are not restored, and may have been acknowledged.
    pub fn ends_below(&self) -> Vec<&Source> {
        self.sources().iter().filter(|source| source.index > self.index()).collect()
    }

    /// Creates the data directory of a new cluster whose only member is the node of `options`. Afterwards start that node, and
    /// the others with empty data directories. The directory has no valid log until this returns.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn restore(
        self,
        options: &NodeOptions,
        _consent: AcceptLostWrites,
    ) -> Result<Restored, RestoreError> {
        self.create(&options.config, address(options)?)
    }

    /// Creates the data directory of a private map, which [`Node::open`](crate::Node::open) and
    /// [`Map::open`](crate::blocking::Map::open) then open. `dir` must be none of the sources. This also salvages a directory that
    /// does not open because it is damaged: list the latest backup too, and each supplies what the other lacks.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let temp = tempfile::tempdir()?; let home = temp.path();
    /// use raftmap::blocking::Map;
    /// use raftmap::restore::{self, AcceptLostWrites};
    ///
    /// # Map::open(home.join("damaged"))?.put("color", "green")?;
    /// let found = restore::look(&[home.join("damaged")])?;
    /// if let Some(version) = found.missing() {
    ///     eprintln!("the writes from version {version} on are lost");
    /// }
    /// found.restore_alone(home.join("salvaged"), AcceptLostWrites)?;
    /// assert!(Map::open(home.join("salvaged"))?.get("color")?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RestoreError`].
    #[doc(alias("salvage", "repair"))]
    pub fn restore_alone(
        self,
        dir: impl AsRef<Path>,
        _consent: AcceptLostWrites,
    ) -> Result<Restored, RestoreError> {
        // The id and the address that a private map has in its configuration.
        let config = NodeConfig::new(1, dir.as_ref(), (Ipv4Addr::LOCALHOST, 0).into());
        self.create(&config, config.listen.into())
    }

    fn create(self, config: &NodeConfig, address: Address) -> Result<Restored, RestoreError> {
        let Self(left, fs) = self;
        let (dir, node) = (&anchored(&config.dir), NodeId(config.id));
        let identity = Identity { cluster: left.cluster, node };
        let payload_max = u32::try_from(open::payload_max(left.map.limits())).unwrap_or(u32::MAX);
        let log = Options::new(config.max_raft_state, payload_max);
        let not_empty = || RestoreError::NotEmpty { dir: dir.clone() };
        target::check_target_directory(&fs, &left, dir)?;
        let (mut wal, recovered, _) =
            match raftmap_storage::open_keeping(fs.clone(), dir, identity, log, CONFIGURATION) {
                Err(OpenError::WrongIdentity { .. } | OpenError::Damaged(_)) => return Err(not_empty()),
                opened => opened?,
            };
        if recovered.last != Position::ZERO || recovered.snapshot.is_some() {
            return Err(not_empty());
        }
        let RecoveredState { mut map, in_file, configuration, term, progress, .. } = left;
        let (index, term) = (Index(map.applied().index.0.saturating_add(INDEX_GAP)), term.next());
        let base = Position { index, term: map.applied().term };
        map.pass_to(Position { index, term });
        let incarnation = Member { disk: wal.disk_id(), role: Role::Voter, address: Some(address) };
        let configuration = first_configuration(&fs, configuration, node, incarnation, dir)?;
        let (cluster_id, source_cluster_id) =
            (ClusterUuid::of_origin(&configuration.origin), left.cluster_id);
        let configuration = Configuration { origin: cluster_id.origin(source_cluster_id), ..configuration };
        let files = StateFiles::new(fs.clone(), dir, wal.disk_id(), wal.guard());
        record_id(&files, cluster_id, Lineage::restored(&configuration, base), dir)?;
        let target = jobs::Target { fs: &fs, dir, cluster: identity.cluster, guard: Some(&wal.guard()) };
        let (header, writing) =
            ((map.applied(), &configuration), |bytes| progress.byte_counter(Step::Writing, bytes));
        let written = match &in_file {
            Some(file) => {
                jobs::write_chunks(target, header, file.content(&map), writing(file.content_bytes()))
            }
            None => jobs::write_chunks(
                target,
                header,
                map.image().into_chunks(),
                writing(map.pair_records_bytes()),
            ),
        };
        let snapshot = Some(SnapshotMark { snapshot: written.map_err(RestoreError::Snapshot)?, reset: true });
        let hard_state = Some(HardState { term, vote: None });
        wal.push(1, Batch { hard_state, snapshot, ..Batch::default() })?;
        open::settle(&mut wal)?;
        wal.idle()?;
        Ok(Restored {
            era: configuration.era,
            index: index.0,
            pairs: map.len() as u64,
            cluster_id,
            source_cluster_id,
        })
    }
}

/// Writes `CLUSTER` and `LINEAGE` ahead of the log: a data directory with an empty log may already have those of the old cluster.
fn record_id<F: Fs>(
    files: &StateFiles<F>,
    id: ClusterUuid,
    lineage: Lineage,
    dir: &Path,
) -> Result<(), OpenError> {
    let record = ClusterRecord { id: Some(id), ..ClusterRecord::default() };
    [StateFile::Cluster(record), StateFile::Lineage(lineage)]
        .iter()
        .try_for_each(|file| files.store(file))
        .map_err(|error| {
            let source = match error {
                NotStored::NoSpace => io::ErrorKind::StorageFull.into(),
                NotStored::Failed(why) => io::Error::other(why),
            };
            OpenError::Io { op: "record the cluster id in", path: dir.into(), source }
        })
}

/// The address at which peers will reach the new member.
fn address(options: &NodeOptions) -> Result<Address, StartError> {
    options.validate()?;
    let address = options.address();
    let nowhere = |address: &SocketAddr| address.ip().is_unspecified() || address.port() == 0;
    match address.socket().filter(nowhere) {
        Some(address) => Err(OptionsError::Unreachable { address }.into()),
        None => Ok(address),
    }
}

/// The first configuration of the new cluster: a new cluster id and one member. Closed ids and revoked keys stay.
fn first_configuration(
    fs: &impl Fs,
    before: Configuration,
    node: NodeId,
    incarnation: Member,
    dir: &Path,
) -> Result<Configuration, OpenError> {
    let failed = |source| OpenError::Io { op: "generate a cluster id for", path: dir.to_path_buf(), source };
    let origin = ClusterUuid::from_bytes(fs.entropy().map_err(failed)?).origin(None);
    let mut configuration = Configuration {
        cluster_version: before.cluster_version.max(Version::V2),
        era: before.era.saturating_add(1),
        origin,
        members: [(node, incarnation)].into(),
        outgoing: [].into(),
        ..before
    };
    configuration.closed.remove(&node);
    Ok(configuration)
}

#[cfg(test)]
mod lineage_tests;
#[cfg(test)]
mod table_tests;
#[cfg(test)]
mod tests;
