//! The *scrub* reads all tables in the background, so that damage is found before a client needs the damaged block.
//!
//! A *pass* reads the tables that existed when it began, oldest first, and should take one *period*, by default a week.
//! It skips tables that are replaced meanwhile, because a merge has just read them, and the merge's output is new.
//!
//! A pass consists of small *steps*. Each step is one job, so the scrub never holds a table for long. The pause after a
//! step is that step's part of the period: a step that reads a thousandth of all bytes is followed by a thousandth of
//! the period. The position, called the *mark*, is stored after each step, and the first step after a start comes
//! early, so the scrub makes progress even if the node restarts often.
//!
//! For example, 10,000 MiB of tables take 10,000 steps of 1 MiB, which in a week is about one step a minute.
//!
//! A block in which any read has found damage becomes the *suspect*. The pass then waits, and the steps *recheck* the
//! suspect instead, until it is intact again or its table is replaced.
//!
//! # States
//!
//! | state          | recognized by               | next state                                           |
//! |----------------|-----------------------------|------------------------------------------------------|
//! | no tables      | `timing` is `None`          | pausing, at the first tick with tables               |
//! | pausing        | `running_step` is `None`    | reading, when `next_scrub_job` finds the pause over  |
//! | reading        | `running_step` is `Some`    | pausing, when `on_scrubbed` receives the result      |
//!
//! # The mark
//!
//! A table's name is the range of log indexes whose changes it holds, and `name().through` is the last of them. Newer
//! tables have higher indexes. The mark, a [`ScrubResumeMark`], has three fields:
//!
//! - `through_index`: the last index of the newest table in the pass, or 0 between two passes.
//! - `next`: the table and the offset at which the pass continues.
//! - `suspect`: the block to recheck, if any.

use std::time::Duration;

use raftmap_storage::table::{Table, TableError};

use super::damage::{ScrubResumeMark, TableDamage, TableFileOffset};
use super::jobs::TableJob;
use super::{Tables, file_bytes};
use crate::kv::StateMachine;
use crate::replica::stop::chain;
use crate::replica::ticks::duration_to_ticks;

/// The period divided by this number is the default pause, which is about a minute for a period of a week. It applies
/// when the pause cannot be derived from bytes read: after a start, a recheck, or a failed step.
const DEFAULT_PAUSE_DIVISOR: u32 = 10_000;
/// After this many failed steps in a row, the disk's error counts as lasting.
const LASTING_ERROR_STEPS: u32 = 10;
/// The shortest pause during a lasting error. With a short period, the default pause would log the error at every tick.
const LASTING_ERROR_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The progress of the scrub. For a map without tables, everything but the period is zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The bytes that the current pass has read.
    pub done_bytes: u64,
    /// The bytes that the current pass reads in all.
    pub total_bytes: u64,
    /// The time that a pass should take.
    pub period: Duration,
    /// The time since the last pass ended. Before that, the time for which the node has been running with tables.
    pub age: Duration,
}

/// What a step of the scrub has changed about the map's damage.
#[derive(Debug, PartialEq, Eq)]
pub enum ScrubFinding {
    /// The step has found damage.
    Damage(TableDamage),
    /// The damaged block can be read again.
    Healed,
}

/// The state of the scrub.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// The position of the pass, and the suspect.
    mark: ScrubResumeMark,
    /// Whether the mark has changed since it was last stored.
    is_mark_dirty: bool,
    /// The time of the latest tick.
    now: Duration,
    /// The times from which the next step is scheduled. `None` while the map has no tables.
    timing: Option<ScrubTiming>,
    /// The step whose job is running, if any.
    running_step: Option<ScrubStep>,
    /// Whether the stored mark had a suspect when the node started, and no step has rechecked that block yet.
    must_recheck_suspect: bool,
    /// The steps that have failed without finding damage, since the latest successful step.
    failed_steps: u32,
}

/// The times of the latest pass and the latest step. Both start at the first tick with tables.
#[derive(Clone, Copy, Debug)]
struct ScrubTiming {
    /// When the latest pass ended.
    pass_ended_at: Duration,
    /// When the latest step began.
    step_started_at: Duration,
    /// The bytes by which the latest step has advanced the pass, which determine the next pause. `None` if the step has
    /// not advanced the pass, for whatever reason.
    advanced_bytes: Option<u64>,
}

/// One read of the scrub.
#[derive(Clone, Copy, Debug)]
struct ScrubStep {
    /// The first byte to read.
    from: TableFileOffset,
    /// The number of bytes to read.
    bytes: u64,
    /// Whether the step rechecks the suspect, and is not part of the pass.
    is_recheck: bool,
}

impl ScrubResumeMark {
    /// Returns whether a pass has begun, and has not ended yet.
    fn is_in_pass(&self) -> bool {
        self.through_index > 0
    }

    /// Returns the offset at which the pass continues in `table`. Returns `None` if the pass has finished that table,
    /// or if the table is newer than the pass.
    fn resume_offset_in(&self, table: &Table) -> Option<u64> {
        let name = table.name();
        let TableFileOffset { table: current, offset } = self.next;
        if name == current {
            return if offset < table.file_bytes() { Some(offset) } else { None };
        }

        let is_still_ahead = current.through < name.through && name.through <= self.through_index;
        if is_still_ahead { Some(0) } else { None }
    }

    /// Returns the table and the offset that the pass reads next, or `None` if the pass is complete.
    fn next_position_in<'a>(&self, tables: &'a [Table]) -> Option<(&'a Table, u64)> {
        tables.iter().find_map(|table| Some((table, self.resume_offset_in(table)?)))
    }
}

impl Scrub {
    /// Returns the block that was damaged when it was last read, in this run or an earlier one.
    #[inline]
    pub(super) fn suspect_block(&self) -> Option<TableFileOffset> {
        self.mark.suspect
    }

    /// Makes `block` the suspect, which the next step reads first, even after a restart.
    pub(super) fn suspect(&mut self, block: TableFileOffset) {
        self.mark.suspect = Some(block);
        self.is_mark_dirty = true;

        // The pause before the recheck counts from this moment.
        if let Some(timing) = &mut self.timing {
            timing.step_started_at = self.now;
        }
    }
}

impl Tables {
    /// Continues the scrub from the mark that was stored before the node restarted. `read_mark` is called only if the
    /// map has tables.
    pub fn resume_scrub(&mut self, map: &StateMachine, read_mark: impl FnOnce() -> ScrubResumeMark) {
        if map.has_tables() {
            self.scrub.mark = read_mark();
            self.scrub.must_recheck_suspect = self.scrub.mark.suspect.is_some();
        }
    }

    /// Returns the mark if it has changed since the last call. The caller stores the mark.
    pub fn take_scrub_mark(&mut self) -> Option<ScrubResumeMark> {
        if !self.scrub.is_mark_dirty {
            return None;
        }

        self.scrub.is_mark_dirty = false;
        Some(self.scrub.mark)
    }

    /// Returns the progress of the scrub, for metrics.
    pub fn scrub_progress(&self, map: &StateMachine) -> ScrubProgress {
        let Scrub { mark, now, timing, .. } = &self.scrub;
        let mut progress = ScrubProgress {
            period: self.config.scrub_period.unwrap_or_default(),
            age: timing.map_or(Duration::ZERO, |timing| now.saturating_sub(timing.pass_ended_at)),
            ..ScrubProgress::default()
        };

        // Between two passes, report the size of the next pass.
        if !mark.is_in_pass() {
            return ScrubProgress { total_bytes: file_bytes(map.tables()), ..progress };
        }

        for table in map.tables().iter().filter(|table| table.name().through <= mark.through_index) {
            progress.total_bytes += table.file_bytes();
            progress.done_bytes += mark.resume_offset_in(table).unwrap_or(table.file_bytes());
        }
        progress
    }

    /// Returns the time at which the next step is due. Returns `None` if only an input can make a step due, as while a
    /// step is running.
    fn next_scrub_time(&self, map: &StateMachine) -> Option<Duration> {
        if self.scrub.running_step.is_some() || map.tables().is_empty() {
            return None;
        }
        let period = self.config.scrub_period?;
        let Some(ScrubTiming { step_started_at, advanced_bytes, .. }) = self.scrub.timing else {
            return Some(Duration::ZERO);
        };

        // Choose the pause:
        //
        // - With known damage, `repair` lengthens the pause with each recheck. A missing file is never rechecked.
        // - A suspect from before the restart is rechecked at once.
        // - A step that has advanced the pass is followed by its part of the period.
        // - Anything else is followed by the default pause, which a lasting error may lengthen.
        let pause = if self.damage().is_some() {
            self.repair.recheck_backoff()?
        } else if self.scrub.must_recheck_suspect {
            Duration::ZERO
        } else if let Some(bytes) = advanced_bytes {
            share_of_period(period, bytes, file_bytes(map.tables()))
        } else if self.scrub.failed_steps >= LASTING_ERROR_STEPS {
            sometimes!("a scrub paused for a lasting error");
            LASTING_ERROR_PAUSE_MIN.max(period / DEFAULT_PAUSE_DIVISOR)
        } else {
            period / DEFAULT_PAUSE_DIVISOR
        };
        Some(step_started_at.saturating_add(pause))
    }

    /// Returns the ticks until the next step is due, or `None` if only an input can make a step due.
    pub fn ticks_until_scrub_step(&self, map: &StateMachine) -> Option<u32> {
        let wait = self.next_scrub_time(map)?.saturating_sub(self.scrub.now);
        Some(duration_to_ticks(wait).saturating_add(1))
    }

    /// Advances the scrub's clock to `now`. If a step is due, counts it as running and returns its job. Called once per
    /// tick.
    pub(super) fn next_scrub_job(&mut self, now: Duration, map: &StateMachine) -> Option<TableJob> {
        if map.tables().is_empty() {
            self.scrub.timing = None;
            return None;
        }

        self.scrub.now = now;
        let fresh_timing = ScrubTiming { pass_ended_at: now, step_started_at: now, advanced_bytes: None };
        let pass_ended_at = self.scrub.timing.get_or_insert(fresh_timing).pass_ended_at;

        let due_at = self.next_scrub_time(map)?;
        if now < due_at {
            return None;
        }

        // A new step begins.
        self.scrub.timing = Some(ScrubTiming { pass_ended_at, ..fresh_timing });
        self.scrub.must_recheck_suspect = false;

        let (table, step) = self.next_scrub_step(map)?;
        self.scrub.running_step = Some(step);
        let range = step.from.offset..step.from.offset.saturating_add(step.bytes);
        Some(TableJob::Scrub { table: table.clone(), range })
    }

    /// Chooses what the next step reads: the suspect if its table is still in the map, or else the next bytes of the
    /// pass. Also updates the mark: forgets an obsolete suspect, and ends or begins a pass.
    fn next_scrub_step<'a>(&mut self, map: &'a StateMachine) -> Option<(&'a Table, ScrubStep)> {
        let tables = map.tables();
        if let Some(from) = self.scrub.mark.suspect
            && let Some(table) = tables.iter().find(|table| table.name() == from.table)
        {
            // A step checks every block that begins in its range, so one byte covers the whole block.
            return Some((table, ScrubStep { from, bytes: 1, is_recheck: true }));
        }

        // If there is a suspect, its table has left the map. A crash could still bring that table back, until the log
        // has recorded the latest snapshot and a sweep (the job that deletes replaced tables) has run. Forget the
        // suspect only after both.
        if !self.snapshots.awaits_record() && !self.sweeps.is_pending() {
            self.scrub.mark.suspect = None;
        }

        // Begin the next pass if the previous pass has nothing left to read.
        self.maybe_end_scrub_pass(map);
        let mark = &mut self.scrub.mark;
        if !mark.is_in_pass() {
            *mark = ScrubResumeMark {
                through_index: tables.last()?.name().through,
                suspect: mark.suspect,
                ..ScrubResumeMark::default()
            };
        }

        let (table, offset) = mark.next_position_in(tables)?;
        let from = TableFileOffset { table: table.name(), offset };
        let bytes = self.sizes().scrub_bytes.min(table.file_bytes() - offset);
        Some((table, ScrubStep { from, bytes, is_recheck: false }))
    }

    /// Ends the current pass if it has read all its tables.
    fn maybe_end_scrub_pass(&mut self, map: &StateMachine) {
        let Scrub { mark, now, timing, .. } = &mut self.scrub;
        if !mark.is_in_pass() || mark.next_position_in(map.tables()).is_some() {
            return;
        }

        sometimes!("a scrub completed a pass");
        mark.through_index = 0;
        if let Some(timing) = timing {
            timing.pass_ended_at = *now;
        }
        self.counters.scrub_passes += 1;

        // A step reads an open file, and cannot notice that the file was deleted. A sweep lists the directory, and
        // does.
        self.sweeps.request();
    }

    /// Records the result of a step, and returns what the step has found, if anything. The caller must pass damage on
    /// to [`on_damage`](Self::on_damage).
    pub fn on_scrubbed(
        &mut self,
        map: &StateMachine,
        result: Result<(), TableError>,
    ) -> Option<ScrubFinding> {
        let ScrubStep { from, bytes, is_recheck } = self.scrub.running_step.take()?;

        if let Err(error) = result {
            let Some(damage) = TableDamage::from_read_error(&error) else {
                tracing::warn!(error = chain(&error), "a table could not be scrubbed; trying again");
                self.scrub.failed_steps = self.scrub.failed_steps.saturating_add(1);
                return None;
            };
            sometimes!("a scrub found damage");
            return Some(ScrubFinding::Damage(damage));
        }

        self.scrub.failed_steps = 0;
        self.scrub.is_mark_dirty = true;
        if is_recheck {
            // Another block may have become the suspect while the step was running.
            if self.scrub.mark.suspect != Some(from) {
                return None;
            }

            self.scrub.mark.suspect = None;
            let is_healed = self.repair.on_block_intact();
            self.merges.invalidate_plan();
            return is_healed.then_some(ScrubFinding::Healed);
        }

        // Advance the pass.
        self.scrub.mark.next = TableFileOffset { offset: from.offset + bytes, ..from };
        if let Some(timing) = &mut self.scrub.timing {
            timing.advanced_bytes = Some(bytes);
        }
        self.counters.scrubbed_bytes += bytes;
        self.maybe_end_scrub_pass(map);
        None
    }
}

/// Returns `period * bytes / total`, but at most `period`.
fn share_of_period(period: Duration, bytes: u64, total: u64) -> Duration {
    let micros = period.as_micros().saturating_mul(bytes.into()) / u128::from(total.max(bytes).max(1));
    Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
}
