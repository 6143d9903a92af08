//! Turns a host's clock into the replica's ticks.

use std::time::Duration;

use crate::config::RAFT_TICK;
use crate::node::core::replica::{IDLE_SLEEP_TICKS_MAX, Replica, ReplicaHost, ReplicaInput};

/// Maximum of late ticks that are made up for, so that a busy leader still sends heartbeats. Less than the shortest election
/// timeout, because no message is received between them.
pub const CATCH_UP_TICKS_MAX: u32 = 3;

/// Turns a host's clock into ticks.
#[derive(Debug)]
pub struct Ticker {
    next_tick_at: Duration,
    /// This many ticks from `next` on are no-ops, and are deferred until the next wake-up.
    deferred_ticks: u32,
}

impl Ticker {
    /// For a replica that starts `now`.
    pub fn new(now: Duration) -> Self {
        Self { next_tick_at: now + RAFT_TICK, deferred_ticks: 0 }
    }

    /// When the task must wake up for the next tick.
    pub fn wake_at(&self) -> Duration {
        self.next_tick_at + RAFT_TICK * self.deferred_ticks
    }

    /// For an idle replica: defers the ticks that would do nothing, and returns [`wake_at`](Self::wake_at).
    pub fn defer_idle_ticks(&mut self, replica: &Replica) -> Duration {
        self.deferred_ticks = replica.ticks_until_next_action().saturating_sub(1);
        self.wake_at()
    }

    /// Gives the replica its inputs and the ticks that are due. Returns the number of ticks.
    pub fn deliver_inputs_and_ticks(
        &mut self,
        now: Duration,
        inputs: impl IntoIterator<Item = ReplicaInput>,
        replica: &mut Replica,
        host: &mut impl ReplicaHost,
    ) -> u32 {
        let passed =
            now.checked_sub(self.next_tick_at).map_or(0, |late| late.as_nanos() / RAFT_TICK.as_nanos() + 1);
        let deferred = self.deferred_ticks.min(u32::try_from(passed).unwrap_or(u32::MAX));
        // A replica that slept for longer had no timer that counts ticks.
        let put_off = deferred.min(IDLE_SLEEP_TICKS_MAX);
        for _ in 0..put_off {
            replica.step(now, ReplicaInput::Tick, host);
        }
        self.next_tick_at += RAFT_TICK * deferred;
        // Inputs go before any tick that acts, so that after a pause the leader is heard before the election timeout fires.
        for input in inputs {
            replica.step(now, input, host);
        }
        let (ticks, next_tick_at) = ticks_due(self.next_tick_at, now);
        for _ in 0..ticks {
            replica.step(now, ReplicaInput::Tick, host);
        }
        *self = Self { next_tick_at, deferred_ticks: 0 };
        put_off + ticks
    }
}

/// The number of ticks due at `now` if the next was due at `next`, and when the following tick is due. Ticks missed during a
/// pause of the process are skipped: time in which no message could be received must not count towards a timeout.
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
