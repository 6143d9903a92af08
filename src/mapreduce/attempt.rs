//! One attempt at one task, on its own thread. It reads the task's input and writes complete, fsynced files named with the
//! attempt number. The worker then decides whether that output is committed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;

use super::control::TaskAttemptControl;
use super::error::Error;
use super::input::InputSplit;
use super::layout::{JobPaths, sync_folder};
use super::merge::{ListOpener, SortedListMerge};
use super::program::Program;
use super::record::{TaskId, TaskKind};
use super::sorted::SortedListReader;
use super::sorter::MapOutputSorter;
use super::{commands, library};

pub(super) struct TaskAttempt {
    pub(super) task: TaskId,
    /// The version of the task's key when it was claimed, which is unique to this attempt.
    pub(super) number: u64,
    /// The input of every map task and, once all are done, the committed attempt of each.
    pub(super) parts: Arc<Vec<InputSplit>>,
    pub(super) maps: Arc<Vec<u64>>,
    pub(super) program: Program,
    pub(super) paths: JobPaths,
    pub(super) reducers: u32,
    pub(super) limits: TaskAttemptLimits,
    pub(super) control: Arc<TaskAttemptControl>,
}

/// The resource limits of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct TaskAttemptLimits {
    pub(super) memory: usize,
    pub(super) open_files: usize,
}

/// Why an attempt did not succeed.
#[derive(Debug)]
pub(super) enum TaskAttemptFailure {
    /// The program failed, with this error output.
    Program(String),
    /// A local error: this machine cannot run the task.
    Local(Error),
    /// The attempt was told to stop.
    Stopped,
}

impl From<Error> for TaskAttemptFailure {
    fn from(error: Error) -> Self {
        Self::Local(error)
    }
}

impl TaskAttempt {
    /// Runs the task. On success its files are durable; otherwise they are removed.
    pub(super) fn run(&self) -> Result<(), TaskAttemptFailure> {
        let result = catch_unwind(AssertUnwindSafe(|| self.run_and_sync()));
        let result = result.unwrap_or_else(|panic| Err(TaskAttemptFailure::Program(panic_message(&*panic))));
        let result = if self.control.is_stopped() { Err(TaskAttemptFailure::Stopped) } else { result };
        if result.is_err() {
            self.paths.remove_attempt_files(self.number);
        }
        result
    }

    fn run_and_sync(&self) -> Result<(), TaskAttemptFailure> {
        match self.task.kind {
            TaskKind::Map => self.run_map(self.task.number)?,
            TaskKind::Reduce => self.run_reduce()?,
        }
        Ok(sync_folder(&self.paths.work)?)
    }

    fn run_map(&self, map: u32) -> Result<(), TaskAttemptFailure> {
        let scratch = |number| self.scratch_path(number);
        let mut sorter = MapOutputSorter::new(self.reducers, self.limits.memory, &scratch, &self.control);
        let part = self.parts.get(map as usize);
        let part = part.ok_or_else(|| Error::Damaged(format!("the job has no file for map {map}")))?;
        let lines = part.open(&self.paths.dir).map_err(|error| match error {
            // The input file has changed. Other workers see that too, unless this machine has a different copy.
            Error::Refused(message) => TaskAttemptFailure::Program(format!(
                "{message}. Put it back, or, {}",
                self.paths.restart_instructions()
            )),
            error => error.into(),
        })?;
        if let Some(lines) = lines {
            match &self.program {
                Program::Commands { map, .. } => {
                    commands::run_map_command(map, part, lines, &self.paths.dir, &self.control, &mut sorter)?;
                }
                Program::Library(program) => {
                    library::run_map_function(&**program, &part.name, lines, &self.control, &mut sorter)?
                }
            }
        }
        let path_of = |reduce| self.paths.attempt_map_output(map, reduce, self.number);
        Ok(sorter.finish(self.limits.open_files, path_of)?)
    }

    /// Runs the reduce task. If map output is unreadable, reruns those map tasks and tries once more.
    fn run_reduce(&self) -> Result<(), TaskAttemptFailure> {
        let reduced = self.run_reduce_without_retry();
        let Err(TaskAttemptFailure::Local(Error::Damaged(_) | Error::File { what: "read", .. })) = reduced
        else {
            return reduced;
        };
        let lost: Vec<u32> =
            self.all_map_task_numbers().filter(|map| !self.is_map_output_intact(*map)).collect();
        // A missing work directory means that the job is over.
        if lost.is_empty() || !self.paths.work.exists() {
            return reduced;
        }
        for map in lost {
            tracing::warn!(map, "map output is lost or damaged: running the map task again");
            self.run_map(map)?;
            self.paths.rename_committed_files(
                TaskId { kind: TaskKind::Map, number: map },
                self.number,
                self.reducers,
            )?;
        }
        self.run_reduce_without_retry()
    }

    fn all_map_task_numbers(&self) -> std::ops::Range<u32> {
        0..self.maps.len() as u32
    }

    /// The output of a map task for this reduce task.
    fn map_output_opener(&self, map: u32) -> ListOpener<'_> {
        let attempt = self.maps.get(map as usize).copied().unwrap_or_default();
        Box::new(move || {
            let (file, path) = self.paths.open_map_output(map, self.task.number, attempt)?;
            SortedListReader::open(file, path, 0)
        })
    }

    fn is_map_output_intact(&self, map: u32) -> bool {
        let read = || -> Result<(), Error> {
            let mut part = self.merge_map_outputs(map..map + 1)?;
            while part.next_counted_pair()?.is_some() {}
            Ok(())
        };
        read().is_ok()
    }

    fn merge_map_outputs(&self, maps: std::ops::Range<u32>) -> Result<SortedListMerge<'_>, Error> {
        let parts = maps.map(|map| self.map_output_opener(map));
        SortedListMerge::new(&self.control, parts, self.limits.open_files, |number| self.scratch_path(number))
    }

    fn run_reduce_without_retry(&self) -> Result<(), TaskAttemptFailure> {
        let merge = self.merge_map_outputs(self.all_map_task_numbers())?;
        let path = self.paths.attempt_result_file(self.task.number, self.number);
        match &self.program {
            Program::Commands { reduce, .. } => {
                commands::run_reduce_command(reduce, merge, &path, &self.paths.dir, &self.control)
            }
            Program::Library(program) => library::run_reduce_function(&**program, merge, &path),
        }
    }

    /// The path of a spill file. Like every file of an attempt, its name contains the attempt number.
    fn scratch_path(&self, number: usize) -> PathBuf {
        let kind = self.task.kind.name();
        self.paths.work.join(format!("{kind}-{}.{}.{number}", self.task.number, self.number))
    }
}

/// The message of a panic.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("it panicked: {}", message.unwrap_or("no message"))
}
