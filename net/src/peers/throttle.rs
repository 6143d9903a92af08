//! Rate limiting for a snapshot transfer, and for the log entries that follow it.
//!
//! At full speed, a transfer fills the queue at the network's bottleneck, which delays the entries sent to every other
//! member. So the transfer measures the bandwidth, and leaves a part of it unused. Latency would be a finer signal than
//! bandwidth, but would let other traffic starve the snapshot.
//!
//! The sender calls [`SnapshotThrottle::pause_after_sending`] after each write, and sleeps for the returned time. The
//! throttle alternates between two phases:
//!
//! 1. A *probe* sends at full speed, for at least 60 ms and 4 MiB, and measures the bandwidth.
//! 2. *Pacing* then holds the transfer to 85 % of the best of the last three probes, for two seconds.
//!
//! For example, if the best probe has measured 100 MB/s, the limit is 85 MB/s, and a write of 64 KiB is due every
//! 0.77 ms. If the write itself took 0.2 ms, the sender pauses for the remaining 0.57 ms.
//!
//! After a long snapshot, the receiver needs the entries that were written in the meantime. They are paced at the same
//! rate, by the [`RateLimit`] from [`SnapshotThrottle::rate_after_snapshot`].

use std::time::{Duration, Instant};

use crate::quic::STREAM_WINDOW;

/// Bytes written to a stream between two pauses: few enough not to delay other traffic, enough to be efficient.
pub(super) const BYTES_BETWEEN_PAUSES: usize = 64 * 1024;
/// The fraction of the probed bandwidth to use. A probe underestimates the real bandwidth by about 5 %.
const SNAPSHOT_BANDWIDTH_SHARE: f64 = 0.85;
/// The most bytes that a stream can have accepted without having delivered them.
const IN_FLIGHT_BYTES_MAX: u64 = STREAM_WINDOW as u64;
/// The shortest duration of a probe.
const PROBE_TIME_MIN: Duration = Duration::from_millis(60);
/// The fewest bytes of a probe. The bytes in flight are not counted as delivered, so they must be a small part.
const PROBE_BYTES_MIN: u64 = 4 * IN_FLIGHT_BYTES_MAX;
/// The duration of the pacing between two probes, which is also the longest pause of a snapshot.
const BANDWIDTH_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time for which the log keeps a snapshot's rate limit. The log cannot probe again, because it may have
/// too little to send.
const REPLICATION_RATE_LIMIT_DURATION_MAX: Duration = Duration::from_secs(30);
/// A rate limit that caused no pause for this long is lifted: the member has caught up, and commits may depend on it.
const UNREACHED_RATE_LIMIT_EXPIRY: Duration = Duration::from_secs(3);
/// The most that a sender may fall behind its schedule and still make up for it. Timers fire about this late.
const PACING_CATCH_UP_MAX: Duration = Duration::from_millis(4);

/// A temporary limit on the rate at which a stream is written.
#[derive(Clone, Copy, Debug)]
pub(super) struct RateLimit {
    /// The allowed rate, in bytes per second.
    rate: f64,
    /// The time at which the next write is due, if the stream is written at exactly the allowed rate.
    next: Instant,
    /// The time at which the limit ends in any case.
    until: Instant,
    /// The end of the latest pause, or the start of the limit if it has caused no pause.
    held: Instant,
}

impl RateLimit {
    /// Returns whether the limit has ended, because its time is up or because it has caused no pause for a while.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        now >= self.until.min(self.held + UNREACHED_RATE_LIMIT_EXPIRY)
    }

    /// Records that the stream accepted `bytes` by `now`. Returns the pause before the next write.
    pub(super) fn pause_after_sending(&mut self, now: Instant, bytes: u64) -> Duration {
        // `self.next` is when this write was due. A sender that was idle must not catch up in one burst, so most of its
        // lag is written off. A difference of `Instant`s is zero if it would be negative.
        let written_off = (now - self.next).saturating_sub(PACING_CATCH_UP_MAX);
        let time_at_rate = Duration::from_secs_f64(bytes as f64 / self.rate);
        self.next = self.until.min(self.next + written_off + time_at_rate);

        if self.next > now {
            self.held = self.next;
        }
        self.next - now
    }
}

/// The rate limiter of one snapshot transfer, which alternates between probing and pacing.
pub(super) struct SnapshotThrottle {
    phase: ThrottlePhase,
    /// The bandwidths that the latest probes have measured, newest first, in bytes per second. Each is a lower bound,
    /// because a probe may have met a slow fsync at the receiver. So the highest is used.
    probes: [Option<f64>; 3],
}

/// What a [`SnapshotThrottle`] is doing.
enum ThrottlePhase {
    /// The snapshot has been offered, and none of its body has been written.
    Offered,
    /// The transfer runs at full speed. The stream has accepted `bytes` since the probe began.
    Probing { since: Instant, bytes: u64 },
    /// The transfer is held to this limit until the next probe.
    Paced(RateLimit),
}

impl SnapshotThrottle {
    pub(super) fn new() -> Self {
        Self { phase: ThrottlePhase::Offered, probes: [None; 3] }
    }

    /// Records that the stream has accepted `bytes` by `now`, and returns the pause before the next write.
    pub(super) fn pause_after_sending(&mut self, now: Instant, bytes: u64) -> Duration {
        match &mut self.phase {
            ThrottlePhase::Paced(limit) if !limit.is_over(now) => limit.pause_after_sending(now, bytes),

            // Begin the first probe, or the next probe once the pacing is over.
            ThrottlePhase::Offered | ThrottlePhase::Paced(_) => {
                self.phase = ThrottlePhase::Probing { since: now, bytes: 0 };
                Duration::ZERO
            }

            ThrottlePhase::Probing { since, bytes: accepted } => {
                *accepted += bytes;
                let elapsed = now - *since;
                if elapsed < PROBE_TIME_MIN || *accepted < PROBE_BYTES_MIN {
                    return Duration::ZERO;
                }

                // Count only bytes that have certainly arrived: an overestimate would last for three probes.
                let bandwidth = (*accepted - IN_FLIGHT_BYTES_MAX) as f64 / elapsed.as_secs_f64();
                self.begin_pacing(now, bandwidth)
            }
        }
    }

    /// Ends a probe that has measured `bandwidth` bytes per second, and returns the first pause of the pacing.
    fn begin_pacing(&mut self, now: Instant, bandwidth: f64) -> Duration {
        self.probes.rotate_right(1);
        self.probes[0] = Some(bandwidth);

        // Pause for the bytes in flight, so that the queue that the probe has built drains first.
        let mut limit = self.rate_limit(now, BANDWIDTH_PROBE_INTERVAL);
        let pause = limit.pause_after_sending(now, IN_FLIGHT_BYTES_MAX);
        self.phase = ThrottlePhase::Paced(limit);
        pause
    }

    /// Returns the rate limit for the log after a delivered snapshot. Returns `None` after a short snapshot, which had
    /// fewer than three probes.
    pub(super) fn rate_after_snapshot(&self, now: Instant) -> Option<RateLimit> {
        if self.probes.iter().any(Option::is_none) {
            return None;
        }
        Some(self.rate_limit(now, REPLICATION_RATE_LIMIT_DURATION_MAX))
    }

    /// Returns a limit at a fraction of the best recent probe, which ends after `lasts`.
    fn rate_limit(&self, now: Instant, lasts: Duration) -> RateLimit {
        // Starting from one byte per second keeps the rate above zero.
        let bandwidth = self.probes.into_iter().flatten().fold(1.0, f64::max);
        RateLimit { rate: bandwidth * SNAPSHOT_BANDWIDTH_SHARE, next: now, until: now + lasts, held: now }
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
