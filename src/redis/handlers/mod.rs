//! What the commands do that need no state of a connection. [`commands`](super::commands) has their table.

pub(super) mod command_info;
pub(super) mod cursors;
pub(super) mod expiry;
pub(super) mod float;
pub(super) mod keyspace;
pub(super) mod sentinel;
pub(super) mod server_info;
pub(super) mod strings;
