//! The file `LINEAGE`: what a restored data directory was made from, and whether it holds anything else yet.
//!
//! The file never vouches for the log after [`RestoreLineage::no_writes_through`]. So no write waits for it, and a release that does not
//! know the file may write to the log.

use raftmap_storage::types::{DiskId, Entry, Index, Position};
use serde::{Deserialize, Serialize};

use super::files::{STATE_FILE_BYTES_MAX, append_hash, strip_magic_and_hash};
use crate::codec;
use crate::kv::{Limits, Proposal, Request};
use crate::raft::entry::{self, EntryKind};
use crate::raft::membership::configuration::{ClusterUuid, Configuration};

/// Magic and format version.
const LINEAGE_FILE_MAGIC: &[u8] = b"RAFTLINE\x01\0\0\0";

/// The content of `LINEAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreLineage {
    /// The cluster of the sources, if they showed one.
    pub parent: Option<ClusterUuid>,
    /// See [`RestoredClusterInfo::base`](crate::wire::restored::RestoredClusterInfo::base).
    pub base: Position,
    /// No entry up to this index is a write. `None`: one is, or the cluster has grown, or the directory has only joined it.
    pub no_writes_through: Option<Index>,
    /// A checksum of what operators had set in the configuration: a change of that counts as a write.
    settings_checksum: u32,
    /// The node's wait for siblings has ended once.
    pub has_served: bool,
    /// The node has stopped for a sibling, and its next start sets this directory's files aside.
    pub has_yielded: bool,
}

impl RestoreLineage {
    /// Of a directory that a restore has just made, with this first configuration.
    pub fn for_restore(configuration: &Configuration, base: Position) -> Self {
        Self {
            parent: configuration.restored_from_cluster_id(),
            base,
            no_writes_through: Some(base.index),
            settings_checksum: admin_checksum(configuration),
            has_served: false,
            has_yielded: false,
        }
    }

    /// Of a directory that has joined a restored cluster.
    pub(super) fn for_joined_cluster(configuration: &Configuration, base: Position) -> Self {
        Self { no_writes_through: None, ..Self::for_restore(configuration, base) }
    }

    /// Whether the newest configuration has one voter, and the removed nodes, the revoked keys and the quota of the restore.
    pub fn has_restored_configuration(&self, newest: &Configuration) -> bool {
        newest.voters().count() == 1 && !newest.is_joint() && admin_checksum(newest) == self.settings_checksum
    }

    /// Whether this restore has every committed entry that `other` has.
    pub(super) fn includes_entries_of(&self, other: &Self) -> bool {
        // Sources without a cluster id may be of any cluster.
        let is_later = self.parent.is_some() && log_recency_key(self.base) > log_recency_key(other.base);
        self.parent == other.parent && (self.base == other.base || is_later)
    }

    /// The bytes of the file in the data directory `disk`.
    pub fn encode(&self, disk: DiskId) -> Vec<u8> {
        // Far below the limit. An empty body would be ignored at the next start.
        let body = codec::encode(self, STATE_FILE_BYTES_MAX).unwrap_or_default();
        append_hash([LINEAGE_FILE_MAGIC, &disk.0, &body].concat())
    }

    /// The data directory that the file names, and its content. `None`: the file is corrupt.
    pub fn decode(bytes: &[u8]) -> Option<(DiskId, Self)> {
        let (disk, body) = strip_magic_and_hash(bytes, LINEAGE_FILE_MAGIC)?.split_first_chunk()?;
        Some((DiskId(*disk), codec::decode(body, STATE_FILE_BYTES_MAX).ok()?))
    }
}

fn admin_checksum(configuration: &Configuration) -> u32 {
    codec::checksum(&(&configuration.closed, &configuration.revoked, configuration.quota))
}

/// The key by which elections compare logs (Raft paper 5.4.1).
pub(super) fn log_recency_key(base: Position) -> (u64, u64) {
    (base.term.0, base.index.0)
}

/// Whether an entry is, or may be, a client's write. Sessions and the passing of log time are none.
pub fn is_client_write(entry: &Entry, limits: &Limits) -> bool {
    match entry::entry_kind(&entry.payload) {
        Ok(EntryKind::NoOp | EntryKind::Bootstrap | EntryKind::Configuration) => false,
        Ok(EntryKind::Span) | Err(_) => true,
        Ok(EntryKind::Command) => {
            let body = entry.payload.get(1..).unwrap_or_default();
            match Proposal::decode(body, limits).map(|proposal| proposal.request) {
                Ok(Request::Open { .. } | Request::Close { .. } | Request::Tick) => false,
                Ok(Request::Write { .. } | Request::Transact { .. }) | Err(_) => true,
            }
        }
    }
}
