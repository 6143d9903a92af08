//! Reads of the map. A read runs against one applied state, and writes nothing to the log.
//!
//! - `scan` returns a range of keys page by page, and `visit` lends the same pairs to a closure without copying them.
//! - `select` reads several keys or a page, provided that some conditions hold.
//! - `outline` describes pairs without their values.
//! - `read_snapshot` keeps past states, so that a client can make many reads of the same state.
//!   `past_state` reads one of them.
//! - `history` keeps the most recent changes, from which `watch` tells a client what has changed in a range.
//! - `changed_keys` summarises that history for the next run.

pub(super) mod changed_keys;
pub(super) mod history;
pub(super) mod outline;
pub(super) mod past_state;
pub(super) mod read_snapshot;
pub(super) mod scan;
pub(super) mod select;
pub(super) mod visit;
pub(super) mod watch;
