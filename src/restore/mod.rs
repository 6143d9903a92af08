//! Disaster recovery: creates a new cluster from backups and from the data directories of stopped members, after a cluster has
//! permanently lost its quorum. [`Found::restore_alone`] does the same for a private map, from its backup or its damaged directory.
//!
//! A restore takes two steps. [`look`] reads the *sources*, the backups and directories, and reports what it has found.
//! [`Found::restore`] then writes the result as a new data directory.
//!
//! Start that node and the other members, which have empty data directories, and call [`init`](crate::admin::init) or
//! [`Node::init_cluster`](crate::Node::init_cluster) once. Until then the node serves nothing. Acknowledged writes that
//! are in no source are lost, so nothing is written without [`AcceptLostWrites`]. The sources are not changed.
//!
//! The result is one history. Sources of different clusters are refused, and so are sources that contradict each other or
//! cannot be compared. The new cluster gets a random cluster id, and its configuration records the id of the sources' cluster.
//!
//! Keys keep their versions. New versions and fencing tokens begin at least 2^32 above the end of the sources, so they do not repeat
//! those of the lost writes. Two restores of one backup differ only by the clock. The later one begins above the earlier one if this
//! machine's clock is right, and the earlier cluster has averaged fewer than 64,000 writes a second.
//!
//! A node on loopback that lists no other node needs no `init`, unless its sources had several members and one of them had its
//! port. Such a node first checks for three seconds that no cluster uses its address. `init` refuses while a member of the old
//! cluster answers, so a test of a backup cannot take its place.
//!
//! If several nodes are restored, `init` founds the cluster on the newest copy. The others stop with
//! [`StopReason::GaveWay`](crate::cluster::StopReason::GaveWay), and `init` waits until they are started again. `raftmap serve` and
//! a [shared](NodeOptions::shared) member do that by themselves.
//!
//! Do not rely on a member of the old cluster to stop by itself if it returns. It does so only if it has no leader, and finds
//! the restored cluster at the address of one of its voters. Otherwise a mere test of a backup could stop a working cluster.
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
//! node.init_cluster(std::time::Duration::from_secs(60)).await?;
//! let version = node.put("colour", "green").await?;
//! node.shutdown().await?;
//!
//! let found = restore::look(&[old])?;
//! assert_eq!((found.pairs(), found.missing()), (1, None));
//! let options = NodeOptions::of(NodeConfig::new(1, &new, address));
//! let restored = found.restore(&options, AcceptLostWrites)?;
//! assert!(restored.index > version + u64::from(u32::MAX)); // new versions begin far above the old ones
//!
//! let node = Node::start(options).await?;
//! assert_eq!(node.get("colour").await?.map(|found| found.version), Some(version));
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

// A restore passes through these modules, in this order:
//
// | module        | job                                                                    |
// |---------------|------------------------------------------------------------------------|
// | `input`       | opens whatever path a user has given as a backup                       |
// | `source`      | opens one backup or data directory for reading                         |
// | `snapshot`    | loads a source's snapshot as a map, in memory or in tables             |
// | `evidence`    | collects what one source shows about the cluster that it belongs to    |
// | `lineage`     | checks that the sources hold one history, and picks the sources to use |
// | `start`       | finds the newest intact snapshot                                       |
// | `recovered`   | replays the logs on top of the newest snapshot                         |
// | `damaged`     | holds the intact parts of a damaged snapshot                           |
// | `salvage`     | rebuilds a snapshot from such parts                                    |
// | `doubts`      | tracks the keys that damage has made uncertain                         |
// | `in_file`     | streams a large snapshot that needs no replay                          |
// | `target`      | checks that the new data directory may be created                      |
// | `create`      | writes the data directory of the new cluster                           |
// | `export`      | lists the recovered pairs, as an alternative to creating a directory   |
//
// `live` uses the same parts to read a map that is open, for a backup. `progress` reports how far a backup, a
// check or a restore has come, and `error` has the errors.
mod create;
mod damaged;
mod doubts;
mod error;
mod evidence;
mod export;
mod in_file;
pub(crate) mod input;
mod lineage;
mod live;
pub(crate) mod progress;
mod recovered;
mod salvage;
mod snapshot;
mod source;
mod start;
mod target;

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap_storage::DAMAGED;
use raftmap_storage::fs::Fs;
use raftmap_storage::names::is_data_dir_file_name;
use raftmap_storage::os::OsFs;

pub use self::doubts::Loss;
pub use self::error::RestoreError;
pub use self::export::{ExportedItem, Remains, look_past_damage, look_past_damage_with_progress};
pub(crate) use self::live::image_of_live_map;
use self::recovered::RecoveredState;
use self::snapshot::SourceReadOptions;
use self::target::Target;
use crate::kv::{Page, Scan};
use crate::raft::membership::configuration::ClusterUuid;
use crate::restore::progress::{Progress, ProgressReporter};
use crate::server::NodeOptions;

/// Explicit consent to data loss, required before anything is written: writes acknowledged after the end of the sources, or by
/// members that are not among the sources, are lost. So are writes that are damaged in every source: see [`Found::losses`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptLostWrites;

/// A backup or a data directory, as [`look`] has found it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Source {
    /// The path of the backup or of the directory.
    pub path: PathBuf,
    /// The index of the source's last entry.
    pub index: u64,
    /// The term of the source's last entry.
    pub term: u64,
    /// A description of the damage, if any. Other sources replace the damaged parts as far as they can.
    pub damage: Option<String>,
    /// The cluster id that the source shows. There may be none in a backup taken at cluster version 1, in a log that release
    /// 0.2.0 or earlier bootstrapped at that cluster version, or in a damaged source.
    pub cluster_id: Option<ClusterUuid>,
    /// Whether the source is left unused, because nothing shows that it belongs to the same cluster as the others.
    pub ignored: bool,
}

/// The state recovered from the sources. Their data directories stay locked until this value is dropped.
pub struct Found<F: Fs = OsFs>(RecoveredState<F>, F);

// `Found` is unwind-safe, which is part of the public API. The files and caches inside are only read, so a panic
// leaves nothing half changed.
impl<F: Fs> std::panic::UnwindSafe for Found<F> {}
impl<F: Fs> std::panic::RefUnwindSafe for Found<F> {}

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
    /// The index at which the new cluster's log starts.
    pub index: u64,
    /// The number of pairs in the restored map, counted as in a [backup](crate::backup::Backup::pairs).
    pub pairs: u64,
    /// The id of the new cluster.
    pub cluster_id: ClusterUuid,
    /// The id of the cluster that the sources belong to, if they show one.
    pub source_cluster_id: Option<ClusterUuid>,
}

/// Reads `sources`: backups and the data directories of stopped members, including damaged ones. What is damaged in one
/// source is taken from another. A backup may be gzipped or a pipe, and must then be whole. A source that is named twice counts
/// once. Changes nothing.
///
/// All tables of a data directory are read and verified. Memory holds the sessions, the TTLs and what the logs change, but no
/// other pairs: a large snapshot that a log continues is copied to an unnamed file in the directory for temporary files. So are
/// the intact pairs of damaged tables.
///
/// # Errors
/// See [`RestoreError`]. Damage is not an error as long as a state can be recovered. [`Found::missing`] and [`Found::losses`]
/// tell what it has cost.
pub fn look(sources: &[PathBuf]) -> Result<Found, RestoreError> {
    read_sources(sources, &SourceReadOptions::new(ProgressReporter::default()))
}

/// Like [`look`], but calls `progress` often, both during this call and while the result is restored.
///
/// # Errors
/// The same as for [`look`].
pub fn look_with_progress(
    sources: &[PathBuf],
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Found, RestoreError> {
    read_sources(sources, &SourceReadOptions::new(ProgressReporter::from_callback(progress)))
}

/// Reads `sources` from the real file system. This is not generic, so the recovery is compiled only in this crate.
#[inline(never)]
fn read_sources(sources: &[PathBuf], options: &SourceReadOptions) -> Result<Found, RestoreError> {
    let mut state = recovered::recover_from_sources(&OsFs, sources, options)?;
    state.read_at_ms = Some(crate::server::io::clocks::unix_ms());
    Ok(Found(state, OsFs))
}

/// Like [`look`], but on the given file system, and without a clock.
#[doc(hidden)]
pub fn read_sources_on<F: Fs>(fs: F, sources: &[PathBuf]) -> Result<Found<F>, RestoreError> {
    let options = SourceReadOptions::new(ProgressReporter::default());
    let state = recovered::recover_from_sources(&fs, sources, &options)?;
    Ok(Found(state, fs))
}

/// Returns the folders named `damaged` that lie in the data directories among `sources`, and are not listed as sources
/// themselves. A node moves a corrupt log to such a folder, so the folder may hold writes that no source has.
pub fn unlisted_damaged(sources: &[PathBuf]) -> Vec<PathBuf> {
    let mut unlisted = Vec::new();
    for source in sources {
        let folder = source.join(DAMAGED);
        let Ok(names) = OsFs.list(&folder) else { continue };

        let has_data = names.iter().any(|name| is_data_dir_file_name(name));
        if has_data && sources.iter().all(|listed| canonical_path(listed) != canonical_path(&folder)) {
            unlisted.push(folder);
        }
    }
    unlisted
}

/// Resolves `path`, so that two names of one file compare as equal. A path that cannot be resolved is returned
/// unchanged.
fn canonical_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.into())
}

impl<F: Fs> Found<F> {
    /// Returns the sources, in the order in which they were named.
    pub fn sources(&self) -> &[Source] {
        &self.0.sources
    }

    /// Returns the index of the last entry that would be restored.
    pub fn index(&self) -> u64 {
        self.0.map.applied().index.0
    }

    /// Returns the number of pairs that would be restored, counted as in a [backup](crate::backup::Backup::pairs).
    pub fn pairs(&self) -> u64 {
        self.0.map.exported_len()
    }

    /// Returns a page of the pairs that would be restored, as [`Clerk::scan`](crate::Clerk::scan) does. The first call
    /// copies a large backup to an unnamed file in the directory for temporary files.
    ///
    /// # Errors
    /// [`RestoreError::Snapshot`] if a source can no longer be read, and [`RestoreError::Source`] if the copy does not
    /// fit on the disk.
    pub fn scan(&self, scan: &Scan) -> Result<Page, RestoreError> {
        let page = match &self.0.in_file {
            Some(file) => file.to_state_machine()?.scan(scan),
            None => self.0.map.scan(scan),
        };
        page.map_err(snapshot::table_read_error)
    }

    /// Returns the remaining TTL with which the key would be restored. A large snapshot is copied as for a
    /// [`scan`](Self::scan).
    ///
    /// Returns `None` if the key has no TTL or is absent. Also returns `None`, and logs an error, if the source can no
    /// longer be read.
    pub fn ttl(&self, key: &[u8]) -> Option<Duration> {
        self.read_ttl(key)
            .inspect_err(|error| {
                tracing::error!(
                    %error,
                    "cannot read a TTL from the source"
                )
            })
            .ok()?
    }

    /// Looks up the remaining TTL of a key. A large snapshot is copied only if it has any TTLs.
    fn read_ttl(&self, key: &[u8]) -> Result<Option<Duration>, RestoreError> {
        let ttl = match &self.0.in_file {
            Some(file) if self.0.map.keys_with_ttl_count() > 0 => file.to_state_machine()?.remaining_ttl(key),
            Some(_) | None => self.0.map.remaining_ttl(key),
        };
        Ok(ttl.map_err(snapshot::table_read_error)?.map(|ttl| ttl.saturating_sub(self.0.age())))
    }

    /// Returns what damage has made uncertain. Every other key is as it was after the entry at [`index`](Self::index).
    ///
    /// A restore keeps the newest value that any source has of such a key. It ends before a [lost entry](Loss::Entry), but
    /// for a private map or a single node it goes on with the later ones. An item is an error if a temporary file cannot be
    /// read.
    pub fn losses(&self) -> impl Iterator<Item = Result<Loss, RestoreError>> {
        let keys = self.0.doubts.losses().map(|loss| loss.map_err(snapshot::table_read_error));
        let entry = self.0.missing.map(|index| Loss::Entry(index.0));
        entry.into_iter().chain(self.0.has_lost_age.then_some(Loss::Ttls)).map(Ok).chain(keys)
    }

    /// Returns the log index from which on writes may be lost to damage, or `None` if damage has cost no write.
    /// [`losses`](Self::losses) has the details.
    pub fn missing(&self) -> Option<u64> {
        self.0.missing.into_iter().chain(self.0.doubts.first_lost()).min().map(|index| index.0)
    }

    /// Returns the id of the cluster that the sources belong to, if they show an id.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.0.cluster_id
    }

    /// Returns the sources whose last entry lies beyond [`index`](Self::index). Their further entries are damaged, or a
    /// log of a later term has replaced them. Those entries are not restored, and may have been acknowledged.
    pub fn ends_below(&self) -> Vec<&Source> {
        self.sources().iter().filter(|source| source.index > self.index()).collect()
    }

    /// Creates the data directory of a new cluster whose only member is the node of `options`. Afterwards start that node and
    /// the others, with empty data directories, and call [`init`](crate::admin::init). The directory has no valid log until this
    /// returns.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn restore(
        self,
        options: &NodeOptions,
        _consent: AcceptLostWrites,
    ) -> Result<Restored, RestoreError> {
        self.create(&Target::member(options)?)
    }

    /// Creates the data directory of a private map, which [`Node::open`](crate::Node::open) and
    /// [`Map::open`](crate::blocking::Map::open) then open. `dir` must be none of the sources. This also salvages a directory that
    /// does not open because it is damaged: list the latest backup too, and each supplies what the other lacks.
    ///
    /// If the two are refused together, list only the backup or only the directory. That happens if they
    /// [cannot be compared](RestoreError::Incomparable). It may also happen if the backup was taken from a map that was
    /// opened read-only, and the map was written afterwards.
    ///
    /// If the backup was taken by release 0.6.0 or older, the locks in it last until their TTLs expire.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let temp = tempfile::tempdir()?; let home = temp.path();
    /// use raftmap::blocking::Map;
    /// use raftmap::restore::{self, AcceptLostWrites};
    ///
    /// # Map::open(home.join("damaged"))?.put("color", "green")?;
    /// let found = restore::look(&[home.join("damaged")])?;
    /// for loss in found.losses() {
    ///     eprintln!("{}", loss?);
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
        self.create(&Target::private(dir.as_ref()))
    }
}

#[cfg(test)]
mod lineage_tests;
#[cfg(test)]
mod salvage_tests;
#[cfg(test)]
mod table_tests;
#[cfg(test)]
mod tests;
