//! The roles of a Raft node. Each role owns the state that is dropped when the role ends.
//!
//! A node starts as a [`follower`]. When it hears no leader it becomes a [`candidate`], and when it wins the election
//! it becomes the [`leader`]. The other modules are parts of the leader:
//!
//! - [`progress`] tracks what each follower holds, and what to send it next.
//! - [`read_index`] holds the reads that wait for a quorum to confirm the leader.
//! - [`tolerance`] counts how many more voters may fail.
//! - [`transfer`] chooses a successor in a leadership transfer.

pub(super) mod candidate;
pub(super) mod follower;
pub(super) mod leader;
pub(super) mod progress;
pub(super) mod read_index;
pub(super) mod tolerance;
pub(super) mod transfer;
