//! The scrub: reads every table once in a period, in small steps, so that damage does not wait for the read that needs its block.
//!
//! A *pass* takes the tables that were there when it began, oldest first. It skips those that are replaced meanwhile: a merge
//! has read them, and its result is new. The pause after a step is the step's share of the period. A job holds its table for one
//! step. The position is stored after each step, and a start takes its first one early, so restarts lose nothing.

use std::time::Duration;

use raftmap_storage::table::{Table, TableError};

use crate::config::duration_to_ticks;
use crate::node::membership::files::StateFileWrite;
use crate::node::replica::{BackgroundJob, Replica, ReplicaHost};
use crate::node::stop::chain;
use crate::node::tables::damage::{ScrubResumeMark, TableDamage, TableFileOffset};
use crate::node::tables::jobs::TableJob;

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

#[derive(Debug, Default)]
pub(in crate::node::replica) struct TableScrubState {
    mark: ScrubResumeMark,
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

impl Replica {
    /// Sets where the scrub of an earlier run has stopped.
    pub fn resume_scrub(&mut self, mark: ScrubResumeMark) {
        (self.scrub.mark, self.scrub.must_recheck_suspect) = (mark, mark.suspect.is_some());
    }

    /// How far the scrub has come.
    pub fn scrub_progress(&self) -> ScrubProgress {
        let TableScrubState { mark, now, timing, .. } = &self.scrub;
        let mut progress =
            ScrubProgress { period: self.config.scrub_period.unwrap_or_default(), ..Default::default() };
        for table in self
            .map
            .tables()
            .iter()
            .filter(|it| mark.through_index == 0 || it.name().through <= mark.through_index)
        {
            progress.total_bytes += table.file_bytes();
            if mark.through_index > 0 {
                progress.done_bytes += mark.resume_offset_in(table).unwrap_or(table.file_bytes());
            }
        }
        ScrubProgress {
            age: timing.map_or(Duration::ZERO, |it| now.saturating_sub(it.pass_ended_at)),
            ..progress
        }
    }

    /// When the next step is due. `None`: none is, before the next input.
    fn next_scrub_time(&self) -> Option<Duration> {
        let is_idle = self.scrub.running_step.is_none() && !self.map.tables().is_empty();
        let period = self.config.scrub_period.filter(|_| is_idle)?;
        let Some(ScrubTiming { step_started_at, bytes, .. }) = self.scrub.timing else {
            return Some(Duration::ZERO);
        };
        let pause = match bytes {
            _ if self.damage().is_some() => self.damaged_block_recheck_backoff()?,
            _ if self.scrub.must_recheck_suspect => Duration::ZERO,
            None => period / FIRST_SCRUB_STEP_PERIOD_DIVISOR,
            Some(bytes) => share_of_period(period, bytes, self.table_bytes()),
        };
        Some(step_started_at.saturating_add(pause))
    }

    /// Ticks until the next step.
    pub(in crate::node) fn ticks_until_scrub_step(&self) -> Option<u32> {
        self.next_scrub_time()
            .map(|due| duration_to_ticks(due.saturating_sub(self.scrub.now)).saturating_add(1))
    }

    /// Starts the next step, if it is due. For each tick.
    pub(in crate::node::replica) fn maybe_start_scrub_step(
        &mut self,
        now: Duration,
        host: &mut impl ReplicaHost,
    ) {
        if self.map.tables().is_empty() {
            return self.scrub.timing = None;
        }
        self.scrub.now = now;
        self.scrub.timing.get_or_insert(ScrubTiming {
            pass_ended_at: now,
            step_started_at: now,
            bytes: None,
        });
        if self.next_scrub_time().is_none_or(|due| now < due) {
            return;
        }
        self.scrub.timing.iter_mut().for_each(|pace| (pace.step_started_at, pace.bytes) = (now, None));
        self.scrub.must_recheck_suspect = false;
        let Some((table, step)) = self.next_scrub_step() else { return };
        self.scrub.running_step = Some(step);
        let range = step.from.offset..step.from.offset.saturating_add(step.bytes);
        host.start_job(BackgroundJob::Tables(TableJob::Scrub { table, range }));
    }

    fn next_scrub_step(&mut self) -> Option<(Table, ScrubStep)> {
        let named =
            |location: TableFileOffset| self.map.tables().iter().find(|table| table.name() == location.table);
        if let Some((table, from)) =
            self.scrub.mark.suspect.and_then(|location| Some((named(location)?, location)))
        {
            return Some((table.clone(), ScrubStep { from, bytes: 1, is_recheck: true }));
        }
        // Until the replaced table is unlinked, a restart may still begin with it.
        let tables = &self.tables;
        self.scrub
            .mark
            .suspect
            .take_if(|_| !(tables.awaits_snapshot_record() || tables.wants_sweep || tables.is_sweeping));
        self.end_scrub_pass_if_complete();
        let (mark, tables) = (&mut self.scrub.mark, self.map.tables());
        if mark.through_index == 0 {
            *mark = ScrubResumeMark {
                through_index: tables.last()?.name().through,
                suspect: mark.suspect,
                ..ScrubResumeMark::default()
            };
        }
        let (table, offset) = mark.next_position_in(tables)?;
        let bytes = self.tables.sizes.scrub_bytes.min(table.file_bytes() - offset);
        Some((
            table.clone(),
            ScrubStep { from: TableFileOffset { table: table.name(), offset }, bytes, is_recheck: false },
        ))
    }

    fn end_scrub_pass_if_complete(&mut self) {
        let TableScrubState { mark, now, timing, .. } = &mut self.scrub;
        if mark.through_index > 0 && mark.next_position_in(self.map.tables()).is_none() {
            sometimes!("a scrub completed a pass");
            mark.through_index = 0;
            timing.iter_mut().for_each(|timing| timing.pass_ended_at = *now);
            self.counters.scrub_passes += 1;
            // A step reads an open file. A sweep notices if its name is gone.
            self.tables.wants_sweep = true;
        }
    }

    pub(super) fn on_scrub_step_finished(
        &mut self,
        result: Result<(), TableError>,
        host: &mut impl ReplicaHost,
    ) {
        let Some(ScrubStep { from, bytes, is_recheck }) = self.scrub.running_step.take() else { return };
        match result {
            Ok(()) if is_recheck => {
                if self.scrub.mark.suspect.take_if(|suspect| *suspect == from).is_some() {
                    self.clear_damage_after_intact_reread(host);
                }
            }
            Ok(()) => {
                self.scrub.mark.next = TableFileOffset { offset: from.offset + bytes, ..from };
                self.scrub.timing.iter_mut().for_each(|pace| pace.bytes = Some(bytes));
                self.counters.scrubbed_bytes += bytes;
                self.end_scrub_pass_if_complete();
            }
            Err(error) => {
                return match TableDamage::from_read_error(&error) {
                    Some(damage) => {
                        sometimes!("a scrub found damage");
                        _ = self.record_damage_if_table_is_live(damage, host);
                    }
                    None => {
                        tracing::warn!(error = chain(&error), "a table could not be scrubbed; trying again")
                    }
                };
            }
        }
        self.store_scrub_mark(host);
    }

    /// Has a restart look at this block first.
    pub(super) fn mark_block_suspect(&mut self, location: TableFileOffset, host: &mut impl ReplicaHost) {
        self.scrub.mark.suspect = Some(location);
        self.scrub.timing.iter_mut().for_each(|pace| pace.step_started_at = self.scrub.now);
        self.store_scrub_mark(host);
    }

    fn store_scrub_mark(&self, host: &mut impl ReplicaHost) {
        let _only_repeats_steps_if_lost = host.store_state_file(StateFileWrite::Scrub(self.scrub.mark));
    }
}

/// The part of `period` that `bytes` are of `total`.
fn share_of_period(period: Duration, bytes: u64, total: u64) -> Duration {
    let micros = period.as_micros().saturating_mul(bytes.into()) / u128::from(total.max(bytes).max(1));
    Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
}
