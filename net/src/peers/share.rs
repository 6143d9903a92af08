//! A snapshot's share of the way to its receiver.
//!
//! At full speed it fills the queue before the narrowest place, and every entry to another member waits behind it. So
//! it goes at full speed for a moment, to see what the way carries, and then at a part of that. Delays would be the
//! finer sign, but others' traffic could starve it by them.

use std::time::{Duration, Instant};

use crate::tls::STREAM_WINDOW;

/// The part that it takes.
const SHARE: f64 = 0.75;
/// Bytes that buffers take at any speed.
const BUFFERED: u64 = 2 * STREAM_WINDOW as u64;
/// A probe measures for so long, and over so many bytes, at least.
const PROBE: (Duration, u64) = (Duration::from_millis(60), BUFFERED);
/// Between two probes, and so the longest pause.
const PACED: Duration = Duration::from_secs(2);
/// Lost time that is made up for: timers are late by as much.
const SLACK: Duration = Duration::from_millis(4);

/// See the module's description.
pub(super) struct Share {
    phase: Phase,
    /// Sent in this phase.
    bytes: u64,
    /// Bytes a second of the latest probes. The best counts: any may have met a slow sync.
    probes: [f64; 3],
}

#[derive(Clone, Copy)]
enum Phase {
    Filling,
    Probing { since: Instant },
    Paced { next: Instant, until: Instant },
}

impl Share {
    pub(super) fn new() -> Self {
        Self { phase: Phase::Filling, bytes: 0, probes: [0.0; 3] }
    }

    /// The stream has taken so many bytes by `now`. Returns the pause before the next ones.
    pub(super) fn sent(&mut self, now: Instant, bytes: u64) -> Duration {
        self.bytes += bytes;
        match self.phase {
            Phase::Filling if self.bytes >= BUFFERED => self.enter(Phase::Probing { since: now }),
            Phase::Probing { since } if now - since >= PROBE.0 && self.bytes >= PROBE.1 => {
                self.probes.rotate_right(1);
                self.probes[0] = self.bytes as f64 / (now - since).as_secs_f64();
                // The probe's own queue drains first.
                let next = now + self.time_for(STREAM_WINDOW.into());
                self.enter(Phase::Paced { next, until: now + PACED });
            }
            Phase::Paced { until, .. } if now >= until => self.enter(Phase::Filling),
            Phase::Paced { next, until } => {
                let lost = (now - next).saturating_sub(SLACK);
                let next = until.min(next + lost + self.time_for(bytes));
                self.phase = Phase::Paced { next, until };
                return next - now;
            }
            Phase::Filling | Phase::Probing { .. } => {}
        }
        Duration::ZERO
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.bytes) = (phase, 0);
    }

    fn time_for(&self, bytes: u64) -> Duration {
        let carried = self.probes.into_iter().fold(1.0, f64::max);
        Duration::from_secs_f64(bytes as f64 / (carried * SHARE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 64 * 1024;

    /// A minute on a link whose bytes a second follow from the time: for how much of it the link is busy, and for how
    /// much more than two chunks wait for it.
    fn minute(rate: impl Fn(f64) -> f64) -> (f64, f64) {
        let (begun, mut share) = (Instant::now(), Share::new());
        let (mut now, mut free, mut busy, mut queued) = (0.0_f64, 0.0_f64, 0.0, 0.0);
        while now < 60.0 {
            let takes = CHUNK as f64 / rate(now);
            free = free.max(now) + takes;
            busy += takes;
            queued += if free - now > 2.0 * takes { takes } else { 0.0 };
            now = now.max(free - f64::from(STREAM_WINDOW) / rate(now));
            let pause = share.sent(begun + Duration::from_secs_f64(now), CHUNK);
            assert!(pause <= PACED);
            now += pause.as_secs_f64();
        }
        (busy / free, queued / free)
    }

    #[test]
    fn a_link_is_mostly_used_and_seldom_has_a_queue() {
        for rate in [30e6, 120e6, 1_200e6] {
            let (busy, queued) = minute(|_| rate);
            assert!(busy > 0.74 && queued < 0.1, "{rate}: {busy}, {queued}");
        }
    }

    #[test]
    fn the_pace_follows_the_link() {
        assert!(minute(|at| if at < 5.0 { 1e6 } else { 120e6 }).0 > 0.7);
        assert!(minute(|at| if at < 5.0 { 120e6 } else { 30e6 }).1 < 0.2);
        assert!(minute(|_| 1e5).0 > 0.74);
    }
}
