//! Shared support for commands that run real node processes.

pub(crate) mod directory;
pub(crate) mod nodes;
pub(crate) mod outcomes;
