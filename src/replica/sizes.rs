//! Derives the size of the largest log entry from a cluster's [`Limits`] on keys and values, so that the log and the
//! network can accept every valid entry.

use crate::kv::Limits;
use crate::raft::entry::{ENCODED_LIMITS_BYTES_MAX, VOTERS_MAX};
use crate::raft::membership::configuration::CONFIGURATION_BYTES_MAX;

/// An upper bound on the size of a bootstrap entry, the first entry of a cluster's log. It allows 8 bytes for the id of
/// each voter, the encoded limits, and 64 bytes for the rest.
const BOOTSTRAP_ENTRY_BYTES_MAX: usize = 8 * VOTERS_MAX + ENCODED_LIMITS_BYTES_MAX + 64;

/// Returns the size in bytes of the largest payload that a log entry can have under `limits`. A payload is one byte for
/// its kind, followed by a client's proposal, the bootstrap entry or a configuration.
pub fn entry_payload_max(limits: &Limits) -> usize {
    limits.proposal_bytes().max(BOOTSTRAP_ENTRY_BYTES_MAX).max(CONFIGURATION_BYTES_MAX) + 1
}

/// The least memory that a member can be given, in bytes. Its process needs more than that before it holds a key.
pub(crate) const MEMBER_MEMORY_MIN: u64 = 16 << 20;
