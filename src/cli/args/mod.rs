//! The flags, parsers and defaults that several subcommands share.
//!
//! - `cluster`, `map` and `standalone` determine which map a command talks to.
//! - `address`, `members`, `commas`, `duration` and `size` parse single values, with errors that show the right
//!   spelling.
//! - `files` and `spool` handle arguments that name a file or a standard stream.
//! - `occupied` advises a user whose directory another process runs in.
//! - `private_keys` keeps a private key that was passed by mistake out of paths and messages.

pub(super) mod address;
pub(super) mod cluster;
pub(super) mod commas;
pub(super) mod duration;
pub(super) mod files;
pub(super) mod map;
pub(super) mod members;
pub(super) mod occupied;
pub(super) mod private_keys;
pub(super) mod size;
pub(super) mod spool;
pub(super) mod standalone;
