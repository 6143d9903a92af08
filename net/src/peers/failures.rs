//! The handshakes that have failed lately, by the address of the other node.
//!
//! To Raft, a peer that refuses this node's certificate or introduction looks just like a peer that is down. The remedy
//! is different, though. The code that dials and accepts therefore records each refusal here, so that a node that waits
//! for a leader can name the true cause.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::supervise::lock;

/// How long a failure is reported unless it recurs. It is longer than the longest pause between two dials.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);
/// The least time between two log lines about handshakes from unknown addresses, which any host can attempt.
const STRANGER_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The recent failures of one transport's handshakes.
#[derive(Debug, Default)]
pub(super) struct FailedHandshakes {
    /// The cause and the time of the latest failure. Only addresses that this node dials are recorded, which bounds the map.
    by_address: Mutex<BTreeMap<SocketAddr, (String, Instant)>>,
    /// When a failed handshake from an unknown address was last logged.
    stranger_logged_at: Mutex<Option<Instant>>,
}

impl FailedHandshakes {
    /// Records a failure, and returns whether its cause differs from the last known cause for `address`. Expired
    /// failures are removed.
    pub(super) fn record(&self, address: SocketAddr, cause: &str, now: Instant) -> bool {
        let mut failures = lock(&self.by_address);
        failures.retain(|_, (_, at)| now < *at + FAILURE_LIFETIME);

        match failures.insert(address, (cause.into(), now)) {
            Some((previous_cause, _)) => previous_cause != cause,
            None => true,
        }
    }

    /// Forgets the failure at `address`, because the latest attempt has succeeded, or has failed without a refusal.
    pub(super) fn forget(&self, address: SocketAddr) {
        lock(&self.by_address).remove(&address);
    }

    /// Returns a sentence that names all addresses with a recent failure, and the cause at the first of them. Returns
    /// `None` if there is no recent failure.
    pub(super) fn describe(&self, now: Instant) -> Option<String> {
        let failures = lock(&self.by_address);
        let mut recent = failures.iter().filter(|(_, (_, at))| now < *at + FAILURE_LIFETIME);
        let (address, (cause, _)) = recent.next()?;

        let others = Vec::from_iter(recent.map(|(other, _)| other.to_string()));
        let also =
            if others.is_empty() { String::new() } else { format!(" (and with {})", others.join(", ")) };
        Some(format!("the handshake with {address}{also} fails: {cause}"))
    }

    /// Returns whether to log a failed handshake from an address that is not a member's. If so, starts a new interval
    /// in which no further such failure is logged.
    pub(super) fn should_log_stranger(&self, now: Instant) -> bool {
        let mut logged_at = lock(&self.stranger_logged_at);
        let is_due = logged_at.is_none_or(|at| now >= at + STRANGER_LOG_INTERVAL);
        if is_due {
            *logged_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_handshake_is_reported_until_it_is_forgotten_or_old() {
        let [one, two] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let failures = FailedHandshakes::default();
        let now = Instant::now();
        assert!(failures.record(one, "this", now) && failures.record(two, "that", now));
        assert!(!failures.record(one, "this", now), "it is logged once");
        assert_eq!(
            failures.describe(now),
            Some(format!("the handshake with {one} (and with {two}) fails: this"))
        );

        failures.forget(one);
        assert_eq!(failures.describe(now), Some(format!("the handshake with {two} fails: that")));
        assert_eq!(failures.describe(now + FAILURE_LIFETIME), None);
    }
}
