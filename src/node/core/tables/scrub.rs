//! The scrub: reads every table once in a period, in small steps, so that damage does not wait for the read that needs its block.
//!
//! A *pass* takes the tables that were there when it began, oldest first. It skips those that are replaced meanwhile: a merge
//! has read them, and its result is new. The pause after a step is the step's share of the period. A job holds its table for one
//! step. The position is stored after each step, and a start takes its first one early, so restarts lose nothing.

use std::time::Duration;

use raftmap_storage::table::{Table, TableError};

use super::damage::{ScrubResumeMark, TableDamage, TableFileOffset};
use super::jobs::TableJob;
use super::{Tables, file_bytes};
use crate::config::duration_to_ticks;
use crate::kv::StateMachine;
use crate::node::core::stop::chain;

/// The first step of a run, and a step that has failed, wait for this fraction of the period: a minute of a week.
const FIRST_SCRUB_STEP_PERIOD_DIVISOR: u32 = 10_000;

/// How far the scrub has come. All but the period is zero for a map without tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The bytes of the current pass that were read.
    pub done_bytes: u64,
    /// The bytes of that pass.
    pub total_bytes: u64,
    /// The time that a pass is to take.
    pub period: Duration,
    /// The time since a pass has ended, or else since this run has had tables.
    pub age: Duration,
}

/// What a step of the scrub has changed about the map's damage.
#[derive(Debug, PartialEq, Eq)]
pub enum ScrubFinding {
    /// The step has met damage.
    Damage(TableDamage),
    /// The damaged block can be read again.
    Healed,
}

#[derive(Debug, Default)]
pub(super) struct Scrub {
    mark: ScrubResumeMark,
    /// The mark has yet to be stored.
    is_mark_dirty: bool,
    /// The time of the latest tick.
    now: Duration,
    /// `None` while the map has no tables.
    timing: Option<ScrubTiming>,
    running_step: Option<ScrubStep>,
    /// An earlier run has left a suspect, which this one has yet to read.
    must_recheck_suspect: bool,
}

#[derive(Clone, Copy, Debug)]
struct ScrubTiming {
    /// When the latest pass ended.
    pass_ended_at: Duration,
    /// When the latest step began.
    step_started_at: Duration,
    /// What it has read; `None`: nothing.
    bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct ScrubStep {
    from: TableFileOffset,
    bytes: u64,
    /// It reads the suspect, and is no part of the pass.
    is_recheck: bool,
}

impl ScrubResumeMark {
    /// Where the pass goes on in this table. `None`: it has read the table, or does not take it.
    fn resume_offset_in(&self, table: &Table) -> Option<u64> {
        let TableFileOffset { table: current, offset } = self.next;
        match table.name() {
            name if name == current => Some(offset).filter(|offset| *offset < table.file_bytes()),
            name => (current.through < name.through && name.through <= self.through_index).then_some(0),
        }
    }

    fn next_position_in<'a>(&self, tables: &'a [Table]) -> Option<(&'a Table, u64)> {
        tables.iter().find_map(|table| Some((table, self.resume_offset_in(table)?)))
    }
}

impl Scrub {
    /// Has the next step, and a restart, look at this block first.
    pub(super) fn suspect(&mut self, block: TableFileOffset) {
        self.mark.suspect = Some(block);
        self.is_mark_dirty = true;
        if let Some(timing) = &mut self.timing {
            timing.step_started_at = self.now;
        }
    }
}

impl Tables {
    /// Goes on where the scrub of an earlier run has stopped. `read_mark` is called only if the map has tables.
    pub fn resume_scrub(&mut self, map: &StateMachine, read_mark: impl FnOnce() -> ScrubResumeMark) {
        if map.has_tables() {
            self.scrub.mark = read_mark();
            self.scrub.must_recheck_suspect = self.scrub.mark.suspect.is_some();
        }
    }

    /// The scrub's position, if it is to be stored.
    pub fn take_scrub_mark(&mut self) -> Option<ScrubResumeMark> {
        std::mem::take(&mut self.scrub.is_mark_dirty).then_some(self.scrub.mark)
    }

    /// How far the scrub has come.
    pub fn scrub_progress(&self, map: &StateMachine) -> ScrubProgress {
        let Scrub { mark, now, timing, .. } = &self.scrub;
        let mut progress = ScrubProgress {
            period: self.config.scrub_period.unwrap_or_default(),
            age: timing.map_or(Duration::ZERO, |timing| now.saturating_sub(timing.pass_ended_at)),
            ..ScrubProgress::default()
        };
        if mark.through_index == 0 {
            return ScrubProgress { total_bytes: file_bytes(map.tables()), ..progress };
        }
        for table in map.tables().iter().filter(|table| table.name().through <= mark.through_index) {
            progress.total_bytes += table.file_bytes();
            progress.done_bytes += mark.resume_offset_in(table).unwrap_or(table.file_bytes());
        }
        progress
    }

    /// When the next step is due. `None`: none is, before the next input.
    fn next_scrub_time(&self, map: &StateMachine) -> Option<Duration> {
        if self.scrub.running_step.is_some() || map.tables().is_empty() {
            return None;
        }
        let period = self.config.scrub_period?;
        let Some(ScrubTiming { step_started_at, bytes, .. }) = self.scrub.timing else {
            return Some(Duration::ZERO);
        };
        let pause = match bytes {
            _ if self.damage().is_some() => self.repair.recheck_backoff()?,
            _ if self.scrub.must_recheck_suspect => Duration::ZERO,
            None => period / FIRST_SCRUB_STEP_PERIOD_DIVISOR,
            Some(bytes) => share_of_period(period, bytes, file_bytes(map.tables())),
        };
        Some(step_started_at.saturating_add(pause))
    }

    /// Ticks until the next step.
    pub fn ticks_until_scrub_step(&self, map: &StateMachine) -> Option<u32> {
        let wait = self.next_scrub_time(map)?.saturating_sub(self.scrub.now);
        Some(duration_to_ticks(wait).saturating_add(1))
    }

    /// The next step, if it is due. For each tick.
    pub(super) fn next_scrub_job(&mut self, now: Duration, map: &StateMachine) -> Option<TableJob> {
        if map.tables().is_empty() {
            self.scrub.timing = None;
            return None;
        }
        self.scrub.now = now;
        let begun = ScrubTiming { pass_ended_at: now, step_started_at: now, bytes: None };
        let pass_ended_at = self.scrub.timing.get_or_insert(begun).pass_ended_at;
        if now < self.next_scrub_time(map)? {
            return None;
        }
        self.scrub.timing = Some(ScrubTiming { pass_ended_at, ..begun });
        self.scrub.must_recheck_suspect = false;
        let (table, step) = self.next_scrub_step(map)?;
        self.scrub.running_step = Some(step);
        let range = step.from.offset..step.from.offset.saturating_add(step.bytes);
        Some(TableJob::Scrub { table: table.clone(), range })
    }

    fn next_scrub_step<'a>(&mut self, map: &'a StateMachine) -> Option<(&'a Table, ScrubStep)> {
        let tables = map.tables();
        if let Some(from) = self.scrub.mark.suspect
            && let Some(table) = tables.iter().find(|table| table.name() == from.table)
        {
            return Some((table, ScrubStep { from, bytes: 1, is_recheck: true }));
        }
        // Until the replaced table is unlinked, a restart may still begin with it.
        if !self.snapshots.awaits_record() && !self.sweeps.is_pending() {
            self.scrub.mark.suspect = None;
        }
        self.maybe_end_scrub_pass(map);
        let mark = &mut self.scrub.mark;
        if mark.through_index == 0 {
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

    fn maybe_end_scrub_pass(&mut self, map: &StateMachine) {
        let Scrub { mark, now, timing, .. } = &mut self.scrub;
        if mark.through_index == 0 || mark.next_position_in(map.tables()).is_some() {
            return;
        }
        sometimes!("a scrub completed a pass");
        mark.through_index = 0;
        if let Some(timing) = timing {
            timing.pass_ended_at = *now;
        }
        self.counters.scrub_passes += 1;
        // A step reads an open file. A sweep notices if its name is gone.
        self.sweeps.request();
    }

    /// A step has ended. The caller passes damage on to [`on_damage`](Self::on_damage).
    pub fn on_scrubbed(
        &mut self,
        map: &StateMachine,
        result: Result<(), TableError>,
    ) -> Option<ScrubFinding> {
        let ScrubStep { from, bytes, is_recheck } = self.scrub.running_step.take()?;
        if let Err(error) = result {
            let Some(damage) = TableDamage::from_read_error(&error) else {
                tracing::warn!(error = chain(&error), "a table could not be scrubbed; trying again");
                return None;
            };
            sometimes!("a scrub found damage");
            return Some(ScrubFinding::Damage(damage));
        }
        self.scrub.is_mark_dirty = true;
        if is_recheck {
            self.scrub.mark.suspect.take_if(|suspect| *suspect == from)?;
            return self.repair.on_block_intact().then_some(ScrubFinding::Healed);
        }
        self.scrub.mark.next = TableFileOffset { offset: from.offset + bytes, ..from };
        if let Some(timing) = &mut self.scrub.timing {
            timing.bytes = Some(bytes);
        }
        self.counters.scrubbed_bytes += bytes;
        self.maybe_end_scrub_pass(map);
        None
    }
}

/// The part of `period` that `bytes` are of `total`.
fn share_of_period(period: Duration, bytes: u64, total: u64) -> Duration {
    let micros = period.as_micros().saturating_mul(bytes.into()) / u128::from(total.max(bytes).max(1));
    Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
}
