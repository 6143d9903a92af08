//! The sizes that follow from the limits of a cluster.

use crate::kv::Limits;
use crate::raft::entry::{ENCODED_LIMITS_BYTES_MAX, VOTERS_MAX};
use crate::raft::membership::configuration::CONFIGURATION_BYTES_MAX;

/// Room for a bootstrap entry with the maximum number of members.
const BOOTSTRAP_ENTRY_BYTES_MAX: usize = 8 * VOTERS_MAX + ENCODED_LIMITS_BYTES_MAX + 64;

/// Bytes of the largest entry: its kind and a proposal, the bootstrap entry, or a configuration.
pub fn entry_payload_max(limits: &Limits) -> usize {
    limits.proposal_bytes().max(BOOTSTRAP_ENTRY_BYTES_MAX).max(CONFIGURATION_BYTES_MAX) + 1
}
