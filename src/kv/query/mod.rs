//! Reads of the map: scans, conditional reads, read snapshots, and the change history that serves watches.

pub(super) mod history;
pub(super) mod read_snapshot;
pub(super) mod scan;
pub(super) mod select;
pub(super) mod visit;
pub(super) mod watch;
