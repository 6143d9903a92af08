//! Log time: the clock by which TTLs and sessions expire. It is the last logged time plus the leader's monotonic time since its
//! election, so it never goes back and ignores wall clocks. It stands still during an outage: while there is no leader, or the
//! leader's process is paused. A [private map](super::private_time) counts a pause, and may follow the wall clock instead.

use std::time::Duration;

use raftmap_storage::types::Index;

use crate::config::{RAFT_TICK, duration_to_ticks};
use crate::kv::{LogTime, StateMachine};

/// Maximum time counted between two clock readings. A leader reads the clock at each tick, so a longer gap means that its process
/// was paused, and perhaps all others too.
pub(super) const LOG_CLOCK_STEP_MAX: Duration = Duration::from_secs(1);

/// Ticks between two entries that only advance log time.
const TIME_ENTRY_INTERVAL_TICKS: u32 = 100;
/// Ticks between two entries that only advance log time, while there are keys with a TTL.
const TTL_TIME_ENTRY_INTERVAL_TICKS: u32 = 10;
/// Log time that may pass without an entry while there are keys with a TTL. The next leader continues from the last entry, so a
/// leader change extends a TTL by this much at most.
const UNLOGGED_TIME_MS_MAX: u64 = 5_000;
/// Log time that may pass without an entry at the start of a term, while there are keys with a TTL. The allowance doubles up to
/// `UNLOGGED_TIME_MS_MAX`, so that at least half of a short term's time counts towards TTLs.
const FIRST_UNLOGGED_TIME_MS: u64 = 250;

/// The longest pause between two entries that remove expired keys.
const REMOVAL_PAUSE_MAX: Duration = Duration::from_secs(1);

/// For what, besides expired keys, the leader proposes an entry that only advances log time.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeEntryPolicy {
    pub(super) expires_sessions: bool,
    /// So that the next leader can continue from there, while there are keys with a TTL.
    pub(super) writes_log_time: bool,
}

/// The leader's clock: it stamps entries, and decides when sessions and TTLs need an entry in order to expire.
#[derive(Debug)]
pub(super) struct LogClock {
    /// Log time at the start of this term.
    base: LogTime,
    /// Time counted since `base`.
    elapsed: Duration,
    /// The latest reading of the host's clock.
    last_reading: Duration,
    latest: LogTime,
    /// Ticks until the next entry that only advances log time may be proposed.
    ticks_until_entry: u32,
    removal: RemovalPace,
    pub(super) policy: TimeEntryPolicy,
}

/// Many keys may expire at once, and writes wait behind the entries that remove them. So one such entry is in the log at a time,
/// and the pause after it is as long as it has taken.
#[derive(Clone, Copy, Debug)]
enum RemovalPace {
    Unapplied { index: Index, proposed_at: Duration },
    PausedUntil(Duration),
}

impl LogClock {
    pub(super) fn new(latest: LogTime) -> Self {
        let policy = TimeEntryPolicy { expires_sessions: true, writes_log_time: true };
        Self {
            base: latest,
            elapsed: Duration::ZERO,
            last_reading: Duration::ZERO,
            latest,
            ticks_until_entry: 0,
            removal: RemovalPace::PausedUntil(Duration::ZERO),
            policy,
        }
    }

    /// This node leads from `now` on, and the log has reached `latest`. Log time that this node counted in an earlier term
    /// and never wrote is discarded: later leaders have continued from the written time.
    pub(super) fn restart_at(&mut self, now: Duration, latest: LogTime) {
        self.base = latest;
        self.latest = latest;
        self.elapsed = Duration::ZERO;
        self.last_reading = now;
    }

    pub(super) fn latest(&self) -> LogTime {
        self.latest
    }

    /// The log time for an entry created `now`. Must also be called at each tick.
    pub(super) fn log_time_at(&mut self, now: Duration) -> LogTime {
        self.elapsed += now.saturating_sub(self.last_reading).min(LOG_CLOCK_STEP_MAX);
        self.last_reading = self.last_reading.max(now);
        let led = u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX);
        self.latest = self.latest.max(LogTime(self.base.0.saturating_add(led)));
        self.latest
    }

    /// Shortens the pause by the ticks that the host has slept through.
    pub(super) fn deduct_slept_ticks(&mut self, now: Duration) {
        self.ticks_until_entry = self
            .ticks_until_entry
            .saturating_sub(duration_to_ticks(now.saturating_sub(self.last_reading)).saturating_sub(1));
    }

    /// Counts the time since the latest reading in a private map, whose host may have slept through it. It was paused if it woke
    /// up late.
    pub(super) fn count_idle_sleep(&mut self, now: Duration, map: &StateMachine) {
        let slept = now.saturating_sub(self.last_reading);
        if slept > LOG_CLOCK_STEP_MAX {
            let is_on_time =
                self.time_until_entry(map).is_some_and(|due| slept <= due.saturating_add(LOG_CLOCK_STEP_MAX));
            self.elapsed += if is_on_time { slept } else { slept.min(self.counted_pause_max(map)) };
            self.last_reading = now;
        }
        self.log_time_at(now);
    }

    /// How much of a pause of a private map's process counts. TTLs run on through it. But no holder could renew a lease meanwhile,
    /// so each lease keeps half of its remaining time. Without TTLs, the pause would only age the sessions.
    fn counted_pause_max(&self, map: &StateMachine) -> Duration {
        if map.keys_with_ttl_count() == 0 {
            return LOG_CLOCK_STEP_MAX;
        }

        let first_lease_end = map.leased_keys().map(|(_, end)| end).min();
        let half_of_rest = |end: LogTime| Duration::from_millis(end.0.saturating_sub(self.latest.0) / 2);
        first_lease_end.map_or(Duration::MAX, half_of_rest).max(LOG_CLOCK_STEP_MAX)
    }

    /// The log time at which an entry is due that only advances it.
    fn time_entry_due_at(&self, map: &StateMachine) -> Option<LogTime> {
        let key_expiry = map.next_key_expiry();
        let logged = map.log_time().0;
        let unwritten =
            logged.saturating_sub(self.base.0).clamp(FIRST_UNLOGGED_TIME_MS, UNLOGGED_TIME_MS_MAX);
        let needs_checkpoint = key_expiry.is_some() && self.policy.writes_log_time;
        let checkpoint = needs_checkpoint.then(|| LogTime(logged.saturating_add(unwritten)));
        let session_expiry = if self.policy.expires_sessions { map.next_session_expiry() } else { None };
        [key_expiry, checkpoint, session_expiry].into_iter().flatten().min()
    }

    /// The time from the latest reading until such an entry is due.
    pub(super) fn time_until_entry(&self, map: &StateMachine) -> Option<Duration> {
        self.time_entry_due_at(map).map(|due| Duration::from_millis(due.0.saturating_sub(self.latest.0)))
    }

    pub(super) fn tick(&mut self, now: Duration, applied: Index) {
        self.ticks_until_entry = self.ticks_until_entry.saturating_sub(1);
        if let RemovalPace::Unapplied { index, proposed_at } = self.removal
            && index <= applied
        {
            // Only an entry that has taken longer than a tick is measured. After the last one the node may have slept.
            let took = now.saturating_sub(proposed_at).saturating_sub(RAFT_TICK);
            self.removal = RemovalPace::PausedUntil(now + took.min(REMOVAL_PAUSE_MAX));
        }
    }

    /// The entry at `index` removes expired keys.
    pub(super) fn on_removal_proposed(&mut self, now: Duration, index: Index) {
        self.removal = RemovalPace::Unapplied { index, proposed_at: now };
    }

    /// An entry of an earlier term may never be applied.
    pub(super) fn forget_removal(&mut self) {
        self.removal = RemovalPace::PausedUntil(Duration::ZERO);
    }

    fn is_removal_paced(&self, now: Duration, has_left_keys: bool) -> bool {
        match self.removal {
            RemovalPace::Unapplied { .. } => true,
            RemovalPace::PausedUntil(end) => has_left_keys && now < end,
        }
    }

    /// Whether the leader should propose an entry now, because log time stands still without writes. If so, a pause begins.
    pub(super) fn poll_time_entry(&mut self, now: Duration, map: &StateMachine) -> bool {
        let is_paced = self.is_removal_paced(now, map.has_expired_keys());
        let now = self.log_time_at(now);
        let key_expiry = map.next_key_expiry();
        let due = self.time_entry_due_at(map);
        if key_expiry.is_some() {
            self.ticks_until_entry = self.ticks_until_entry.min(TTL_TIME_ENTRY_INTERVAL_TICKS);
        }
        if is_paced || self.ticks_until_entry > 0 || due.is_none_or(|due| due > now) {
            return false;
        }
        self.ticks_until_entry = match key_expiry {
            Some(_) if map.has_expired_keys() => 1,
            Some(_) => TTL_TIME_ENTRY_INTERVAL_TICKS,
            None => TIME_ENTRY_INTERVAL_TICKS,
        };
        true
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
    fn the_next_removal_waits_until_the_last_is_applied_and_then_as_long_again() {
        let mut clock = LogClock::new(LogTime(0));
        let millis = Duration::from_millis;
        clock.on_removal_proposed(millis(100), Index(7));
        clock.tick(millis(150), Index(6));
        assert!(clock.is_removal_paced(millis(9_000), true));
        clock.tick(millis(160), Index(7));
        assert!(clock.is_removal_paced(millis(200), true));
        assert!(!clock.is_removal_paced(millis(210), true));
    }

    #[test]
    fn log_time_does_not_advance_while_there_is_no_leader() {
        let mut clock = LogClock::new(LogTime(7));
        clock.restart_at(Duration::from_secs(86_400), LogTime(7));
        assert_eq!(clock.log_time_at(Duration::from_secs(86_400)), LogTime(7));
    }
}
