//! Starting a node: preflight checks, recovery of the data directory, and the assembly of its threads.

mod address_space;
pub(super) mod assemble;
mod bootstrap;
pub(super) mod directory;
pub(crate) mod memory;
pub(super) mod offline;
pub mod open;
pub(super) mod preflight;
mod recovered;
pub(super) mod repair;
pub(super) mod restored;
mod settings;
pub mod sizes;
mod snapshot;
pub mod whole;
