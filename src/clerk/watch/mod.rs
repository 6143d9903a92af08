//! Watches and mirrors. Both poll a server for the changes after a log index.

pub mod cursor;
pub(super) mod feed;
pub(super) mod mirror;
pub(super) mod poll;
pub(super) mod stream;
