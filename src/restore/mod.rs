//! A cluster begun anew from what is left of one that has lost its majority for good: from backups, and from the
//! directories of stopped members.
//!
//! The new cluster has one member. The others are started with empty directories and join it. What was acknowledged and is
//! in no source is lost, so nothing is written without [`AcceptLostWrites`]. The sources are not changed.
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
//! assert!(restored.index > version + u64::from(u32::MAX)); // no version comes twice
//!
//! let node = Node::start(options).await?;
//! assert_eq!(node.get("colour").await?.map(|found| found.version), Some(version));
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```

mod left;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::os::OsFs;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Batch, HardState, Index, NodeId, Position, SnapshotMark};
use raftmap_storage::{Identity, OpenError, Options, StoreError};

use self::left::Left;
use crate::node::{NodeOptions, OptionsError, StartError, jobs, open};
use crate::raft::entry::ROSTER;
use crate::raft::roster::{Address, FIRST_LEVEL, Member, Role, Roster};

/// Places in the log that the new cluster leaves out. Versions and sessions are named by them, and those that the lost members
/// may have given after what is left must never come again with another meaning.
const GAP: u64 = 1 << 32;

/// The word without which nothing is written: what was acknowledged later than anything in the sources, or by members
/// that are not among them, is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptLostWrites;

/// One source, as it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Source {
    /// The backup, or the directory.
    pub path: PathBuf,
    /// Its last entry.
    pub index: u64,
    /// The term of that.
    pub term: u64,
    /// What is damaged, in words: other sources stand in for it as far as they can.
    pub damage: Option<String>,
}

/// What the sources have, put together. The directories among them stay locked for as long as it lives.
pub struct Found<F: Fs = OsFs>(Left<F>, F);

impl<F: Fs> std::fmt::Debug for Found<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Found").field("sources", &self.0.sources).finish_non_exhaustive()
    }
}

/// A cluster that has begun anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// How often this cluster was begun anew. Members of different eras refuse each other.
    pub era: u32,
    /// Where its log begins.
    pub index: u64,
    /// Pairs in its map.
    pub pairs: u64,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Nothing to restore from.
    #[error("there is no source: name a backup, or the directory of a stopped member")]
    NoSource,
    /// A member's directory cannot be looked at.
    #[error("cannot restore from {}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// Why not.
        source: OpenError,
    },
    /// A snapshot or a backup is not there, of a later version, or cannot be written.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// Two sources have nothing in common.
    #[error(
        "{} and {} are of different clusters, or of one cluster before and after it was restored: name sources of one",
        one.display(), other.display()
    )]
    OtherCluster {
        /// The one.
        one: PathBuf,
        /// The other.
        other: PathBuf,
    },
    /// Every snapshot is damaged, and no log goes back to its first entry.
    #[error(
        "no source has a whole snapshot, or the log from its first entry on: name a backup, or more members' directories"
    )]
    NoBeginning,
    /// A sound entry that this version cannot execute.
    #[error("entry {index} cannot be executed: {what}")]
    Entry {
        /// Which.
        index: u64,
        /// Why not.
        what: String,
    },
    /// The new member's settings do not fit, or its disk has no room.
    #[error(transparent)]
    Node(#[from] StartError),
    /// The new directory has a log.
    #[error("{} has a log already: name an empty directory, or one that is not there yet", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// The new directory cannot be made. It may be tried again.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The new directory's disk has failed. Empty the directory before another try.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Reads everything that `sources` have: backups, and the directories of stopped members, damaged ones too. An entry that is
/// damaged in one is taken from another. Changes nothing.
///
/// # Errors
/// See [`RestoreError`]. Damage alone is none, as long as something whole can be put together.
pub fn look(sources: &[PathBuf]) -> Result<Found, RestoreError> {
    look_on(OsFs, sources)
}

/// As [`look`], on another disk than the operating system's.
#[doc(hidden)]
pub fn look_on<F: Fs>(fs: F, sources: &[PathBuf]) -> Result<Found<F>, RestoreError> {
    Ok(Found(left::gather(&fs, sources)?, fs))
}

impl<F: Fs> Found<F> {
    /// The sources, in the order in which they were named.
    pub fn sources(&self) -> &[Source] {
        &self.0.sources
    }

    /// Everything up to this entry would be restored.
    pub fn index(&self) -> u64 {
        self.0.map.applied().index.0
    }

    /// Pairs that would be restored.
    pub fn pairs(&self) -> u64 {
        self.0.map.len() as u64
    }

    /// The first entry that is damaged in every source that has it: it is lost, and so is all behind it.
    pub fn missing(&self) -> Option<u64> {
        self.0.missing.map(|index| index.0)
    }

    /// Makes the directory of a new cluster whose only member is the node of `options`. Start that node then, and the others with
    /// empty directories. Until this returns, the directory has no log that counts.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn restore(
        self,
        options: &NodeOptions,
        _consent: AcceptLostWrites,
    ) -> Result<Restored, RestoreError> {
        let (Self(left, fs), address, config) = (self, address(options)?, &options.config);
        let (dir, node) = (&config.dir, NodeId(config.id));
        let identity = Identity { cluster: left.cluster, node };
        let payload_max = u32::try_from(open::payload_max(left.map.limits())).unwrap_or(u32::MAX);
        let log = Options::new(config.max_raft_state, payload_max);
        let not_empty = || RestoreError::NotEmpty { dir: dir.clone() };
        let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
        if left.sources.iter().any(|source| resolved(&source.path) == resolved(dir)) {
            return Err(not_empty());
        }
        let (mut wal, recovered, _) =
            match raftmap_storage::open_keeping(fs.clone(), dir, identity, log, ROSTER) {
                Err(OpenError::WrongIdentity { .. } | OpenError::Damaged(_)) => return Err(not_empty()),
                opened => opened?,
            };
        if recovered.last != Position::ZERO || recovered.snapshot.is_some() {
            return Err(not_empty());
        }
        let Left { mut map, roster, term, .. } = left;
        let (index, term) = (Index(map.applied().index.0.saturating_add(GAP)), term.next());
        map.pass_to(Position { index, term });
        let seat = Member { disk: wal.disk_id(), role: Role::Voter, address: Some(address) };
        let roster = next_era(&fs, roster, node, seat, dir)?;
        let written = jobs::write(&fs, dir, identity.cluster, &map.image(), &roster, Some(&wal.guard()));
        let snapshot = Some(SnapshotMark { snapshot: written.map_err(RestoreError::Snapshot)?, reset: true });
        let hard_state = Some(HardState { term, vote: None });
        wal.push(1, Batch { hard_state, snapshot, ..Batch::default() })?;
        open::settle(&mut wal)?;
        wal.idle()?;
        Ok(Restored { era: roster.era, index: index.0, pairs: map.len() as u64 })
    }
}

/// Where the others will call the new member.
fn address(options: &NodeOptions) -> Result<Address, StartError> {
    options.validate()?;
    let address = options.address();
    let nowhere = |address: &SocketAddr| address.ip().is_unspecified() || address.port() == 0;
    match address.socket().filter(nowhere) {
        Some(address) => Err(OptionsError::Unreachable { address }.into()),
        None => Ok(address),
    }
}

/// What was agreed on stays, but for who is there.
fn next_era(
    fs: &impl Fs,
    before: Roster,
    node: NodeId,
    seat: Member,
    dir: &Path,
) -> Result<Roster, OpenError> {
    let random = || {
        let failed = |source| OpenError::Io { op: "draw an origin for", path: dir.to_path_buf(), source };
        fs.entropy().map_err(failed)
    };
    let mut origin = [0; 32];
    origin[..16].copy_from_slice(&random()?);
    origin[16..].copy_from_slice(&random()?);
    let mut roster = Roster {
        level: before.level.max(FIRST_LEVEL + 1),
        era: before.era.saturating_add(1),
        origin,
        members: [(node, seat)].into(),
        outgoing: [].into(),
        ..before
    };
    roster.closed.remove(&node);
    Ok(roster)
}

#[cfg(test)]
mod tests;
