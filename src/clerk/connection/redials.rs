//! Spreads out the dials of an address that has failed.
//!
//! When a server ends, all its clients lose their connections at the same moment. Without a growing and random pause,
//! they would dial in step, and a server that has just started would get more handshakes than it can finish.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use raftmap_net::Backoff;
use tokio::time::Instant;

/// The first and the longest pause after a failed dial. Jitter shortens each by up to half.
const PAUSES: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_millis(800);

/// How long the failures of an address are remembered after its pause. This bounds the number of addresses.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// The addresses whose latest dial has failed.
#[derive(Debug, Default)]
pub(super) struct Redials(BTreeMap<SocketAddr, Redial>);

#[derive(Debug)]
struct Redial {
    backoff: Backoff,
    not_before: Instant,
}

impl Redials {
    /// Returns the time before which `address` must not be dialled, or `None` if its latest dial has not failed.
    pub(super) fn not_before(&self, address: SocketAddr) -> Option<Instant> {
        self.0.get(&address).map(|redial| redial.not_before)
    }

    pub(super) fn record_success(&mut self, address: SocketAddr) {
        self.0.remove(&address);
    }

    /// Begins a pause, unless one is running: dials that fail together count once.
    pub(super) fn record_failure(&mut self, now: Instant, address: SocketAddr) {
        self.0.retain(|_, redial| now < redial.not_before + REMEMBERED_FOR);

        let redial =
            self.0.entry(address).or_insert(Redial { backoff: Backoff::new(PAUSES), not_before: now });
        if redial.not_before <= now {
            redial.not_before = now + redial.backoff.next_pause();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_pauses_of_failing_clients_grow_and_differ_until_a_dial_succeeds() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let start = Instant::now();

        let mut sixth_dials = BTreeSet::new();
        for _client in 0..20 {
            let mut redials = Redials::default();
            let mut now = start;
            for least_ms in [25, 50, 100, 200, 400, 400] {
                redials.record_failure(now, address);
                redials.record_failure(now, address);
                let pause = redials.not_before(address).unwrap() - now;
                assert!((least_ms..2 * least_ms).contains(&pause.as_millis()), "{pause:?}");
                now += pause;
            }
            sixth_dials.insert(now);

            redials.record_success(address);
            assert_eq!(redials.not_before(address), None);
        }
        assert!(sixth_dials.len() > 1);
    }
}
