//! Decides how long an idle replica may sleep.
//!
//! The replica counts time in ticks, but most ticks of an idle node do nothing. So its
//! [driver](crate::replica::machine) asks how many ticks may pass before one has an effect. The driver sleeps for that
//! long, or until the next input, and then delivers the deferred ticks together.
//!
//! A busy replica needs every tick. An idle replica with peers may defer a few. An idle leader without peers may sleep
//! until one of its timers is due.

use std::time::Duration;

use super::Replica;
use crate::replica::tables::SWEEP_DELAY_TICKS;
use crate::replica::ticks::duration_to_ticks;

/// The most ticks that a replica with peers defers. Deferring pays because waking up costs more than an idle tick.
const IDLE_DEFERRED_TICKS_MAX: u32 = 8;
/// The longest sleep, in ticks, while some timer counts ticks. After a longer sleep the driver delivers this many
/// ticks, so that each periodic check, such as that of the memory limit, runs before the next request.
pub const IDLE_SLEEP_TICKS_MAX: u32 = 300;
const _: () = assert!(SWEEP_DELAY_TICKS <= IDLE_SLEEP_TICKS_MAX);

impl Replica {
    /// Returns the number of ticks until one has an effect, which is at least 1. `u32::MAX` means that no tick has an
    /// effect before the next input.
    pub fn ticks_until_next_action(&self) -> u32 {
        if self.needs_every_tick() {
            return 1;
        }

        // Heartbeats or retries are due soon, so sleep only briefly.
        if !self.may_sleep_until_timer() {
            return self.raft.ticks_until_due().min(IDLE_DEFERRED_TICKS_MAX);
        }

        match self.ticks_until_first_timer() {
            Some(ticks) => ticks.max(1),
            None => u32::MAX,
        }
    }

    /// Returns whether a request, an election or some other work is in progress.
    fn needs_every_tick(&self) -> bool {
        self.held_counts().pending_requests > 0
            || self.turns.entry_count() > 0
            || !self.backlog.is_empty()
            || self.shutdown.is_some()
            || self.run.is_handing_over()
            || self.run.is_cleaning_up()
            || self.is_converting_jobs()
            || self.is_unsure_of_time()
            || self.membership.needs_next_tick()
            || !self.member_requests.is_empty()
            || self.soft_state.leader.is_none()
            || self.map.has_expired_keys()
            || self.removals.is_hurried()
            || self.table_move_needs_entry()
    }

    /// Returns whether this node has no heartbeats to send or expect, and no failure to retry.
    fn may_sleep_until_timer(&self) -> bool {
        self.raft.is_idle_sole_leader()
            && self.membership.is_quiescent()
            && !self.snapshot.has_retry_pending()
            && !self.tables.has_retry_pending()
            && !self.descriptors.has_timed_out()
            && !self.is_disk_full()
    }

    /// Returns the ticks until the first timer must be checked, or `None` if no timer runs.
    fn ticks_until_first_timer(&self) -> Option<u32> {
        // Read snapshots, the past states that are held for clients, are checked periodically if they can expire.
        let can_expire =
            self.config.read_snapshots.lifetime != Duration::MAX && self.read_snapshots.count() > 0;
        let read_snapshots = if can_expire { Some(IDLE_SLEEP_TICKS_MAX) } else { None };

        let watches = self.watches.ticks_until_timeout().map(|ticks| ticks.min(IDLE_SLEEP_TICKS_MAX));
        let ttls_and_sessions = self.time_until_expiry_check().map(duration_to_ticks);
        let tables = self.tables.ticks_until_due(&self.map);
        [watches, read_snapshots, ttls_and_sessions, tables].into_iter().flatten().min()
    }
}
