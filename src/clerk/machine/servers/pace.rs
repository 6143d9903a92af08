//! Derives the client's pauses between retries from the Raft timing that its servers report.
//!
//! A cluster with a short heartbeat interval replaces a dead leader quickly, and its clients should follow just as
//! quickly. So each pause has a default, which suits servers that report no timing, and shrinks with the timing of the
//! fastest server.

use std::time::Duration;

use crate::wire::client::ServerTiming;

/// The shortest heartbeat interval that the client believes, so that no server can make it poll faster than this.
const ASSUMED_HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The default and upper limit of [`RetryTiming::no_leader_pause`].
const NO_LEADER_PAUSE_MAX: Duration = Duration::from_millis(25);

/// The default and upper limit of [`RetryTiming::stagger`].
const STAGGER_MAX: Duration = Duration::from_millis(100);

/// The length of [`RetryTiming::stagger`] in heartbeat intervals, if that is below its limit.
const STAGGER_HEARTBEATS: u32 = 2;

/// The pauses of a client. None of them is longer than its default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::clerk::machine) struct RetryTiming {
    /// The pause before a retry when no server names a reachable leader. Also the pause between two rounds of probes in
    /// the search for a new leader.
    pub(in crate::clerk::machine) no_leader_pause: Duration,
    /// How long a connection attempt runs before the next server is dialed in parallel.
    pub(in crate::clerk::machine) stagger: Duration,
    /// How long the leader must be silent before a successor can have been elected. `None` if no server has reported
    /// its timing.
    pub(in crate::clerk::machine) search_after: Option<Duration>,
}

impl Default for RetryTiming {
    fn default() -> Self {
        Self { no_leader_pause: NO_LEADER_PAUSE_MAX, stagger: STAGGER_MAX, search_after: None }
    }
}

impl RetryTiming {
    /// Returns the pauses for servers with these timings. The fastest server decides, because it is the first to
    /// campaign.
    pub(in crate::clerk::machine) fn from_server_timings(
        timings: impl Iterator<Item = ServerTiming>,
    ) -> Self {
        let mut pauses = Self::default();
        for timing in timings {
            pauses.shorten_for(timing);
        }
        pauses
    }

    /// Shortens each pause that is too long for a server with this timing.
    fn shorten_for(&mut self, timing: ServerTiming) {
        let heartbeat = Duration::from_millis(timing.heartbeat_ms.into()).max(ASSUMED_HEARTBEAT_INTERVAL_MIN);
        self.no_leader_pause = self.no_leader_pause.min(heartbeat);
        self.stagger = self.stagger.min(STAGGER_HEARTBEATS * heartbeat);

        // A follower's election timer may already have run for one heartbeat interval when the leader dies.
        let election_timeout = Duration::from_millis(timing.election_min_ms.into());
        let earliest_election = election_timeout.saturating_sub(heartbeat).max(heartbeat);
        self.search_after = match self.search_after {
            Some(shortest) => Some(shortest.min(earliest_election)),
            None => Some(earliest_election),
        };
    }
}
