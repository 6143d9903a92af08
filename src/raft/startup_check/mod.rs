//! The startup check: before a restarted node votes, it learns from its peers whether its data directory is stale.
//!
//! Raft is safe only if a node never forgets a vote or an acknowledged entry. A node that starts from an old copy of
//! its directory has forgotten both, and cannot tell by itself.
//!
//! - [`remembered`] holds what a running node knows about each peer's directory.
//! - [`greeting`] sends that knowledge to a peer when it connects, and compares it with the directory.
//! - [`wait`] restricts the restarted node until it has heard enough.
//! - [`witness`] holds the part of that knowledge which all members share and store.
//! - [`suspicion`] makes a node wait without a limit if its directory shows a sign of being an old copy.

pub(super) mod greeting;
pub(super) mod remembered;
pub(super) mod suspicion;
pub(super) mod wait;
pub(super) mod witness;
