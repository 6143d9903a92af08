//! Gives an open map its [log time](crate::replica::machine::expiry) from readings of the machine's clocks.
//!
//! Log time follows the machine's uptime. A reboot restarts the uptime, so log time misses a stretch of time, the
//! *gap*. Only the wall clock can measure a gap. To *count* the gap is to add its length to log time. While the wall
//! clock is *late* (shows too early a time), the gap stays *open*, and may be counted once the clock is corrected.
//!
//! | event                                  | uptime | wall clock | log time                           |
//! |----------------------------------------|--------|------------|------------------------------------|
//! | the map is opened                      | 500 s  | 12:00:00   | 10 s                               |
//! | the map is closed                      | 560 s  | 12:01:00   | 70 s                               |
//! | the map is opened again after a reboot | 20 s   | 11:00:00   | 70 s: a late clock, so an open gap |
//! | the clock is corrected                 | 50 s   | 12:06:30   | 70 + 30 + a gap of 300 = 400 s     |
//!
//! The *anchor* ([`WallClockAnchor`]) holds this state, and is stored from one [run](crate::replica::machine::private)
//! to the next. It also records two facts about the Raft log:
//!
//! - The term of the run. If the log has a later term, another run did not update the anchor, which is then out of
//!   date.
//! - The last index before a gap. If a later entry has set a TTL, counting the gap would end that TTL early.
//!
//! A run starts with [`WallClockMapping::begin_run`]. Whenever the replica then needs the time, it calls:
//!
//! 1. [`WallClockMapping::read_log_time`], which advances the anchor.
//! 2. [`WallClockMapping::schedule_checkpoint`], if any key has a TTL.
//! 3. [`WallClockMapping::store_if_due`], which writes the anchor to disk if either step has asked for that.

use std::time::Duration;

use raftmap_storage::types::{Index, Term};

use super::store_schedule::StoreSchedule;
use super::{BootId, ClockReading, LogProgress, WallClockAnchor, is_plausible, offset_between};
use crate::kv::LogTime;

/// How far a member's clocks may drift from its leader's before it stores its anchor again.
const UNSTORED_DRIFT_MS_MAX: u64 = 100;

/// Computes the log time of a running map from its anchor, and decides when the anchor must be stored.
#[derive(Debug)]
pub struct WallClockMapping {
    anchor: WallClockAnchor,
    schedule: StoreSchedule,
    /// Whether the wall clock was late when this run began after a reboot.
    ///
    /// For example, a device starts every boot at the same date. After running for a day, such a clock looks reliable
    /// to the anchor. This flag keeps the checkpoints going all the same.
    has_begun_late: bool,
    /// The term in which log time was last [set](Self::set_log_time) and stored, and the offsets of the uptime and the wall
    /// clock then.
    last_set: Option<(Term, [i64; 2])>,
}

impl WallClockMapping {
    /// Begins a run of the map, which will lead in `term` on a log that ends at `last_index`.
    ///
    /// Without a `stored` anchor, the time for which the map was closed does not count.
    pub(crate) fn begin_run(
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

        // The caller stores the anchor next, so counting the gap here saves a second write. The log's latest time is
        // not known yet. If it proves later than the result, the wall clock was late and the gap came out too short.
        // `read_log_time` then catches up with the log, and opens a new gap for the rest.
        anchor.count_gap_at_end_of_log(wall_ms, last_index);

        Self { anchor, schedule: StoreSchedule::new(uptime_ms), has_begun_late, last_set: None }
    }

    /// Advances the anchor to `reading`, and returns the log time. The result is never before `log.latest`, the latest
    /// log time that was used.
    pub(in crate::replica) fn read_log_time(&mut self, reading: ClockReading, log: LogProgress) -> LogTime {
        let anchor = &mut self.anchor;
        anchor.advance_to_uptime(reading.uptime_ms);

        // After a power cut, the log may hold a later time than the stored anchor. Continue from that time.
        let is_behind_log = anchor.is_behind(log);
        if is_behind_log {
            anchor.catch_up_with(log);
        }

        let has_new_term = log.term > anchor.term;
        anchor.term = anchor.term.max(log.term);

        // The wall clock may show that somebody has set it, or how long an open gap was.
        let has_changed = anchor.observe_wall_clock(reading.wall_ms, log);

        // The mere passing of time needs no write, because the next run can derive it from the clocks.
        if has_changed || is_behind_log || has_new_term {
            self.schedule.on_anchor_changed();
        }
        anchor.log_time.max(log.latest)
    }

    /// Leaves out the store with which a run begins, if only the term has changed, which the caller does not need.
    pub(crate) fn skip_needless_store(&mut self, stored: &WallClockAnchor) {
        let has_steady_clock = matches!(stored.baselines.as_slice(), [only] if only.gap_after.is_none());
        if has_steady_clock && stored.is_same_boot(self.anchor.boot, self.anchor.uptime_ms) {
            self.schedule.on_stored(self.anchor.uptime_ms);
        }
    }

    /// Returns the latest term in which this mapping was used.
    pub(in crate::replica) fn term(&self) -> Term {
        self.anchor.term
    }

    /// Sets log time to what a cluster has agreed on in `term`. The clocks' history no longer matters then.
    pub(in crate::replica) fn set_log_time(&mut self, log_time: LogTime, term: Term, reading: ClockReading) {
        let offsets = [reading.uptime_ms, reading.wall_ms].map(|clock_ms| offset_between(clock_ms, log_time));
        self.anchor =
            WallClockAnchor { log_time, ..WallClockAnchor::new(term, self.anchor.boot, reading.uptime_ms) };
        if is_plausible(reading.wall_ms) {
            self.anchor.baselines.add(offsets[1]);
        }

        let is_stored = self.last_set.is_some_and(|(last_term, last)| {
            last_term == term
                && last.iter().zip(offsets).all(|(last, now)| last.abs_diff(now) <= UNSTORED_DRIFT_MS_MAX)
        });
        if !is_stored {
            self.last_set = Some((term, offsets));
            self.schedule.on_anchor_changed();
        }
    }

    /// Schedules a *checkpoint*, a periodic write of the anchor, if the wall clock is late. That clock shows `wall_ms`.
    ///
    /// After a power cut, a late clock cannot tell how much time has passed since the last write. Without checkpoints
    /// that time would be lost, and a device whose clock is never set would never end a TTL.
    pub(in crate::replica) fn schedule_checkpoint(&mut self, wall_ms: u64) {
        if !self.schedule.is_time_for_checkpoint(self.anchor.uptime_ms) {
            return;
        }
        if self.has_begun_late || self.anchor.awaits_correction(wall_ms) {
            self.schedule.request_checkpoint();
        }
    }

    /// Calls `store` if the anchor must be stored at `now`. `store` returns `false` if the disk is full, and is then
    /// called again after a pause.
    pub(crate) fn store_if_due<E>(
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
