//! The roles of a node: follower, candidate and leader, and the state that only a leader keeps.

pub(super) mod candidate;
pub(super) mod follower;
pub(super) mod leader;
pub(super) mod progress;
pub(super) mod read_index;
pub(super) mod tolerance;
pub(super) mod transfer;
