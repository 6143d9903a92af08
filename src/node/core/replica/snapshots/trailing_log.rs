//! Keeps or drops the *trailing log*: entries that the latest snapshot covers, but that stay for slow followers.
//!
//! For example, a leader takes a snapshot at index 1,000 while a follower is at index 990. With a trailing log, the
//! follower is sent ten entries. Without one, it must be sent the whole snapshot.
//!
//! The trailing log only saves work, so a node whose disk is full gives it up.

use crate::node::core::replica::Replica;

impl Replica {
    /// Tells the Raft core how much of the compacted log to keep for lagging followers.
    pub(in crate::node::core::replica) fn update_trailing_log(&mut self) {
        self.raft.keep_trailing_log(self.tables.trailing_log(&self.map, self.view()));
    }

    /// On a full disk, drops the trailing log.
    pub(in crate::node::core::replica) fn maybe_drop_trailing_log(&mut self) {
        if self.is_disk_full() {
            self.drop_trailing_log();
        }
    }

    /// Drops the entries that the snapshot covers. Followers that need them are sent the snapshot instead.
    pub(in crate::node::core::replica) fn drop_trailing_log(&mut self) {
        self.raft.release_trailing_log();

        // `self.evicted` reads entries that are no longer in memory from the log's segment files. Let go of the files
        // that the Raft core no longer needs.
        let last_unneeded = self.raft.release_unneeded_evicted_entries();
        self.evicted.drop_segments_through(last_unneeded);
    }
}
