//! Fails requests with a clear error when the process has run out of file descriptors.
//!
//! Without a free descriptor, the node cannot create the files that its log and its tables need, so it stops making
//! progress. The shortage is usually temporary, and requests simply wait. If it lasts for [`DESCRIPTOR_TIMEOUT`], they
//! are refused with an error that names the limit, until the replica makes progress again.

use std::time::Duration;

use raftmap_storage::types::Index;

/// How long requests wait for a free descriptor before they are refused.
pub(crate) const DESCRIPTOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks how long the replica has made no progress, and whether a lack of descriptors is the cause.
#[derive(Debug, Default)]
pub(super) struct DescriptorWatch {
    /// The applied index at which the replica is stuck, and since when. `None` while no work waits.
    stalled_at: Option<(Index, Duration)>,
    /// Whether the replica has been stuck for [`DESCRIPTOR_TIMEOUT`] and the process has no free descriptor.
    has_timed_out: bool,
}

impl DescriptorWatch {
    /// Returns whether requests are refused for lack of descriptors.
    #[inline]
    pub(super) fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    /// Advances the timer. `waiting_at` is the applied index, or `None` if no work waits. `lacks_descriptors` asks the
    /// operating system, and is called only once the time is up.
    pub(super) fn tick(
        &mut self,
        now: Duration,
        waiting_at: Option<Index>,
        lacks_descriptors: impl FnOnce() -> bool,
    ) {
        // Restart the timer whenever an entry is applied or no work waits.
        if waiting_at != self.stalled_at.map(|(index, _)| index) {
            self.stalled_at = waiting_at.map(|index| (index, now));
        }

        let has_timed_out = match self.stalled_at {
            Some((_, since)) => now >= since + DESCRIPTOR_TIMEOUT && lacks_descriptors(),
            None => false,
        };
        if has_timed_out && !self.has_timed_out {
            tracing::error!(
                "this process has no free file descriptor, so writes fail: raise `ulimit -n`, or close files"
            );
        }
        self.has_timed_out = has_timed_out;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_descriptors_times_out_only_while_work_waits_at_one_index() {
        let mut watch = DescriptorWatch::default();
        let mut times_out = |second, waiting_at: Option<u64>, lacks_descriptors| {
            watch.tick(Duration::from_secs(second), waiting_at.map(Index), || lacks_descriptors);
            watch.has_timed_out()
        };
        assert_eq!([0, 9, 10].map(|second| times_out(second, Some(1), true)), [false, false, true]);
        assert!(!times_out(11, Some(1), false));
        assert_eq!([12, 21, 22].map(|second| times_out(second, Some(2), true)), [false, false, true]);
        assert!(!times_out(23, None, true));
        assert!(!times_out(40, Some(2), true));
    }
}
