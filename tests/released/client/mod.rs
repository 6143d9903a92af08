//! The clients that load a cluster during an upgrade. Each release's workload runs twice: in the test's process with this
//! build's library, and in `program.rs` with the library of that release. The workers do the same for the
//! processes of a shared map or a shared member.
//!
//! The files of this folder are compiled against the releases, without the support crate.

pub(crate) mod v0_7;
pub(crate) mod worker_v0_5;
pub(crate) mod worker_v0_7;
mod writes;
