//! Keeps a full disk from costing more than its own member.
//!
//! Deleting keys frees nothing until the map has been written again, by a snapshot or by a merge of its tables. So a
//! member needs free space for another copy of the map, and for its log until then. Three rules follow from that:
//!
//! 1. The default quota follows the size of the disk, so a map within that quota has this space unless other programs
//!    take it (`bounds/quota.rs`).
//! 2. Each member judges its own disk, and tells the others if it is short ([`own`]).
//! 3. The leader counts. It hands over to a quorum that is better off, and refuses writes only if no quorum can take them
//!    ([`shortage`]).
//!
//! The disk's *budget* says what fits on it. The disk is *low* if it has no space beyond what the log, the next flush
//! and a full merge need. Its member is *short* if the disk stays low although the member has freed what it can.
//!
//! The code here takes values and returns verdicts. It never looks at the map: the [tables](super::tables) report what
//! the map needs and can free, and `machine/disks.rs` passes that in.
//!
//! | module       | from                               | to                                |
//! |--------------|------------------------------------|-----------------------------------|
//! | [`own`]      | measurements and findings          | the disk's space, and its state   |
//! | [`space`]    | that space, and the map's needs    | a [`budget`], which says what fits |
//! | [`finding`]  | the same, and what jobs can free   | a finding                         |
//! | [`shortage`] | the states of all voters           | which writes the leader takes     |
//! | [`refusal`]  | a refused write, and the shortage  | what its client is told           |

pub mod budget;
pub mod finding;
pub mod own;
pub mod refusal;
pub mod shortage;
pub mod space;

/// How a member is off for disk space, from the best case to the worst. The manual calls the first two *having room*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskState {
    /// The disk holds another copy of the map, and the log.
    #[default]
    Sufficient,
    /// It does not, but a snapshot, a merge or a second measurement may yet change that.
    Low,
    /// It does not, and the member cannot help itself. Only deletes and locks should still be written.
    Short,
    /// The member cannot even take deletes.
    Full,
}
