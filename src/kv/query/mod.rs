//! Reads of the map: scans, conditional reads, and the change history that serves watches.

pub(super) mod history;
pub(super) mod scan;
pub(super) mod select;
pub(super) mod watch;
