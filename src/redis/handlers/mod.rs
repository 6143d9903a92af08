//! The implementations of the Redis commands that need no state of a connection.
//!
//! The table in [`commands`](super::commands) maps each command's name to its handler. The commands that do need a
//! connection's state, such as `MULTI` and `AUTH`, are in [`session`](super::session).

pub(super) mod command_info;
pub(super) mod cursors;
pub(super) mod expiry;
pub(super) mod float;
pub(super) mod keyspace;
pub(super) mod sentinel;
pub(super) mod server_info;
pub(super) mod strings;
