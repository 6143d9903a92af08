//! Takes snapshots of this node's map, so that its log can be compacted.
//!
//! The *log bound* is the size that the log should stay below ([`log_bound`], [`log_growth`]). With a bound of 64 MiB,
//! a snapshot is due at 48 MiB of log, and the Raft core refuses new entries at 128 MiB.
//!
//! A snapshot takes these steps, of which [`Replica::maybe_snapshot`] drives the first three:
//!
//! 1. The snapshot becomes due ([`due`]), usually because the log is near its bound ([`threshold`]).
//! 2. The replica takes an *image*, a cheap clone of the map at its applied index ([`image`]).
//! 3. Once all of the image's entries are durable in this node's own log, a background job writes it ([`writing`]).
//! 4. The Raft core records the snapshot in the log, and drops the entries before it. Some of those entries may be kept
//!    for slow followers ([`trailing_log`]).
//!
//! [`SnapshotState`] remembers the latest snapshot, and how far the next has come.
//!
//! The other submodules compact the log ahead of its bound ([`compaction`]), install a leader's snapshot ([`install`]),
//! and send snapshots to other members ([`transfers`], [`old_versions`]).

pub(super) mod compaction;
mod due;
mod image;
mod install;
mod log_bound;
pub(super) mod log_growth;
mod next;
mod old_versions;
mod state;
mod threshold;
mod trailing_log;
mod transfers;
mod writing;

pub(super) use self::state::SnapshotState;
use super::{Replica, ReplicaEnvironment};

impl Replica {
    /// Takes a snapshot if one is due, and starts to write it once all of its entries are durable on this node. The
    /// replica calls this method at the end of every `advance`.
    pub(super) fn maybe_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        self.track_map_growth();
        self.advance_space_reclaiming_compaction(effects);

        // A private map (one without a network) does no background work until its first write since it was opened,
        // unless it cannot go on without a snapshot.
        if self.tables.is_deferring_work() {
            if !self.is_blocked_on_snapshot() {
                return;
            }
            self.tables.allow_work();
        }

        let is_image_waiting = self.snapshot.next.waiting_index().is_some();
        if !is_image_waiting && (self.is_snapshot_due() || self.compaction_needs_snapshot()) {
            self.take_snapshot(effects);
        }
        self.write_snapshot_if_durable(effects);
    }

    /// Returns whether the node cannot go on without a snapshot, because its log or its memory is full.
    fn is_blocked_on_snapshot(&self) -> bool {
        // A snapshot also frees memory, if it writes pairs to *tables*, sorted files on disk. Either the whole map has
        // outgrown its memory and must move to tables, or the changes since the last table have.
        !self.raft.can_hold_more_entries()
            || self.tables.is_move_due(&self.map, self.view())
            || self.tables.apply_awaits_freeze(&self.map, self.view())
    }
}
