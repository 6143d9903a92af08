//! Paces the entries that remove expired keys.
//!
//! Each write removes more expired keys than it can create, so expiry keeps up with any steady load. But a million keys
//! may expire at once. The leader then proposes *removals*, entries that do nothing else. Writes wait behind them, so:
//!
//! - Only one removal is unapplied at a time. If it takes longer than a tick, a pause as long as the excess follows.
//! - An idle leader removes 1,024 keys at each tick.
//! - While clients write, the leader removes keys at a quarter of that rate, in *short ticks*, which remove a chosen
//!   number of keys. They join the rounds of writes, whose messages and syncs they share. With a round each
//!   millisecond, for example, each round removes 25 keys. If writes are rare, each tick removes 250.
//! - Once a request has had to wait for an [overdue](super::overdue) key, the leader *hurries*: it proposes 16 ticks at a
//!   time, without a pause, until it has caught up.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::Replica;
use crate::kv::{Request, StateMachine};
use crate::replica::tables::ChangeOutlook;
use crate::replica::ticks::RAFT_TICK;

/// The longest pause between two removals.
const REMOVAL_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A leader counts as idle this long after its last write. The renewals of a few leases thus hardly slow the removal.
const IDLE_AFTER: Duration = Duration::from_millis(200);
/// While clients write, one more key is due for removal each time that this much time has passed.
const TIME_PER_KEY: Duration = Duration::from_micros(40);
/// The most keys that a short tick removes.
const SHORT_TICK_KEYS_MAX: u16 = 256;
/// The fewest keys that are worth an entry in a round of writes.
const KEYS_WITH_WRITES_MIN: u16 = 16;
/// The fewest keys that are worth a round of their own, while clients write.
const KEYS_WITHOUT_WRITES_MIN: u16 = 128;
/// The most ticks that a leader in a hurry proposes at a time.
const HURRIED_TICKS_MAX: usize = 16;

/// When the next removal may be proposed, and how many keys it takes. All times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct RemovalPace {
    /// When the latest removal was proposed.
    proposed_at: Duration,
    /// The index of the latest removal, until it is applied.
    unapplied: Option<Index>,
    /// The end of the pause after the latest removal.
    paused_until: Duration,
    /// The time from which the leader counts as idle.
    idle_from: Duration,
    /// Whether a request waits for the removal.
    is_hurried: bool,
}

impl RemovalPace {
    /// Records that a request waits for the removal.
    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub(super) fn is_hurried(&self) -> bool {
        self.is_hurried
    }

    /// Records that a client's write has entered the log.
    #[inline]
    pub(super) fn on_write(&mut self, now: Duration) {
        self.idle_from = now + IDLE_AFTER;
    }

    fn on_proposed(&mut self, now: Duration, index: Index) {
        self.proposed_at = now;
        self.unapplied = Some(index);
    }

    /// Begins the pause after the latest removal, if the map's `applied` index has reached that entry.
    fn note_applied(&mut self, now: Duration, applied: Index) {
        if self.unapplied.take_if(|index| *index <= applied).is_some() {
            // Cap the pause, because the node may have slept since the removal.
            let excess = now.saturating_sub(self.proposed_at).saturating_sub(RAFT_TICK);
            self.paused_until = now + excess.min(REMOVAL_PAUSE_MAX);
        }
    }

    /// Returns how many keys a short tick should remove now, or `None` if the leader is idle.
    fn keys_due(&self, now: Duration) -> Option<u16> {
        let keys = now.saturating_sub(self.proposed_at).as_micros() / TIME_PER_KEY.as_micros();
        (now < self.idle_from).then_some(keys.min(SHORT_TICK_KEYS_MAX.into()) as u16)
    }

    /// Returns whether the next entry must wait for the latest removal. `has_left_keys` says that the map still has expired keys.
    fn must_wait(&self, now: Duration, has_left_keys: bool) -> bool {
        self.unapplied.is_some() || (has_left_keys && now < self.paused_until)
    }

    /// Returns how many keys a short tick should remove now. Returns `None` unless earlier entries have left expired keys
    /// behind, and clients are writing.
    fn short_tick_keys(&self, now: Duration, map: &StateMachine) -> Option<u16> {
        if map.has_expired_keys() { self.keys_due(now) } else { None }
    }
}

impl Replica {
    /// Proposes an entry that only advances log time and removes expired keys, if one is due. Called at each tick.
    pub(super) fn maybe_propose_time_entry(&mut self, now: Duration) {
        if self.removals.is_hurried {
            return self.hurry_removal(now);
        }
        if !self.may_expire_keys() {
            return;
        }

        // A leader must read its clock at each tick.
        self.expiry.log_time_at(now);
        self.removals.note_applied(now, self.map.applied_index());
        if self.removals.must_wait(now, self.map.has_expired_keys())
            || !self.expiry.poll_time_entry(&self.map)
        {
            return;
        }
        sometimes!("a leader proposed an entry only to advance log time");

        let request = match self.removals.short_tick_keys(now, &self.map) {
            // The rounds of writes are doing the work.
            Some(..KEYS_WITHOUT_WRITES_MIN) => return,
            Some(keys_max) => Request::ShortTick { keys_max },
            None => Request::Tick,
        };
        let removes_keys = self.expiry.is_key_expiry_due(&self.map);

        // If the entry is refused, it is proposed again after the usual pause.
        let Ok(position) = self.append_at_current_time(now, request) else { return };
        if removes_keys {
            self.removals.on_proposed(now, position.index);
        }
    }

    /// Proposes the next few ticks as soon as the last ones are applied.
    fn hurry_removal(&mut self, now: Duration) {
        self.removals.note_applied(now, self.map.applied_index());
        if self.is_leader() && self.removals.unapplied.is_some() {
            return;
        }

        // The first expiry may be only a lower bound, which an entry raises.
        let at = self.expiry.log_time_at(now);
        let ticks = self
            .map
            .expiry_ticks_needed(at, HURRIED_TICKS_MAX)
            .max(self.expiry.is_key_expiry_due(&self.map).into());
        self.removals.is_hurried = false;
        if self.raft.is_disk_full() {
            return;
        }
        for _ in 0..ticks {
            let Ok(position) = self.append_at_current_time(now, Request::Tick) else { return };
            self.removals.on_proposed(now, position.index);
        }
        self.removals.is_hurried = ticks == HURRIED_TICKS_MAX;
    }

    /// Adds a short tick to the round of writes that has just been proposed, if enough keys are due.
    pub(super) fn add_removal_to_round(&mut self, now: Duration) {
        let Some(keys_max @ KEYS_WITH_WRITES_MIN..) = self.removals.short_tick_keys(now, &self.map) else {
            return;
        };
        if !self.may_expire_keys() {
            return;
        }
        self.removals.note_applied(now, self.map.applied_index());
        if self.removals.must_wait(now, self.map.has_expired_keys()) {
            return;
        }

        // If the entry is refused, a later round or tick removes the keys.
        if let Ok(position) = self.append_at_current_time(now, Request::ShortTick { keys_max }) {
            sometimes!("a short tick joined a round of writes");
            self.removals.on_proposed(now, position.index);
        }
    }

    /// Returns whether this node may propose time entries. While a full disk refuses all writes, no client can use a
    /// session or renew a lease, so nothing is removed.
    pub(super) fn may_expire_keys(&self) -> bool {
        if !self.is_leader() || self.tables.awaits_repair() || self.raft.is_disk_full() {
            return false;
        }
        if self.trials.expiry_refusal().is_some() {
            return false;
        }
        let is_log_stuck = self.snapshot.lacked_space() && !self.raft.can_hold_more_entries();
        !is_log_stuck && self.change_outlook() != ChangeOutlook::Refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_removal_waits_until_the_last_is_applied_and_then_for_its_excess_over_a_tick() {
        let mut pace = RemovalPace::default();
        let millis = Duration::from_millis;
        pace.on_proposed(millis(100), Index(7));
        pace.note_applied(millis(150), Index(6));
        assert!(pace.must_wait(millis(9_000), true));
        pace.note_applied(millis(160), Index(7));
        assert!(pace.must_wait(millis(200), true));
        assert!(!pace.must_wait(millis(210), true));
    }
}
