//! The leader's clock, which gives each entry its [log time](super).
//!
//! That is the last time in the log at the leader's election, plus its monotonic time since then. The clock is restarted at a later
//! time when the machines' clocks show that it has missed some.
//!
//! Without writes, no entry would carry the time forward. The leader then proposes a *time entry*, whose only effect is
//! to advance log time. [`LogClock`] decides when one is due: when a key or a session expires, and regularly as a
//! *checkpoint* for the next leader while some key has a TTL.
//!
//! # Use
//!
//! 1. A new leader calls `restart_at`.
//! 2. For each write, it calls `log_time_at`, which also advances the clock.
//! 3. At each tick, it calls `tick`, and then `poll_time_entry`, unless the [removal](crate::replica::machine::removals) of expired keys
//!    is pausing.
//! 4. A private map sleeps through idle ticks. On waking, it calls `deduct_slept_ticks` before `restart_at`, because the
//!    latter overwrites the reading from which the sleep is measured.

use std::time::Duration;

use crate::kv::{LogTime, StateMachine};
use crate::replica::ticks::duration_to_ticks;

/// The most time that is counted between two readings of the clock. A leader reads the clock at each tick, so a longer
/// gap means that its process was paused, and perhaps all other processes too.
pub(in crate::replica::machine) const LOG_CLOCK_STEP_MAX: Duration = Duration::from_secs(1);

/// The minimum ticks between two time entries, while no key has a TTL.
const TIME_ENTRY_INTERVAL_TICKS: u32 = 100;
/// The minimum ticks between two time entries, while some key has a TTL.
const TTL_TIME_ENTRY_INTERVAL_TICKS: u32 = 10;
/// The most log time, in milliseconds, that may pass without an entry while some key has a TTL. A change of leader extends
/// a lease by at most this much, and so it does any TTL if the members cannot measure the outage.
const UNLOGGED_TIME_MS_MAX: u64 = 5_000;
/// The log time, in milliseconds, that may pass without an entry at the start of a term. The allowance doubles up to
/// [`UNLOGGED_TIME_MS_MAX`], so that at least half of a short term counts towards TTLs.
const FIRST_UNLOGGED_TIME_MS: u64 = 250;

/// The reasons for which a leader proposes a time entry, besides expired keys.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica::machine) struct TimeEntryPolicy {
    /// Whether a time entry is proposed when a session is due to expire.
    pub(in crate::replica::machine) expires_sessions: bool,
    /// Whether checkpoints are proposed while some key has a TTL, so that the next leader continues from a recent time.
    pub(in crate::replica::machine) writes_log_time: bool,
}

/// The leader's clock. It gives each entry its log time, and decides when a time entry is due.
#[derive(Debug)]
pub(in crate::replica::machine) struct LogClock {
    /// The log time at the last restart of this clock, which is usually the start of the term.
    base: LogTime,
    /// The time counted since `base`.
    elapsed: Duration,
    /// The latest reading of the monotonic clock.
    last_reading: Duration,
    /// The log time at `last_reading`.
    latest: LogTime,
    /// The ticks until the next time entry may be proposed.
    ticks_until_entry: u32,
    pub(in crate::replica::machine) policy: TimeEntryPolicy,
}

impl LogClock {
    /// Creates a clock for a map whose log time is `latest`.
    pub(in crate::replica::machine) fn new(latest: LogTime) -> Self {
        let policy = TimeEntryPolicy { expires_sessions: true, writes_log_time: true };
        Self {
            base: latest,
            elapsed: Duration::ZERO,
            last_reading: Duration::ZERO,
            latest,
            ticks_until_entry: 0,
            policy,
        }
    }

    /// Restarts the clock so that it shows `latest` at the monotonic time `now`.
    ///
    /// Log time that this node counted in an earlier term and never wrote is discarded, because later leaders have
    /// continued from the written time.
    pub(in crate::replica::machine) fn restart_at(&mut self, now: Duration, latest: LogTime) {
        self.base = latest;
        self.latest = latest;
        self.elapsed = Duration::ZERO;
        self.last_reading = now;
    }

    /// Returns the log time at the latest reading of the clock.
    pub(in crate::replica::machine) fn latest(&self) -> LogTime {
        self.latest
    }

    /// Advances the clock to `now`, and returns the log time for a new entry. Must also be called at each tick, because
    /// a long gap between two calls is not counted in full.
    pub(in crate::replica::machine) fn log_time_at(&mut self, now: Duration) -> LogTime {
        self.elapsed += now.saturating_sub(self.last_reading).min(LOG_CLOCK_STEP_MAX);
        self.last_reading = self.last_reading.max(now);

        let elapsed_ms = u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX);
        self.latest = self.latest.max(LogTime(self.base.0.saturating_add(elapsed_ms)));
        self.latest
    }

    /// Shortens the wait for the next time entry by the ticks that the driver has slept through.
    pub(in crate::replica::machine) fn deduct_slept_ticks(&mut self, now: Duration) {
        // The current tick is left out, because `tick` counts it.
        let slept_ticks = duration_to_ticks(now.saturating_sub(self.last_reading)).saturating_sub(1);
        self.ticks_until_entry = self.ticks_until_entry.saturating_sub(slept_ticks);
    }

    /// Lets the clock stand still until `now`, and returns the time that it has not counted.
    pub(in crate::replica::machine) fn pause_until(&mut self, now: Duration) -> Duration {
        let paused = now.saturating_sub(self.last_reading).min(LOG_CLOCK_STEP_MAX);
        self.last_reading = self.last_reading.max(now);
        paused
    }

    /// Returns the log time at which the next time entry is due, or `None` if nothing depends on the time.
    fn time_entry_due_at(&self, map: &StateMachine) -> Option<LogTime> {
        let key_expiry = map.next_key_expiry();

        // The interval between checkpoints is the time logged in this term so far, within limits. So the intervals are
        // 250, 250, 500, 1,000 ms and so on, up to 5 s.
        let checkpoint = if key_expiry.is_some() && self.policy.writes_log_time {
            let logged_ms = map.log_time().0;
            let interval_ms =
                logged_ms.saturating_sub(self.base.0).clamp(FIRST_UNLOGGED_TIME_MS, UNLOGGED_TIME_MS_MAX);
            Some(LogTime(logged_ms.saturating_add(interval_ms)))
        } else {
            None
        };

        let session_expiry = if self.policy.expires_sessions { map.next_session_expiry() } else { None };
        [key_expiry, checkpoint, session_expiry].into_iter().flatten().min()
    }

    /// Returns the time from the latest reading until the next time entry is due, or `None` if none ever is.
    pub(in crate::replica::machine) fn time_until_entry(&self, map: &StateMachine) -> Option<Duration> {
        self.time_entry_due_at(map).map(|due| Duration::from_millis(due.0.saturating_sub(self.latest.0)))
    }

    /// Advances the wait for the next time entry by one tick.
    pub(in crate::replica::machine) fn tick(&mut self) {
        self.ticks_until_entry = self.ticks_until_entry.saturating_sub(1);
    }

    /// Returns whether the leader should propose a time entry, as of the latest reading of the clock. If so, the wait
    /// for the next one begins.
    ///
    /// Two conditions must hold:
    ///
    /// - An expiry or a checkpoint is due in log time (`time_entry_due_at`).
    /// - The minimum interval since the last time entry has passed (`ticks_until_entry`).
    pub(in crate::replica::machine) fn poll_time_entry(&mut self, map: &StateMachine) -> bool {
        let key_expiry = map.next_key_expiry();
        let is_due = self.time_entry_due_at(map).is_some_and(|due| due <= self.latest);

        // A key may have got its TTL during the longer wait for sessions.
        if key_expiry.is_some() {
            self.ticks_until_entry = self.ticks_until_entry.min(TTL_TIME_ENTRY_INTERVAL_TICKS);
        }
        if self.ticks_until_entry > 0 || !is_due {
            return false;
        }

        // Continue at the next tick if expired keys are left.
        self.ticks_until_entry = match key_expiry {
            Some(_) if map.has_expired_keys() => 1,
            Some(_) => TTL_TIME_ENTRY_INTERVAL_TICKS,
            None => TIME_ENTRY_INTERVAL_TICKS,
        };
        true
    }

    /// Returns whether an entry with the current log time would make a key expire.
    pub(in crate::replica::machine) fn is_key_expiry_due(&self, map: &StateMachine) -> bool {
        map.next_key_expiry().is_some_and(|end| end <= self.latest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_time_follows_the_leaders_clock_and_never_goes_back_within_a_term() {
        let mut clock = LogClock::new(LogTime(1_000));
        clock.restart_at(Duration::from_secs(50), LogTime(1_000));
        assert_eq!(clock.log_time_at(Duration::from_millis(50_250)), LogTime(1_250));
        assert_eq!(
            clock.log_time_at(Duration::from_millis(50_100)),
            LogTime(1_250),
            "an earlier reading of the clock"
        );
    }

    /// Fifty-five idle minutes, a second under another leader who writes, and this one again.
    #[test]
    fn unwritten_log_time_of_an_earlier_term_is_discarded_at_reelection() {
        let mut clock = LogClock::new(LogTime(1_000));
        let idle = 55 * 60;
        clock.restart_at(Duration::ZERO, LogTime(1_000));
        assert_eq!(
            (1..=idle).map(|second| clock.log_time_at(Duration::from_secs(second))).max(),
            Some(LogTime(1_000 + idle * 1_000))
        );
        let again = Duration::from_secs(idle + 1);
        clock.restart_at(again, LogTime(1_900));
        assert_eq!(clock.log_time_at(again + Duration::from_millis(10)), LogTime(1_910));
    }

    #[test]
    fn a_long_pause_of_the_leaders_process_advances_log_time_by_one_second() {
        let mut clock = LogClock::new(LogTime(0));
        clock.restart_at(Duration::from_secs(10), LogTime(0));
        assert_eq!(clock.log_time_at(Duration::from_millis(10_500)), LogTime(500));
        assert_eq!(clock.log_time_at(Duration::from_secs(86_400)), LogTime(1_500));
        assert_eq!(clock.log_time_at(Duration::from_millis(86_400_010)), LogTime(1_510));
    }

    #[test]
    fn log_time_does_not_advance_while_there_is_no_leader() {
        let mut clock = LogClock::new(LogTime(7));
        clock.restart_at(Duration::from_secs(86_400), LogTime(7));
        assert_eq!(clock.log_time_at(Duration::from_secs(86_400)), LogTime(7));
    }
}
