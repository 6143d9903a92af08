//! The content of a snapshot: its format, its writer and its reader.

pub(super) mod format;
pub(super) mod outline;
pub(super) mod read;
pub(super) mod write;
