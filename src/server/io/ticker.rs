//! Turns the driver's clock into ticks, the unit in which the replica counts time.
//!
//! A tick is due every `RAFT_TICK`. Two cases need more than that:
//!
//! - An idle replica knows that its next ticks will only advance counters. Those ticks are *deferred*: the driver
//!   sleeps through them, and delivers them together when it wakes up.
//! - A busy or paused process misses ticks. A few *late* ticks are made up for, and the rest are skipped.
//!
//! All times are durations since the replica's start.

use std::time::Duration;

use crate::replica::machine::{IDLE_SLEEP_TICKS_MAX, Replica, ReplicaEnvironment, ReplicaInput};
use crate::replica::ticks::RAFT_TICK;

/// The maximum number of late ticks that are made up for, so that a busy leader still sends heartbeats. It must be less
/// than the shortest election timeout, because no message is received between these ticks.
pub const CATCH_UP_TICKS_MAX: u32 = 3;

/// Keeps track of which ticks are due, and delivers them to the replica.
#[derive(Debug)]
pub struct Ticker {
    /// When the first tick that has not been delivered is due.
    next_tick_at: Duration,
    /// The number of ticks, from `next_tick_at` on, that would do nothing and so can wait for the next wake-up.
    deferred_ticks: u32,
}

impl Ticker {
    /// Creates the ticker for a replica that starts at `now`.
    pub fn new(now: Duration) -> Self {
        Self { next_tick_at: now + RAFT_TICK, deferred_ticks: 0 }
    }

    /// Returns when the driver must wake up for the first tick that is not deferred.
    pub fn wake_at(&self) -> Duration {
        self.next_tick_at + RAFT_TICK * self.deferred_ticks
    }

    /// Defers the ticks in which an idle replica would do nothing, and returns the new [`wake_at`](Self::wake_at).
    pub fn defer_idle_ticks(&mut self, replica: &Replica) -> Duration {
        self.deferred_ticks = replica.ticks_until_next_action().saturating_sub(1);
        self.wake_at()
    }

    /// Gives the replica the deferred ticks whose time has passed, then `inputs`, and then the other ticks that are
    /// due. Returns the number of ticks that were delivered.
    pub fn deliver_inputs_and_ticks(
        &mut self,
        now: Duration,
        inputs: impl IntoIterator<Item = ReplicaInput>,
        replica: &mut Replica,
        effects: &mut impl ReplicaEnvironment,
    ) -> u32 {
        let elapsed_ticks = match now.checked_sub(self.next_tick_at) {
            Some(late) => late.as_nanos() / RAFT_TICK.as_nanos() + 1,
            None => 0,
        };
        let deferred = self.deferred_ticks.min(u32::try_from(elapsed_ticks).unwrap_or(u32::MAX));

        // A replica sleeps for longer than this limit only if none of its timers counts ticks, so the further ticks can
        // be left out.
        let deferred_to_deliver = deferred.min(IDLE_SLEEP_TICKS_MAX);
        for _ in 0..deferred_to_deliver {
            replica.step(now, ReplicaInput::Tick, effects);
        }
        self.next_tick_at += RAFT_TICK * deferred;

        // Inputs go before any tick that acts. After a pause, a follower then hears from its leader before its election
        // timeout fires.
        for input in inputs {
            replica.step(now, input, effects);
        }

        let (ticks, next_tick_at) = ticks_due(self.next_tick_at, now);
        for _ in 0..ticks {
            replica.step(now, ReplicaInput::Tick, effects);
        }

        *self = Self { next_tick_at, deferred_ticks: 0 };
        deferred_to_deliver + ticks
    }
}

/// Returns the number of ticks that are due at `now` if the next tick was due at `next`, and the time of the tick after
/// those.
///
/// Ticks beyond [`CATCH_UP_TICKS_MAX`] are skipped. They were missed while the process was paused, and time in which no
/// message could be received must not count towards a timeout.
pub fn ticks_due(next: Duration, now: Duration) -> (u32, Duration) {
    let Some(late) = now.checked_sub(next) else { return (0, next) };
    let ticks = late.as_nanos() / RAFT_TICK.as_nanos() + 1;
    match u32::try_from(ticks) {
        Ok(ticks) if ticks <= CATCH_UP_TICKS_MAX => (ticks, next + RAFT_TICK * ticks),
        _ => (CATCH_UP_TICKS_MAX, now + RAFT_TICK),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_late_ticks_are_caught_up_and_those_of_a_long_pause_are_skipped() {
        assert_eq!(ticks_due(RAFT_TICK, RAFT_TICK / 2), (0, RAFT_TICK));
        assert_eq!(ticks_due(RAFT_TICK, RAFT_TICK), (1, RAFT_TICK * 2));
        assert_eq!(ticks_due(RAFT_TICK, RAFT_TICK * 3 + RAFT_TICK / 2), (3, RAFT_TICK * 4));
        assert_eq!(ticks_due(RAFT_TICK, RAFT_TICK * 100), (CATCH_UP_TICKS_MAX, RAFT_TICK * 101));
    }
}
