//! An attempt: one execution of one map or reduce task, on its own thread.
//!
//! - A map attempt feeds a part of an input file to the program, sorts the output, and writes one file for each reduce
//!   task.
//! - A reduce attempt merges its file from every map task, feeds the pairs to the program, and writes one result file.
//!
//! Several attempts at the same task may run at once, so each writes its fsynced files under temporary names that
//! contain its number. An attempt never touches the replicated map. That is left to the *worker*, the process that has
//! claimed the task and started the attempt. If the attempt is the first to finish, the worker *commits* it by marking
//! the task as done, and gives its files their final names.
//!
//! The *program* is the user's map and reduce code, and the *work folder* holds all of a job's files except its
//! results.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;

use super::control::TaskAttemptControl;
use super::digest::digest_of_file;
use super::error::Error;
use super::input::InputSplit;
use super::layout::{JobPaths, sync_folder};
use super::merge::{ListOpener, SortedListMerge};
use super::program::Program;
use super::record::{TaskId, TaskKind};
use super::sorted::SortedListReader;
use super::sorter::MapOutputSorter;
use super::{commands, library};

/// Everything that a thread needs to execute one task.
pub(super) struct TaskAttempt {
    pub(super) task: TaskId,
    /// The attempt's number: the version that the task's key in the replicated map got when the worker claimed the
    /// task. No other attempt has this number.
    pub(super) number: u64,
    /// The part of an input file that each map task reads, indexed by task number.
    pub(super) parts: Arc<Vec<InputSplit>>,
    /// The number of each map task's committed attempt, indexed by task number. Empty until all map tasks are done.
    pub(super) committed_map_attempts: Arc<Vec<u64>>,
    pub(super) program: Program,
    pub(super) paths: JobPaths,
    /// The job's number of reduce tasks.
    pub(super) reducers: u32,
    pub(super) limits: TaskAttemptLimits,
    /// The progress counter and the stop switch that this attempt shares with its worker.
    pub(super) control: Arc<TaskAttemptControl>,
}

/// The resource limits of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct TaskAttemptLimits {
    /// The memory for sorting, in bytes.
    pub(super) memory: usize,
    /// The number of files that a merge may read at once.
    pub(super) open_files: usize,
}

/// Why an attempt did not succeed.
#[derive(Debug)]
pub(super) enum TaskAttemptFailure {
    /// The program failed, with this error output. The failure counts toward the task's limit of tries.
    Program(String),
    /// This machine cannot run the task. The worker leaves the job, and other workers continue.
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
    /// Runs the task. On success its files are durable; otherwise they are removed. Returns the digest of a reduce
    /// task's result, and an empty text for a map task.
    pub(super) fn run(&self) -> Result<String, TaskAttemptFailure> {
        let mut result = match catch_unwind(AssertUnwindSafe(|| self.run_and_sync())) {
            Ok(result) => result,
            Err(panic) => Err(TaskAttemptFailure::Program(panic_message(&*panic))),
        };

        // Stopping an attempt kills its command, which must not count as a failure of the program.
        if self.control.is_stopped() {
            result = Err(TaskAttemptFailure::Stopped);
        }

        if result.is_err() {
            self.paths.remove_attempt_files(self.number);
        }
        result
    }

    /// Runs the task, and then syncs the work folder so that the names of the new files are durable too.
    fn run_and_sync(&self) -> Result<String, TaskAttemptFailure> {
        let digest = match self.task.kind {
            TaskKind::Map => self.run_map(self.task.number).map(|()| String::new())?,
            TaskKind::Reduce => {
                self.run_reduce()?;
                let path = self.paths.attempt_result_file(self.task.number, self.number);
                digest_of_file(&path).map_err(Error::io_error_mapper("read", &path))?
            }
        };
        sync_folder(&self.paths.work)?;
        Ok(digest)
    }

    /// Runs the map task with the number `map`. A reduce attempt also calls this, to recreate lost map output.
    fn run_map(&self, map: u32) -> Result<(), TaskAttemptFailure> {
        let scratch = |number| self.scratch_path(number);
        let mut sorter = MapOutputSorter::new(self.reducers, self.limits.memory, &scratch, &self.control);

        let part = self.parts.get(map as usize);
        let part = part.ok_or_else(|| Error::Damaged(format!("the job has no file for map {map}")))?;

        // If the input file has changed, other workers would most likely see the same. So that counts as a failure of
        // the task and not of this machine.
        let check = || {
            part.check(&self.paths.dir).map_err(|error| match error {
                Error::Refused(change) => TaskAttemptFailure::Program(self.paths.with_remedy(&change)),
                error => error.into(),
            })
        };
        let stamp = check()?;
        let mapped = self.map_part(part, &mut sorter);
        if check()? != stamp {
            return Err(TaskAttemptFailure::Program(format!(
                "{} was changed while it was read",
                part.name()
            )));
        }
        mapped?;

        let path_of = |reduce| self.paths.attempt_map_output(map, reduce, self.number);
        Ok(sorter.finish(self.limits.open_files, path_of)?)
    }

    /// Feeds `part` to the map program, and its output to `sorter`.
    fn map_part(
        &self,
        part: &InputSplit,
        sorter: &mut MapOutputSorter<'_>,
    ) -> Result<(), TaskAttemptFailure> {
        // A part in which no line starts needs no program, but still gets its empty output files.
        let Some(lines) = part.open(&self.paths.dir)? else { return Ok(()) };
        match &self.program {
            Program::Commands { map, .. } => {
                commands::run_map_command(map, part, lines, &self.paths.dir, &self.control, sorter)
            }
            Program::Library(program) => {
                library::run_map_function(&**program, part.name(), lines, &self.control, sorter)
            }
        }
    }

    /// Runs the reduce task. If map output is unreadable, reruns those map tasks and tries once more.
    fn run_reduce(&self) -> Result<(), TaskAttemptFailure> {
        // Only a failure to read can come from lost map output.
        let reduced = self.run_reduce_without_retry();
        let has_read_failed = matches!(
            reduced,
            Err(TaskAttemptFailure::Local(Error::Damaged(_) | Error::File { what: "read", .. }))
        );
        if !has_read_failed {
            return reduced;
        }

        let lost: Vec<u32> =
            self.all_map_task_numbers().filter(|map| !self.is_map_output_intact(*map)).collect();
        // A missing work folder means that the job is over, and another worker has cleaned up.
        if lost.is_empty() || !self.paths.work.exists() {
            return reduced;
        }

        // These map tasks are already marked as done, so their new output needs no commit, and gets its final names at
        // once.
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
        0..self.committed_map_attempts.len() as u32
    }

    /// Returns a function that opens the output of map task `map` for this reduce task. The file may still have its
    /// temporary name, which contains the number of the committed attempt.
    fn map_output_opener(&self, map: u32) -> ListOpener<'_> {
        let attempt = self.committed_map_attempts.get(map as usize).copied().unwrap_or_default();
        Box::new(move || {
            let (file, path) = self.paths.open_map_output(map, self.task.number, attempt)?;
            SortedListReader::open(file, path, 0)
        })
    }

    /// Returns whether the output of map task `map` for this reduce task can be read to its end.
    fn is_map_output_intact(&self, map: u32) -> bool {
        let read = || -> Result<(), Error> {
            let mut pairs = self.merge_map_outputs(map..map + 1)?;
            while pairs.next_counted_pair()?.is_some() {}
            Ok(())
        };
        read().is_ok()
    }

    /// Opens the output of the map tasks `maps` for this reduce task, as one sorted sequence.
    fn merge_map_outputs(&self, maps: std::ops::Range<u32>) -> Result<SortedListMerge<'_>, Error> {
        let lists = maps.map(|map| self.map_output_opener(map));
        SortedListMerge::new(&self.control, lists, self.limits.open_files, |number| self.scratch_path(number))
    }

    /// Feeds the merged output of all map tasks to the reduce program, and writes the result under its temporary name.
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

    /// Returns the path of this attempt's scratch file `number`, for sorting or merging. The name contains the
    /// attempt's number, so the file is removed with the attempt's other files.
    fn scratch_path(&self, number: usize) -> PathBuf {
        let kind = self.task.kind.name();
        self.paths.work.join(format!("{kind}-{}.{}.{number}", self.task.number, self.number))
    }
}

/// Returns the error output that is recorded for a program that has panicked.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("it panicked: {}", message.unwrap_or("no message"))
}
