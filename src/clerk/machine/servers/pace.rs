//! How soon a client retries, as it follows from the timing that its servers report.

use std::time::Duration;

use crate::wire::client::ServerTiming;

/// No server can make a client poll faster than this.
const ASSUMED_HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The pauses of a client. None is longer than with servers that report no timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::clerk::machine) struct RetryTiming {
    /// The pause before a retry when no server names a reachable leader, and between two probes of a search.
    pub(in crate::clerk::machine) no_leader_pause: Duration,
    /// How long a connection attempt runs before the next server is tried in parallel.
    pub(in crate::clerk::machine) stagger: Duration,
    /// How long the leader must be silent before a successor can have been elected. `None`: unknown.
    pub(in crate::clerk::machine) search_after: Option<Duration>,
}

impl Default for RetryTiming {
    fn default() -> Self {
        Self {
            no_leader_pause: Duration::from_millis(25),
            stagger: Duration::from_millis(100),
            search_after: None,
        }
    }
}

impl RetryTiming {
    /// The pace for members with these timings. The quickest of them is the first to campaign.
    pub(in crate::clerk::machine) fn from_server_timings(
        timings: impl Iterator<Item = ServerTiming>,
    ) -> Self {
        timings.fold(Self::default(), |retry_timing, timing| {
            let heartbeat =
                Duration::from_millis(timing.heartbeat_ms.into()).max(ASSUMED_HEARTBEAT_INTERVAL_MIN);
            // A follower's timer may have run for one heartbeat when the leader dies.
            let election = Duration::from_millis(timing.election_min_ms.into()).saturating_sub(heartbeat);
            let election = election.max(heartbeat);
            Self {
                no_leader_pause: retry_timing.no_leader_pause.min(heartbeat),
                stagger: retry_timing.stagger.min(2 * heartbeat),
                search_after: Some(retry_timing.search_after.map_or(election, |other| other.min(election))),
            }
        })
    }
}
