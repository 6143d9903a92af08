//! The startup check: a restarted node learns from its peers whether its data directory is stale, before it votes.

pub(super) mod greeting;
pub(super) mod remembered;
pub(super) mod wait;
