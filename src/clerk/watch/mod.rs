//! Watches and mirrors. Both poll a server for the changes after a log index.

pub mod cursor;
pub(super) mod mirror;
pub(super) mod stream;
