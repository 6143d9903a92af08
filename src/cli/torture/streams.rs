//! The numbers of the random streams that a run derives from its seed.
//!
//! Each part of a run draws from its own stream, so that its draws do not change what the other parts do. A client uses
//! the stream with its own small id, and the numbers here count down from the top to stay clear of those ids. Changing
//! a number changes the meaning of every seed.

/// The stream for the variants, victims and times of faults.
pub(super) const FAULT_PLAN: u64 = u64::MAX;
/// The stream for the seeds of the network relays.
pub(super) const RELAYS: u64 = u64::MAX - 1;
/// The stream for operator mistakes and their victims.
pub(super) const OPERATOR_MISTAKES: u64 = u64::MAX - 2;
/// The stream for the nodes' memory limits.
pub(super) const MEMORY_LIMITS: u64 = u64::MAX - 3;
/// The stream of the first writer of filler keys. The other writers count down from this number.
pub(super) const FIRST_BULK_WRITER: u64 = u64::MAX - 4;
/// The stream of the writer of keys with a TTL.
pub(super) const TTL_WRITER: u64 = u64::MAX - 16;
/// The stream for the disk space that the simulated other program takes.
pub(super) const CROWDING: u64 = u64::MAX - 17;
