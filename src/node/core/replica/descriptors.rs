//! Fails requests with a clear error when the process has run out of file descriptors.
//!
//! Without a free descriptor, the node cannot create the files that its log and its tables need, so it stops making
//! progress. The shortage is usually temporary, and requests simply wait. If it lasts for [`DESCRIPTOR_TIMEOUT`], they
//! are refused with an error that names the limit, until the replica makes progress again.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::{Replica, ReplicaEnvironment};
use crate::wire::client::Refusal;

/// How long requests wait for a free descriptor before they are refused.
pub(in crate::node) const DESCRIPTOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks how long the replica has made no progress, and whether a lack of descriptors is the cause.
#[derive(Debug, Default)]
pub(super) struct DescriptorWatch {
    /// The applied index at which the replica is stuck, and since when. `None` while no work waits.
    stalled_at: Option<(Index, Duration)>,
    /// Whether the replica has been stuck for [`DESCRIPTOR_TIMEOUT`] and the process has no free descriptor.
    pub(super) has_timed_out: bool,
}

impl Replica {
    /// Refuses the waiting requests if a lack of descriptors has blocked them for too long. Called at each tick.
    pub(super) fn watch_descriptors(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        let applied = self.map.applied_index();
        let is_waiting =
            applied < self.raft.last_index() || !self.raft.can_hold_more_entries() || self.shutdown.is_some();

        // Restart the timer whenever an entry is applied or no work waits.
        let watch = &mut self.descriptors;
        watch.stalled_at = match watch.stalled_at {
            _ if !is_waiting => None,
            Some((index, since)) if index == applied => Some((index, since)),
            _ => Some((applied, now)),
        };

        let has_timed_out = match watch.stalled_at {
            Some((_, since)) => now >= since + DESCRIPTOR_TIMEOUT && effects.lacks_descriptors(),
            None => false,
        };
        if has_timed_out && !watch.has_timed_out {
            tracing::error!(
                "this process has no free file descriptor, so writes fail: raise `ulimit -n`, or close files"
            );
        }
        watch.has_timed_out = has_timed_out;

        if has_timed_out {
            self.pending.fail_writes_from(Index(0), effects);
            self.pending.fail_unapplied_reads(&Refusal::NoDescriptors, effects);
        }
    }
}
