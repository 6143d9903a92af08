//! Building blocks for commands that test a cluster of real node processes.
//!
//! `directory` provides the directory for a run's data, `nodes` starts, kills and queries the processes, and `outcomes`
//! converts the cluster's responses for the linearizability checkers.

pub(crate) mod directory;
pub(crate) mod nodes;
pub(crate) mod outcomes;
