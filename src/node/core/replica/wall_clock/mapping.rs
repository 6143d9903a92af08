//! Gives an open map its *log time*, the clock by which keys expire, from readings of the machine's clocks.
//!
//! The *anchor* ([`WallClockAnchor`]) relates log time to those clocks, and is stored from one *run* (from opening the
//! map to closing it) to the next. Within a boot, log time follows the uptime. A reboot leaves a *gap* in log time,
//! which the anchor measures with the wall clock.
//!
//! A run starts with [`WallClockMapping::begin_run`]. Whenever the replica then needs the time, it calls:
//!
//! 1. [`WallClockMapping::read_log_time`], which advances the anchor.
//! 2. [`WallClockMapping::schedule_checkpoint`], if any key has a TTL.
//! 3. [`WallClockMapping::store_if_due`], which writes the anchor to disk if either step has asked for that.

use std::time::Duration;

use raftmap_storage::types::{Index, Term};

use super::store_schedule::StoreSchedule;
use super::{BootId, ClockReading, LogProgress, WallClockAnchor};
use crate::kv::LogTime;

/// Computes the log time of a running map from its anchor, and decides when the anchor must be stored.
#[derive(Debug)]
pub struct WallClockMapping {
    anchor: WallClockAnchor,
    schedule: StoreSchedule,
    /// Whether the run began in a new boot, with a wall clock that had advanced by less than that boot's uptime. Such a
    /// clock may show the same time at every boot, however long it has been trusted.
    has_begun_late: bool,
}

impl WallClockMapping {
    /// Begins a run of the map, which will lead in `term` on a log that ends at `last_index`.
    ///
    /// Without a `stored` anchor, the time for which the map was closed does not count.
    pub(in crate::node) fn begin_run(
        stored: Option<WallClockAnchor>,
        (term, last_index): (Term, Index),
        boot: Option<BootId>,
        reading: ClockReading,
    ) -> Self {
        let ClockReading { wall_ms, uptime_ms } = reading;
        let mut anchor = match stored {
            Some(stored) => WallClockAnchor { term, ..stored },
            None => WallClockAnchor::new(term, boot, uptime_ms),
        };

        let mut has_begun_late = false;
        if anchor.is_same_boot(boot, uptime_ms) {
            anchor.advance_to_uptime(uptime_ms);
        } else {
            has_begun_late = anchor.is_clock_late_after_reboot(reading);
            anchor.move_to_boot(boot, uptime_ms, last_index);
        }

        // `read_log_time` would count the gap too, but the anchor would then be stored a second time. If the log turns
        // out to have a later time, the clock is late after all, and `read_log_time` opens the gap again.
        anchor.count_gap_at_end_of_log(wall_ms, last_index);

        Self { anchor, schedule: StoreSchedule::new(uptime_ms), has_begun_late }
    }

    /// Returns the log time at `reading`, which is never before `log.latest`.
    pub(in crate::node::core::replica) fn read_log_time(
        &mut self,
        reading: ClockReading,
        log: LogProgress,
    ) -> LogTime {
        let anchor = &mut self.anchor;
        anchor.advance_to_uptime(reading.uptime_ms);

        let is_behind_log = anchor.is_behind(log);
        if is_behind_log {
            anchor.catch_up_with(log);
        }

        let has_new_term = log.term > anchor.term;
        anchor.term = anchor.term.max(log.term);

        let has_changed = anchor.observe_wall_clock(reading.wall_ms, log);
        if has_changed || is_behind_log || has_new_term {
            self.schedule.on_anchor_changed();
        }
        anchor.log_time.max(log.latest)
    }

    /// Schedules the anchor to be stored regularly while the clock, which shows `wall_ms`, is late.
    ///
    /// Otherwise a power cut would lose all time since the last write, and a device whose clock is never set would
    /// never end a TTL.
    pub(in crate::node::core::replica) fn schedule_checkpoint(&mut self, wall_ms: u64) {
        if !self.schedule.is_time_for_checkpoint(self.anchor.uptime_ms) {
            return;
        }
        if self.has_begun_late || self.anchor.awaits_correction(wall_ms) {
            self.schedule.request_checkpoint();
        }
    }

    /// Calls `store` if the anchor must be stored at `now`. `store` returns `false` if the disk is full, and is then
    /// called again after a pause.
    pub(in crate::node) fn store_if_due<E>(
        &mut self,
        now: Duration,
        store: impl FnOnce(&WallClockAnchor) -> Result<bool, E>,
    ) -> Result<(), E> {
        if !self.schedule.is_due(now) {
            return Ok(());
        }

        let is_stored = store(&self.anchor)?;
        if is_stored {
            self.schedule.on_stored(self.anchor.uptime_ms);
        } else {
            self.schedule.on_disk_full(self.anchor.uptime_ms, now);
        }
        Ok(())
    }
}
