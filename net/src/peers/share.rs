//! A snapshot's share of the way to its receiver, and that of the log behind it.
//!
//! At full speed they fill the queue before the narrowest place, and every entry to another member waits behind them. So
//! a snapshot goes at full speed for a moment, to see what the way carries, and then at a part of that. Delays would be the
//! finer sign, but others' traffic could starve it by them.

use std::time::{Duration, Instant};

use crate::tls::STREAM_WINDOW;

/// Bytes handed to a stream between two pauses: few enough that nobody waits long behind them, enough to be cheap.
pub(super) const PIECE: usize = 64 * 1024;
/// The part that it takes of what a probe finds, which is some 5 % less than the way carries.
const SHARE: f64 = 0.85;
/// The most that a stream has taken and not delivered.
const UNDER_WAY: u64 = STREAM_WINDOW as u64;
/// A probe lasts for so long, and so many bytes, at least.
const PROBE: (Duration, u64) = (Duration::from_millis(60), 4 * UNDER_WAY);
/// Between two probes, and so a snapshot's longest pause.
const PACED: Duration = Duration::from_secs(2);
/// For so long at most the log keeps the snapshot's pace. It is not measured anew: the log may have little to send.
const BEHIND: Duration = Duration::from_secs(30);
/// A pace that has held nothing back for so long is over: the member has caught up, and commits may wait for it.
const ABREAST: Duration = Duration::from_secs(3);
/// Lost time that is made up for: timers are late by as much.
const SLACK: Duration = Duration::from_millis(4);

/// So many bytes a second, for a while.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    rate: f64,
    next: Instant,
    until: Instant,
    /// The end of the latest pause.
    held: Instant,
}

impl Pace {
    pub(super) fn is_over(&self, now: Instant) -> bool {
        now >= self.until.min(self.held + ABREAST)
    }

    /// The stream has taken so many bytes by `now`. Returns the pause before the next ones.
    pub(super) fn sent(&mut self, now: Instant, bytes: u64) -> Duration {
        let lost = (now - self.next).saturating_sub(SLACK);
        self.next = self.until.min(self.next + lost + Duration::from_secs_f64(bytes as f64 / self.rate));
        if self.next > now {
            self.held = self.next;
        }
        self.next - now
    }
}

/// See the module's description.
pub(super) struct Share {
    phase: Phase,
    /// Bytes a second that the way has carried at least, in the latest probes. The best counts: any may have met a slow sync.
    probes: [Option<f64>; 3],
}

enum Phase {
    Offered,
    Probing { since: Instant, bytes: u64 },
    Paced(Pace),
}

impl Share {
    pub(super) fn new() -> Self {
        Self { phase: Phase::Offered, probes: [None; 3] }
    }

    /// As [`Pace::sent`].
    pub(super) fn sent(&mut self, now: Instant, bytes: u64) -> Duration {
        match &mut self.phase {
            Phase::Paced(pace) if !pace.is_over(now) => return pace.sent(now, bytes),
            Phase::Offered | Phase::Paced(_) => self.phase = Phase::Probing { since: now, bytes: 0 },
            Phase::Probing { since, bytes: taken } => {
                *taken += bytes;
                if now - *since >= PROBE.0 && *taken >= PROBE.1 {
                    // Only what has surely arrived counts: a pace above the way's would hold for three probes.
                    let carried = (*taken - UNDER_WAY) as f64 / (now - *since).as_secs_f64();
                    self.probes.rotate_right(1);
                    self.probes[0] = Some(carried);
                    let mut pace = self.pace(now, PACED);
                    // The probe's own queue drains first.
                    let pause = pace.sent(now, UNDER_WAY);
                    self.phase = Phase::Paced(pace);
                    return pause;
                }
            }
        }
        Duration::ZERO
    }

    /// The pace of the log behind a snapshot that has arrived. None behind a short one, whose probes are too few to trust.
    pub(super) fn for_log(&self, now: Instant) -> Option<Pace> {
        self.probes.iter().all(Option::is_some).then(|| self.pace(now, BEHIND))
    }

    fn pace(&self, now: Instant, lasts: Duration) -> Pace {
        let carried = self.probes.into_iter().flatten().fold(1.0, f64::max);
        Pace { rate: carried * SHARE, next: now, until: now + lasts, held: now }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const CHUNK: u64 = PIECE as u64;

    /// A minute on a link whose bytes a second follow from the time: for how much of it the link is busy, and for how
    /// much more than two chunks wait for it. `read` says when the receiver takes what has arrived at some time.
    fn minute_with(rate: impl Fn(f64) -> f64, read: impl Fn(f64) -> f64) -> (f64, f64) {
        let (begun, mut share) = (Instant::now(), Share::new());
        let (mut now, mut free, mut busy, mut queued) = (0.0_f64, 0.0_f64, 0.0, 0.0);
        let mut window = VecDeque::from(vec![0.0; (UNDER_WAY / CHUNK) as usize]);
        while now < 60.0 {
            now = now.max(window.pop_front().unwrap());
            let takes = CHUNK as f64 / rate(now);
            free = free.max(now) + takes;
            window.push_back(read(free));
            busy += takes;
            queued += if free - now > 2.0 * takes { takes } else { 0.0 };
            let pause = share.sent(begun + Duration::from_secs_f64(now), CHUNK);
            assert!(pause <= PACED);
            now += pause.as_secs_f64();
        }
        (busy / free, queued / free)
    }

    fn minute(rate: impl Fn(f64) -> f64) -> (f64, f64) {
        minute_with(rate, |arrived| arrived)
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

    /// After each of its syncs it takes a whole window at once.
    #[test]
    fn a_receiver_that_stalls_makes_the_link_look_no_faster() {
        for every in [0.11, 0.13, 0.17, 0.19, 0.23, 0.29] {
            let read = |arrived: f64| arrived + (0.03 - arrived % every).max(0.0);
            let (busy, queued) = minute_with(|_| 36e6, read);
            assert!((0.65..0.9).contains(&busy) && queued < 0.2, "{every}: {busy}, {queued}");
        }
    }

    #[test]
    fn the_log_keeps_the_pace_of_a_long_snapshot_for_a_while() {
        let (mut now, mut share) = (Instant::now(), Share::new());
        let begun = now;
        while share.for_log(now).is_none() {
            // 64 MiB a second, of which a probe is sure of 48.
            now += share.sent(now, CHUNK).max(Duration::from_secs(1) / 1024);
        }
        assert!(now - begun > 2 * PACED);
        let mut pace = share.for_log(now).unwrap();
        let pause = pace.sent(now, 40 << 20).as_secs_f64();
        assert!((0.95..1.05).contains(&pause), "{pause}");
        let seconds_with = |bytes| {
            let (mut pace, at) = (pace, |second| now + Duration::from_secs(second));
            let mut second = 1;
            while !pace.is_over(at(second)) {
                pace.sent(at(second), bytes);
                second += 1;
            }
            second
        };
        assert_eq!([seconds_with(1 << 20), seconds_with(1_000)], [30, 4]);
    }
}
