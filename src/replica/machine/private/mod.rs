//! What a private map does that a member does not.

pub(super) mod cleanup;
pub(super) mod time;
