//! Shared support for commands that run real node processes.

pub(crate) mod answers;
pub(crate) mod nodes;
pub(crate) mod place;
