//! Parsers and defaults for arguments that several subcommands share.

pub(super) mod address;
pub(super) mod cluster;
pub(super) mod commas;
pub(super) mod duration;
pub(super) mod files;
pub(super) mod map;
pub(super) mod members;
pub(super) mod private_keys;
pub(super) mod size;
pub(super) mod spool;
pub(super) mod standalone;
mod utf16;
