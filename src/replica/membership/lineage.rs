//! The file `LINEAGE`: records what a restored data directory was made from, and whether clients have written to it
//! since.
//!
//! Of several [siblings](crate::replica::membership::siblings), only one may go on. The others *give way*: they set
//! their data aside and join the remaining cluster. That is safe only for a node without writes of its own, and whose
//! source was no newer than the source of the remaining cluster. `LINEAGE` keeps both facts across restarts.
//!
//! The file makes no claim about the log after [`RestoreLineage::no_writes_through`], and a starting node checks those
//! entries itself. A write therefore never waits for the file, and a release that does not know the file may safely
//! write to the log.
//!
//! For example, a restored log starts at index 100, and the file says "no writes through 100". A client writes at index
//! 103, and the file stays as it is. The next start reads the entries from 101 on, and finds the write.

use raftmap_storage::types::{DiskId, Entry, Index, Position};
use serde::{Deserialize, Serialize};

use super::files::{STATE_FILE_BYTES_MAX, append_hash, strip_magic_and_hash};
use crate::codec;
use crate::kv::{Limits, Proposal};
use crate::raft::entry::{self, EntryKind};
use crate::raft::membership::configuration::{ClusterUuid, Configuration};

/// The first bytes of the file: its magic and its format version.
const LINEAGE_FILE_MAGIC: &[u8] = b"RAFTLINE\x01\0\0\0";

/// The content of `LINEAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreLineage {
    /// The id of the original cluster, to which the restored backups or directories (the *sources*) belonged, if they
    /// showed an id.
    pub parent: Option<ClusterUuid>,
    /// How new the sources were: the index of their last entry plus 2^32, and its term.
    /// See [`RestoredClusterInfo::base`](crate::wire::restored::RestoredClusterInfo::base).
    pub base: Position,
    /// The index up to which the log is known to hold no client write. `None` if the log has a write, if the cluster
    /// has gained voters, or if this directory was not restored itself but joined the restored cluster.
    pub no_writes_through: Option<Index>,
    /// A checksum of the operators' settings in the restored configuration. A change of these settings counts as a
    /// write.
    settings_checksum: u32,
    /// Whether the node has ever finished its wait for siblings, and so may have served clients.
    pub has_served: bool,
    /// Whether the node has given way to a sibling. Its next start then sets this directory's files aside.
    pub has_yielded: bool,
}

impl RestoreLineage {
    /// Returns the lineage of a directory that a restore has just created with this first configuration.
    pub fn for_restore(configuration: &Configuration, base: Position) -> Self {
        Self {
            parent: configuration.restored_from_cluster_id(),
            base,
            no_writes_through: Some(base.index),
            settings_checksum: operator_settings_checksum(configuration),
            has_served: false,
            has_yielded: false,
        }
    }

    /// Returns the lineage of a directory that has joined a restored cluster.
    pub(super) fn for_joined_cluster(configuration: &Configuration, base: Position) -> Self {
        Self { no_writes_through: None, ..Self::for_restore(configuration, base) }
    }

    /// Returns whether `newest` is still as the restore left it: it has one voter, and the same removed nodes, revoked
    /// keys and quota.
    pub fn has_restored_configuration(&self, newest: &Configuration) -> bool {
        newest.voters().count() == 1
            && !newest.is_joint()
            && operator_settings_checksum(newest) == self.settings_checksum
    }

    /// Returns whether this restore has every committed entry that the restore `other` has.
    pub(super) fn includes_entries_of(&self, other: &Self) -> bool {
        // Sources without a cluster id may belong to any cluster, so a later position proves nothing for them.
        let is_later = self.parent.is_some() && log_recency_key(self.base) > log_recency_key(other.base);
        self.parent == other.parent && (self.base == other.base || is_later)
    }

    /// Encodes the file for the data directory whose id is `disk`.
    pub fn encode(&self, disk: DiskId) -> Vec<u8> {
        // The content is far below the size limit. If encoding failed anyway, the next start would ignore the empty
        // body.
        let body = codec::encode(self, STATE_FILE_BYTES_MAX).unwrap_or_default();
        append_hash([LINEAGE_FILE_MAGIC, &disk.0, &body].concat())
    }

    /// Decodes the file into the id of the data directory that it was written for, and its content. Returns `None` if
    /// the file is corrupt.
    pub fn decode(bytes: &[u8]) -> Option<(DiskId, Self)> {
        let (disk, body) = strip_magic_and_hash(bytes, LINEAGE_FILE_MAGIC)?.split_first_chunk()?;
        Some((DiskId(*disk), codec::decode(body, STATE_FILE_BYTES_MAX).ok()?))
    }
}

/// Returns a checksum of what operators can set in a configuration: the removed nodes, the revoked keys and the quota.
fn operator_settings_checksum(configuration: &Configuration) -> u32 {
    codec::checksum(&(&configuration.closed, &configuration.revoked, configuration.quota))
}

/// Returns the term and the index of `base`, which is the order in which elections compare logs (Raft paper 5.4.1).
pub(super) fn log_recency_key(base: Position) -> (u64, u64) {
    (base.term.0, base.index.0)
}

/// Returns whether an entry is, or may be, a client's write. Opening or closing a session is not a write, nor is an
/// entry that only advances log time. An entry that cannot be decoded counts as a write.
pub fn is_client_write(entry: &Entry, limits: &Limits) -> bool {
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
