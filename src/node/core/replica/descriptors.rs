//! A process without a free descriptor cannot create the files that its log and its tables need. That usually passes, so calls
//! wait. If it lasts, they fail with an error that names the limit, until the replica can go on.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::{Replica, ReplicaHost};
use crate::wire::client::Refusal;

/// How long calls wait for a descriptor.
pub(in crate::node) const DESCRIPTOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks for the cause when entries wait.
#[derive(Debug, Default)]
pub(super) struct DescriptorWatch {
    /// The applied index, and since when entries have waited at it.
    stalled_at: Option<(Index, Duration)>,
    pub(super) has_timed_out: bool,
}

impl Replica {
    /// For each tick.
    pub(super) fn watch_descriptors(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        let applied = self.map.applied_index();
        let is_waiting =
            applied < self.raft.last_index() || !self.raft.has_room_for_entries() || self.shutdown.is_some();
        let watch = &mut self.descriptors;
        watch.stalled_at.take_if(|(index, _)| *index != applied || !is_waiting);
        let since = is_waiting.then(|| watch.stalled_at.get_or_insert((applied, now)).1);
        let has_timed_out =
            since.is_some_and(|since| now >= since + DESCRIPTOR_TIMEOUT) && host.lacks_descriptors();
        if has_timed_out && !watch.has_timed_out {
            tracing::error!(
                "this process has no free file descriptor, so writes fail: raise `ulimit -n`, or close files"
            );
        }
        watch.has_timed_out = has_timed_out;
        if has_timed_out {
            self.pending.fail_writes_from(Index(0), host);
            self.pending.fail_unapplied_reads(&Refusal::NoDescriptors, host);
        }
    }
}
