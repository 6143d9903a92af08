//! What a member of a restored cluster tells of that cluster in its hello, so that two clusters that were restored side by side can
//! agree on the one that goes on.
//!
//! A restored log has no bootstrap entry, and no release reads [`MemberHello::bootstrap`] of a log with a cluster id in its configuration.
//! Those 32 bytes hold this instead:
//!
//! | offset | bytes | field                                                  |
//! |--------|-------|--------------------------------------------------------|
//! | 0      | 8     | `RESTORE`, and the format version: 1                   |
//! | 8      | 4     | the restore epoch                                      |
//! | 12     | 1     | the progress: 0 to 3                                   |
//! | 13     | 1     | 1 if the node has served, otherwise 0                  |
//! | 14     | 1     | 1 if the node speaks for its cluster, otherwise 0      |
//! | 15     | 1     | 0                                                      |
//! | 16     | 8     | the index of the base; 0 if the node does not know it  |
//! | 24     | 8     | the term of the base                                   |

use raftmap_storage::types::Position;

use super::hello::MemberHello;

const RESTORED_CLUSTER_INFO_MAGIC: &[u8; 8] = b"RESTORE\x01";

/// What has become of a restored cluster. It never goes back while the cluster has one voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoredClusterStage {
    /// It has one member, and only what the restore gave it.
    Untouched,
    /// Another member is being added.
    Joined,
    /// It has, or may have, a write of its own.
    Written,
    /// It has several voters.
    Grown,
}

/// A member's account of its restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredClusterInfo {
    /// The restore epoch.
    pub era: u32,
    /// What has become of the cluster.
    pub stage: RestoredClusterStage,
    /// The index at which the restored log starts, and the term of the last entry that the sources had. Of two restores from one
    /// cluster, the one with the later term, or else index, has every committed entry that the other has.
    pub base: Option<Position>,
    /// The node's wait for siblings has ended once.
    pub has_served: bool,
    /// The node knows a leader, and is the only voter or one member of a grown cluster.
    pub represents_cluster: bool,
}

impl MemberHello {
    /// Sets the account of a restored cluster.
    pub fn with_restored_info(self, account: RestoredClusterInfo) -> Self {
        let RestoredClusterInfo { era, stage, base, has_served, represents_cluster } = account;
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

    /// The sender's account. `None`: its cluster was not restored, or it runs version 0.3.0 or earlier.
    pub fn restored_info(&self) -> Option<RestoredClusterInfo> {
        let (era, rest) = self.bootstrap.strip_prefix(RESTORED_CLUSTER_INFO_MAGIC)?.split_first_chunk()?;
        let (&[progress, has_served, speaks_for_cluster, _], rest) = rest.split_first_chunk()?;
        let (index, term) = rest.split_first_chunk()?;
        let base = Position::new(u64::from_le_bytes(*index), u64::from_le_bytes(term.try_into().ok()?));
        let all = [
            RestoredClusterStage::Untouched,
            RestoredClusterStage::Joined,
            RestoredClusterStage::Written,
            RestoredClusterStage::Grown,
        ];
        Some(RestoredClusterInfo {
            era: u32::from_le_bytes(*era),
            stage: *all.get(usize::from(progress))?,
            base: (base.index.0 > 0).then_some(base),
            has_served: has_served == 1,
            represents_cluster: speaks_for_cluster == 1,
        })
    }
}
