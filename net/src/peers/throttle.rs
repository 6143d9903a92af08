//! Rate limiting for a snapshot transfer and for the log entries that follow it.
//!
//! At full speed they fill the queue at the network's bottleneck, which delays the entries sent to every other member. So a
//! snapshot briefly probes the bandwidth at full speed, then continues at a fraction of it. Latency would be a finer signal, but
//! would let other traffic starve the snapshot.

use std::time::{Duration, Instant};

use crate::quic::STREAM_WINDOW;

/// Bytes written to a stream between two pauses: few enough not to delay other traffic, enough to be efficient.
pub(super) const BYTES_BETWEEN_PAUSES: usize = 64 * 1024;
/// The fraction of the probed bandwidth to use. A probe underestimates the real bandwidth by about 5 %.
const SNAPSHOT_BANDWIDTH_SHARE: f64 = 0.85;
/// Maximum bytes in flight on a stream.
const IN_FLIGHT_BYTES_MAX: u64 = STREAM_WINDOW as u64;
const PROBE_TIME_MIN: Duration = Duration::from_millis(60);
const PROBE_BYTES_MIN: u64 = 4 * IN_FLIGHT_BYTES_MAX;
/// Interval between two probes, and therefore a snapshot's longest pause.
const BANDWIDTH_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the log keeps the snapshot's rate limit at most. The rate is not probed again: the log may have little to send.
const REPLICATION_RATE_LIMIT_DURATION_MAX: Duration = Duration::from_secs(30);
/// A rate limit that caused no pause for this long is lifted: the member has caught up, and commits may depend on it.
const UNREACHED_RATE_LIMIT_EXPIRY: Duration = Duration::from_secs(3);
/// The most lost time that is made up for: timers fire about this late.
const PACING_CATCH_UP_MAX: Duration = Duration::from_millis(4);

/// A temporary rate limit, in bytes per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct RateLimit {
    rate: f64,
    next: Instant,
    until: Instant,
    /// The end of the latest pause.
    held: Instant,
}

impl RateLimit {
    pub(super) fn is_over(&self, now: Instant) -> bool {
        now >= self.until.min(self.held + UNREACHED_RATE_LIMIT_EXPIRY)
    }

    /// Records that the stream accepted `bytes` by `now`. Returns the pause before the next write.
    pub(super) fn pause_after_sending(&mut self, now: Instant, bytes: u64) -> Duration {
        let lost = (now - self.next).saturating_sub(PACING_CATCH_UP_MAX);
        self.next = self.until.min(self.next + lost + Duration::from_secs_f64(bytes as f64 / self.rate));
        if self.next > now {
            self.held = self.next;
        }
        self.next - now
    }
}

/// The rate limiter of one snapshot transfer, which alternates between probing and pacing.
pub(super) struct SnapshotThrottle {
    phase: ThrottlePhase,
    /// Lower bounds on the bandwidth (bytes per second) from the latest probes. The best is used: any may have hit a slow fsync.
    probes: [Option<f64>; 3],
}

enum ThrottlePhase {
    Offered,
    Probing { since: Instant, bytes: u64 },
    Paced(RateLimit),
}

impl SnapshotThrottle {
    pub(super) fn new() -> Self {
        Self { phase: ThrottlePhase::Offered, probes: [None; 3] }
    }

    /// As [`RateLimit::pause_after_sending`].
    pub(super) fn pause_after_sending(&mut self, now: Instant, bytes: u64) -> Duration {
        match &mut self.phase {
            ThrottlePhase::Paced(pace) if !pace.is_over(now) => return pace.pause_after_sending(now, bytes),
            ThrottlePhase::Offered | ThrottlePhase::Paced(_) => {
                self.phase = ThrottlePhase::Probing { since: now, bytes: 0 }
            }
            ThrottlePhase::Probing { since, bytes: taken } => {
                *taken += bytes;
                if now - *since >= PROBE_TIME_MIN && *taken >= PROBE_BYTES_MIN {
                    // Count only bytes that have certainly arrived: an overestimate would last for three probes.
                    let carried = (*taken - IN_FLIGHT_BYTES_MAX) as f64 / (now - *since).as_secs_f64();
                    self.probes.rotate_right(1);
                    self.probes[0] = Some(carried);
                    let mut pace = self.rate_limit(now, BANDWIDTH_PROBE_INTERVAL);
                    // The probe's own queue drains first.
                    let pause = pace.pause_after_sending(now, IN_FLIGHT_BYTES_MAX);
                    self.phase = ThrottlePhase::Paced(pace);
                    return pause;
                }
            }
        }
        Duration::ZERO
    }

    /// The rate limit for the log after a delivered snapshot. `None` after a short snapshot, which had too few probes.
    pub(super) fn rate_after_snapshot(&self, now: Instant) -> Option<RateLimit> {
        self.probes
            .iter()
            .all(Option::is_some)
            .then(|| self.rate_limit(now, REPLICATION_RATE_LIMIT_DURATION_MAX))
    }

    fn rate_limit(&self, now: Instant, lasts: Duration) -> RateLimit {
        let carried = self.probes.into_iter().flatten().fold(1.0, f64::max);
        RateLimit { rate: carried * SNAPSHOT_BANDWIDTH_SHARE, next: now, until: now + lasts, held: now }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const CHUNK: u64 = BYTES_BETWEEN_PAUSES as u64;

    /// Simulates a minute on a link with `rate(time)` bytes per second. Returns the shares of the time for which the link is
    /// busy, and for which more than two chunks are queued. `read` maps the arrival of bytes to the time at which the receiver
    /// reads them.
    fn simulate_minute_with(rate: impl Fn(f64) -> f64, read: impl Fn(f64) -> f64) -> (f64, f64) {
        let begun = Instant::now();
        let mut throttle = SnapshotThrottle::new();
        let mut now = 0.0_f64;
        let mut free = 0.0_f64;
        let mut busy = 0.0;
        let mut queued = 0.0;
        let mut window = VecDeque::from(vec![0.0; (IN_FLIGHT_BYTES_MAX / CHUNK) as usize]);
        while now < 60.0 {
            now = now.max(window.pop_front().unwrap());
            let takes = CHUNK as f64 / rate(now);
            free = free.max(now) + takes;
            window.push_back(read(free));
            busy += takes;
            queued += if free - now > 2.0 * takes { takes } else { 0.0 };
            let pause = throttle.pause_after_sending(begun + Duration::from_secs_f64(now), CHUNK);
            assert!(pause <= BANDWIDTH_PROBE_INTERVAL);
            now += pause.as_secs_f64();
        }
        (busy / free, queued / free)
    }

    fn simulate_minute(rate: impl Fn(f64) -> f64) -> (f64, f64) {
        simulate_minute_with(rate, |arrived| arrived)
    }

    #[test]
    fn a_throttled_snapshot_uses_most_of_the_link_and_rarely_queues() {
        for rate in [30e6, 120e6, 1_200e6] {
            let (busy, queued) = simulate_minute(|_| rate);
            assert!(busy > 0.74 && queued < 0.1, "{rate}: {busy}, {queued}");
        }
    }

    #[test]
    fn the_snapshot_rate_limit_adapts_to_changes_in_bandwidth() {
        assert!(simulate_minute(|at| if at < 5.0 { 1e6 } else { 120e6 }).0 > 0.7);
        assert!(simulate_minute(|at| if at < 5.0 { 120e6 } else { 30e6 }).1 < 0.2);
        assert!(simulate_minute(|_| 1e5).0 > 0.74);
    }

    /// After each of its syncs the receiver reads a whole window at once.
    #[test]
    fn a_stalling_receiver_does_not_inflate_the_bandwidth_estimate() {
        for every in [0.11, 0.13, 0.17, 0.19, 0.23, 0.29] {
            let read = |arrived: f64| arrived + (0.03 - arrived % every).max(0.0);
            let (busy, queued) = simulate_minute_with(|_| 36e6, read);
            assert!((0.65..0.9).contains(&busy) && queued < 0.2, "{every}: {busy}, {queued}");
        }
    }

    #[test]
    fn log_traffic_keeps_the_rate_limit_of_a_long_snapshot_for_a_limited_time() {
        let mut now = Instant::now();
        let mut throttle = SnapshotThrottle::new();
        let begun = now;
        while throttle.rate_after_snapshot(now).is_none() {
            // 64 MiB a second, of which a probe measures at least 48.
            now += throttle.pause_after_sending(now, CHUNK).max(Duration::from_secs(1) / 1024);
        }
        assert!(now - begun > 2 * BANDWIDTH_PROBE_INTERVAL);
        let mut pace = throttle.rate_after_snapshot(now).unwrap();
        let pause = pace.pause_after_sending(now, 40 << 20).as_secs_f64();
        assert!((0.95..1.05).contains(&pause), "{pause}");
        let seconds_with = |bytes| {
            let mut pace = pace;
            let at = |second| now + Duration::from_secs(second);
            let mut second = 1;
            while !pace.is_over(at(second)) {
                pace.pause_after_sending(at(second), bytes);
                second += 1;
            }
            second
        };
        assert_eq!([seconds_with(1 << 20), seconds_with(1_000)], [30, 4]);
    }
}
