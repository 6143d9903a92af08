//! Converts what a restore of release 0.9.0 or earlier has left in a data directory.
//!
//! Nodes that those releases restored chose among themselves which one went on. They kept the facts for
//! that choice in the file `LINEAGE`. Now `init` chooses, by a [`RestoreRecord`].
//!
//! - A directory that has served, has a write or has gained a member goes on as an ordinary cluster, and needs no record.
//! - Any other is *untouched*: the same backup may wait on other machines too. It gets a record, and waits for `init`. The
//!   sources' members are unknown, so it serves by itself only as a private map, or alone on loopback.
//!
//! An untouched log without either file is treated likewise, which also covers a record that is lost or corrupt.

use std::io;
use std::path::Path;

use raftmap_storage::RecoveredLog;
use raftmap_storage::fs::Fs;
use raftmap_storage::names::{RESTORE_LINEAGE_FILE, RESTORED_FILE};
use raftmap_storage::types::{DiskId, Entry, Index, Position};
use serde::{Deserialize, Serialize};

use super::small_files;
use crate::codec;
use crate::kv::{Limits, Proposal};
use crate::raft::entry::{self, EntryKind};
use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::replica::membership::files::{STATE_FILE_BYTES_MAX, strip_magic_and_hash};
use crate::replica::membership::restored::{RestoreRecord, RestoreStage};
use crate::wire::cluster::RestoredCopy;

/// The first bytes of `LINEAGE`: its magic and its format version.
const LINEAGE_FILE_MAGIC: &[u8] = b"RAFTLINE\x01\0\0\0";

/// What those releases added to the index of the sources' last entry.
const INDEX_GAP: u64 = 1 << 32;

/// The content of `LINEAGE`.
#[derive(Serialize, Deserialize)]
struct Lineage {
    /// The id of the sources' cluster, if they showed one.
    parent: Option<ClusterUuid>,
    /// The term of the sources' last entry, and its index plus [`INDEX_GAP`].
    base: Position,
    /// The index up to which the log has no write. `None` if it has one, or if the node has joined a restored cluster.
    no_writes_through: Option<Index>,
    /// A checksum of the removed nodes, the revoked keys and the quota.
    settings_checksum: u32,
    /// Whether the node has ever served clients over the network.
    has_served: bool,
    /// Whether the node has stopped in favour of another restored node.
    has_yielded: bool,
}

/// Reads `LINEAGE` in `dir`. Returns `None` if the file is missing, corrupt or not of the data directory `disk`.
fn read_lineage(fs: &impl Fs, dir: &Path, disk: DiskId) -> io::Result<Option<Lineage>> {
    let Some(bytes) = small_files::read(fs, dir, RESTORE_LINEAGE_FILE)? else { return Ok(None) };
    let body = strip_magic_and_hash(&bytes, LINEAGE_FILE_MAGIC).and_then(|body| body.strip_prefix(&disk.0));
    Ok(body.and_then(|body| codec::decode(body, STATE_FILE_BYTES_MAX).ok()))
}

/// Returns whether an earlier release has begun a restore into `dir`, whose id is `disk`. It wrote `LINEAGE` before the log.
pub(crate) fn has_begun_restore(fs: &impl Fs, dir: &Path, disk: DiskId) -> bool {
    matches!(read_lineage(fs, dir, disk), Ok(Some(lineage)) if lineage.no_writes_through.is_some())
}

/// A recovered data directory whose cluster was restored at some time.
pub(crate) struct RestoredDirectory<'a, F: Fs> {
    pub(crate) fs: &'a F,
    pub(crate) dir: &'a Path,
    pub(crate) disk: DiskId,
    pub(crate) log: &'a RecoveredLog,
    /// Returns an entry of the log, or `None` if it cannot be read.
    pub(crate) read_entry: &'a dyn Fn(Index) -> Option<Entry>,
    /// The newest configuration in the log.
    pub(crate) newest: &'a Configuration,
    /// The map's limits, which are needed to decode entries.
    pub(crate) limits: &'a Limits,
}

impl<F: Fs> RestoredDirectory<'_, F> {
    /// Writes a record if the directory is untouched and has none, and removes `LINEAGE`. Returns the new record, if any.
    ///
    /// After a crash, the next start does the same again.
    pub(crate) fn convert(&self, has_record: bool) -> io::Result<Option<RestoreRecord>> {
        let Self { fs, dir, disk, .. } = *self;
        let lineage = read_lineage(fs, dir, disk)?;

        let new = if has_record { None } else { self.record_if_untouched(lineage.as_ref()) };
        if let Some(record) = &new {
            small_files::replace(fs, dir, RESTORED_FILE, &record.encode(disk))?;
            fs.sync_dir(dir)?;
        }

        if lineage.is_some() {
            fs.remove(&dir.join(RESTORE_LINEAGE_FILE))?;
        }
        Ok(new)
    }

    /// Returns the record for an untouched directory, or `None` for any other.
    fn record_if_untouched(&self, lineage: Option<&Lineage>) -> Option<RestoreRecord> {
        let Self { log, newest, .. } = *self;
        let snapshot = log.snapshot?.position;
        let has_only_this_disk = newest.members.values().all(|member| member.disk == self.disk);
        if !has_only_this_disk || newest.is_joint() {
            return None;
        }

        let (source_cluster_id, source_end) = match lineage {
            Some(lineage) if self.is_untouched(lineage, snapshot.index) => {
                let index = Index(lineage.base.index.0.saturating_sub(INDEX_GAP));
                (lineage.parent, Position { index, ..lineage.base })
            }
            // A node that has never voted has never led. Its sources are unknown, so only an equal copy compares with it.
            None if log.last == snapshot && log.hard_state.vote.is_none() => (None, snapshot),
            Some(_) | None => return None,
        };

        let copy = RestoredCopy {
            cluster_id: ClusterUuid::from_origin(&newest.origin),
            source_cluster_id,
            source_end,
            is_complete: false,
            source_addresses: Vec::new(),
        };
        Some(RestoreRecord {
            copy,
            was_alone: false,
            last_index: log.last.index,
            stage: RestoreStage::AwaitInit,
        })
    }

    /// Returns whether the node has neither gone on to serve, nor taken a write. The log's snapshot is at `snapshot`.
    fn is_untouched(&self, lineage: &Lineage, snapshot: Index) -> bool {
        let Self { log, newest, limits, .. } = *self;
        let Some(through) = lineage.no_writes_through else { return false };
        let has_gone_on = lineage.has_served && !lineage.has_yielded;
        let settings = codec::checksum(&(&newest.closed, &newest.revoked, newest.quota));
        if has_gone_on || settings != lineage.settings_checksum || snapshot > through {
            return false;
        }

        // The file says nothing of later entries, such as the writes to a private map.
        let mut later = (through.next().0..=log.last.index.0).map(Index).map(self.read_entry);
        later.all(|entry| entry.is_some_and(|entry| !may_be_client_write(&entry, limits)))
    }
}

/// Returns whether an entry is a client's write, or cannot be decoded. Sessions and the passing of time are no writes.
fn may_be_client_write(entry: &Entry, limits: &Limits) -> bool {
    match entry::entry_kind(&entry.payload) {
        Ok(EntryKind::NoOp | EntryKind::Bootstrap | EntryKind::Configuration) => false,
        // A span is an entry with several writes.
        Ok(EntryKind::Span) | Err(_) => true,
        Ok(EntryKind::Command) => {
            // The first byte of the payload is the entry's kind.
            let body = entry.payload.get(1..).unwrap_or_default();
            Proposal::decode(body, limits).map_or(true, |proposal| proposal.request.is_client_write())
        }
    }
}
