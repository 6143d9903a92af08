//! The clients that load a cluster during an upgrade. The workload runs twice: in the test's process with this build's library, and
//! in `program.rs` with the library of the last release. The worker does the same for the processes of a shared map or a shared
//! member.
//!
//! The files of this folder are compiled against the release, without the support crate.

pub(crate) mod worker;
pub(crate) mod workload;
mod writes;
