//! The part of a hello that describes a restored cluster.
//!
//! A restore turns a backup, or the directories of lost members, into a new cluster with one member. An operator who
//! restores on every machine thus creates several siblings (see `replica::membership::siblings`). Only one of them
//! may go on. Their members exchange a [`RestoredClusterInfo`], by which they rank the siblings and agree on the
//! survivor.
//!
//! The hello cannot gain fields, but [`MemberHello::bootstrap`] is unused here: a restored log has no bootstrap entry,
//! and no release reads that field if the configuration has a cluster id. Its 32 bytes hold the information instead,
//! with numbers in little-endian order:
//!
//! | offset | bytes | field                                                  |
//! |--------|-------|--------------------------------------------------------|
//! | 0      | 8     | `RESTORE`, and the format version: 1                   |
//! | 8      | 4     | the restore epoch                                      |
//! | 12     | 1     | the stage: 0 to 3                                      |
//! | 13     | 1     | 1 if the node has served, otherwise 0                  |
//! | 14     | 1     | 1 if the node represents its cluster, otherwise 0      |
//! | 15     | 1     | 0                                                      |
//! | 16     | 8     | the index of the base; 0 if the node does not know it  |
//! | 24     | 8     | the term of the base                                   |

use raftmap_storage::types::Position;

use super::hello::MemberHello;

/// The bytes that distinguish this format from a hash. The last byte is the format's version.
const RESTORED_CLUSTER_INFO_MAGIC: &[u8; 8] = b"RESTORE\x01";

/// How far a restored cluster has developed. A sibling at a later stage ranks higher. The stage never decreases while
/// the cluster has one voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoredClusterStage {
    /// The cluster has one member, and only the data that the restore gave it.
    Untouched,
    /// Another member is being added.
    Joined,
    /// The cluster has, or may have, accepted a write since the restore.
    Written,
    /// The cluster has several voters.
    Grown,
}

/// All stages, each at the index of the byte that encodes it.
const STAGES_BY_CODE: [RestoredClusterStage; 4] = [
    RestoredClusterStage::Untouched,
    RestoredClusterStage::Joined,
    RestoredClusterStage::Written,
    RestoredClusterStage::Grown,
];

/// What a member reports about its restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredClusterInfo {
    /// The restore epoch, a number that rises with each restore.
    pub era: u32,
    /// How far the cluster has developed since the restore.
    pub stage: RestoredClusterStage,
    /// The index at which the restored log starts, and the term of the last entry in the data that was restored. `None`
    /// if the node does not know them.
    ///
    /// Of two siblings, the one with the later term, or else the later index, has every committed entry that the other
    /// has.
    pub base: Option<Position>,
    /// Whether the node has ever ended its wait for siblings at startup, and begun to serve clients.
    pub has_served: bool,
    /// Whether the node can speak for a working cluster: it knows a leader, and is either the only voter or a member of
    /// a cluster with several voters.
    pub represents_cluster: bool,
}

impl MemberHello {
    /// Stores the information about a restored cluster in place of the bootstrap entry's hash.
    pub fn with_restored_info(self, info: RestoredClusterInfo) -> Self {
        let RestoredClusterInfo { era, stage, base, has_served, represents_cluster } = info;
        let flags = [stage as u8, has_served.into(), represents_cluster.into(), 0];
        let base = base.unwrap_or_default();

        let mut bootstrap = [0; 32];
        bootstrap[..8].copy_from_slice(RESTORED_CLUSTER_INFO_MAGIC);
        bootstrap[8..12].copy_from_slice(&era.to_le_bytes());
        bootstrap[12..16].copy_from_slice(&flags);
        bootstrap[16..24].copy_from_slice(&base.index.0.to_le_bytes());
        bootstrap[24..].copy_from_slice(&base.term.0.to_le_bytes());
        Self { bootstrap, ..self }
    }

    /// Returns the information about the sender's restored cluster. Returns `None` if its cluster was not restored.
    pub fn restored_info(&self) -> Option<RestoredClusterInfo> {
        let rest = self.bootstrap.strip_prefix(RESTORED_CLUSTER_INFO_MAGIC)?;
        let (era, rest) = rest.split_first_chunk()?;
        let (&[stage, has_served, represents_cluster, _], rest) = rest.split_first_chunk()?;
        let (index, term) = rest.split_first_chunk()?;
        let base = Position::new(u64::from_le_bytes(*index), u64::from_le_bytes(term.try_into().ok()?));

        Some(RestoredClusterInfo {
            era: u32::from_le_bytes(*era),
            stage: *STAGES_BY_CODE.get(usize::from(stage))?,
            base: (base.index.0 > 0).then_some(base),
            has_served: has_served == 1,
            represents_cluster: represents_cluster == 1,
        })
    }
}
