//! One worker's view of a job's map tasks or reduce tasks, and the choice of the task to claim next.
//!
//! Each task has a key in the replicated map. The worker polls those keys and records them in a [`PhaseTaskTable`].
//! This module does no I/O and reads no clock.
//!
//! A worker that runs a task keeps rewriting the task's key, which raises the key's version. If the version stays the
//! same for the *task timeout*, the task may be taken over. Workers never compare clocks: each measures the timeout in
//! its own *observed time*, which advances only while the worker polls. For example, with a timeout of 10 s, a worker
//! that was cut off for a minute adds only 2.5 s. The other workers may have been unable to write during that minute
//! too.

use std::time::Duration;

use super::record::{TaskRecord, TaskState};

/// The least number of polls that must find a task unchanged before the task times out. One poll adds at most the task
/// timeout divided by this number to the observed time.
///
/// A worker that has not polled for a long time has no evidence that the others were silent. Yet on a machine where
/// every poll is slow, this many polls still detect a dead worker.
const POLLS_PER_TIMEOUT_MIN: u32 = 4;

/// The last known state of all tasks of one kind (map or reduce).
#[derive(Debug)]
pub(super) struct PhaseTaskTable {
    /// The tasks, indexed by task number.
    known: Vec<ObservedTask>,
    /// The number of the first task that is not done, or the number of tasks if all are done.
    first_unfinished: usize,
    /// One more than the highest task number for which a key has been seen.
    first_unseen: usize,
    /// When the latest poll of the replicated map began, measured from the worker's start.
    last_poll: Duration,
    /// The observed time at the latest poll.
    observed_time: Duration,
}

/// A task as it was last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedTask {
    /// The version of the task's key, or 0 if the task has no key because it was never claimed.
    pub(super) version: u64,
    /// The observed time at which this version was first seen.
    since: Duration,
    /// The value of the task's key at this version.
    pub(super) task: TaskRecord,
}

impl ObservedTask {
    fn is_running(&self) -> bool {
        matches!(self.task.state, TaskState::Running { .. })
    }
}

/// Task counts by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tally {
    /// The total number of tasks.
    pub all: u32,
    /// Finished tasks, which are never repeated.
    pub done: u32,
    /// Tasks assigned to a worker.
    pub under_way: u32,
    /// The number of reassignments, after a worker timed out or a program failed.
    pub given_again: u32,
}

impl PhaseTaskTable {
    /// Returns a table of `count` tasks, all of which are waiting.
    pub(super) fn new(count: u32) -> Self {
        let known = vec![ObservedTask::default(); count as usize];
        Self {
            known,
            first_unfinished: 0,
            first_unseen: 0,
            last_poll: Duration::ZERO,
            observed_time: Duration::ZERO,
        }
    }

    /// Records that the key of task `number` holds `task` at `version`. Returns whether the table has changed, which is
    /// not the case if the version is not newer or the task is already done.
    pub(super) fn record_state(&mut self, number: u32, version: u64, task: TaskRecord) -> bool {
        let number = number as usize;
        let Some(known) = self.known.get_mut(number) else { return false };

        // A response may be stale, and a task that is done stays done.
        let has_changed = version > known.version && !known.task.is_done();
        if has_changed {
            *known = ObservedTask { version, since: self.observed_time, task };
        }

        self.first_unseen = self.first_unseen.max(number + 1);
        while self.known.get(self.first_unfinished).is_some_and(|known| known.task.is_done()) {
            self.first_unfinished += 1;
        }

        has_changed
    }

    /// Advances the observed time by the time since the last poll, up to a fraction of the task `timeout`. The worker
    /// calls this before each poll.
    pub(super) fn advance_observed_time(&mut self, now: Duration, timeout: Duration) {
        self.observed_time += now.saturating_sub(self.last_poll).min(timeout / POLLS_PER_TIMEOUT_MIN);
        self.last_poll = now;
    }

    /// Makes all running tasks claimable immediately, because their workers are known to be dead.
    pub(super) fn mark_running_as_waiting(&mut self) {
        for known in &mut self.known {
            if known.is_running() {
                known.task.state = TaskState::Waiting;
            }
        }
    }

    /// Returns the number and the state of the task to claim next: the first waiting task, or else the first running
    /// task whose key has not changed for `timeout`.
    ///
    /// `failed_here` tells whether a task last failed in this process. Such a task is left to other workers until it
    /// has waited for the duration `retry_delay`.
    pub(super) fn next_claimable(
        &self,
        timeout: Duration,
        retry_delay: Duration,
        failed_here: impl Fn(&TaskRecord) -> bool,
    ) -> Option<(u32, &ObservedTask)> {
        let waiting = self.find_unfinished(|known| {
            let is_waiting = known.task.state == TaskState::Waiting;
            is_waiting && (self.unchanged_for(known) >= retry_delay || !failed_here(&known.task))
        });
        if waiting.is_some() {
            return waiting;
        }

        self.find_unfinished(|known| known.is_running() && self.unchanged_for(known) >= timeout)
    }

    /// Returns the observed time for which a task's key has had its current version.
    fn unchanged_for(&self, known: &ObservedTask) -> Duration {
        self.observed_time.saturating_sub(known.since)
    }

    /// Returns the number and the state of the first task that is `wanted`, skipping the finished tasks at the start of
    /// the table.
    fn find_unfinished(&self, wanted: impl Fn(&ObservedTask) -> bool) -> Option<(u32, &ObservedTask)> {
        let candidates = self.known.iter().enumerate().skip(self.first_unfinished);
        candidates.map(|(number, known)| (number as u32, known)).find(|(_, known)| wanted(known))
    }

    /// Returns a copy of the last known state of task `number`.
    pub(super) fn get(&self, number: u32) -> ObservedTask {
        self.known.get(number as usize).cloned().unwrap_or_default()
    }

    /// Returns the numbers of the running tasks, whose keys must be polled for changes.
    pub(super) fn running_tasks(&self) -> Vec<u32> {
        let candidates = self.known.iter().enumerate().skip(self.first_unfinished);
        candidates.filter(|(_, known)| known.is_running()).map(|(number, _)| number as u32).collect()
    }

    /// Returns the task number from which to scan for new keys.
    pub(super) fn first_unseen_number(&self) -> u32 {
        self.first_unseen as u32
    }

    pub(super) fn all_done(&self) -> bool {
        self.first_unfinished == self.known.len()
    }

    /// Returns the number of each task's committed attempt, which is the execution whose output counts. The number is 0
    /// for a task that is not done.
    pub(super) fn committed_attempts(&self) -> Vec<u64> {
        let attempt = |known: &ObservedTask| match known.task.state {
            TaskState::Done { attempt, .. } => attempt,
            TaskState::Waiting | TaskState::Running { .. } => 0,
        };
        self.known.iter().map(attempt).collect()
    }

    /// Returns the digest of each task's result.
    pub(super) fn digests(&self) -> Vec<String> {
        self.known.iter().map(|known| known.task.digest.clone()).collect()
    }

    /// Counts the tasks in each state, and their reassignments.
    pub(super) fn counts_by_state(&self) -> Tally {
        let mut tally = Tally { all: self.known.len() as u32, ..Tally::default() };
        for ObservedTask { task, .. } in &self.known {
            match task.state {
                TaskState::Waiting => {}
                TaskState::Running { .. } => tally.under_way += 1,
                TaskState::Done { .. } => tally.done += 1,
            }
            tally.given_again += task.assignments.saturating_sub(1);
        }
        tally
    }

    /// Returns the sum of the program failures that the tasks' records hold.
    pub(super) fn failure_count(&self) -> u32 {
        self.known.iter().map(|known| known.task.failed).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK_TIMEOUT: Duration = Duration::from_secs(10);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Polls every second from `from` to `to`, without seeing a change.
    fn poll_every_second(tasks: &mut PhaseTaskTable, from: u64, to: u64) {
        for now in from..=to {
            tasks.advance_observed_time(seconds(now), TASK_TIMEOUT);
        }
    }

    fn next_task_number(tasks: &PhaseTaskTable) -> Option<u32> {
        tasks.next_claimable(TASK_TIMEOUT, Duration::ZERO, |_| false).map(|(number, _)| number)
    }

    #[test]
    fn waiting_tasks_are_claimed_in_order_and_a_done_task_stays_done() {
        let mut tasks = PhaseTaskTable::new(3);
        assert_eq!(next_task_number(&tasks), Some(0));
        let taken = TaskRecord::default().claimed_by("a");
        tasks.record_state(0, 5, taken.clone());
        assert_eq!(next_task_number(&tasks), Some(1));
        let done = TaskRecord { state: TaskState::Done { by: "a".into(), attempt: 5 }, ..taken.clone() };
        tasks.record_state(0, 9, done);
        tasks.record_state(0, 12, taken.clone());
        tasks.record_state(2, 7, taken);
        assert_eq!(
            (tasks.committed_attempts(), tasks.running_tasks(), tasks.first_unseen_number()),
            (vec![5, 0, 0], vec![2], 3)
        );
        assert_eq!(next_task_number(&tasks), Some(1));
        assert!(!tasks.all_done());
        assert_eq!(tasks.counts_by_state(), Tally { all: 3, done: 1, under_way: 1, given_again: 0 });
    }

    #[test]
    fn a_worker_keeps_its_task_while_it_sends_heartbeats_and_loses_it_after_the_timeout() {
        let mut tasks = PhaseTaskTable::new(1);
        let taken = TaskRecord::default().claimed_by("a");
        poll_every_second(&mut tasks, 0, 3);
        tasks.record_state(0, 5, taken.clone());
        poll_every_second(&mut tasks, 4, 12);
        assert_eq!(next_task_number(&tasks), None);
        let asked = TaskRecord { state: TaskState::Running { by: "a".into(), beat: 1 }, ..taken };
        tasks.record_state(0, 6, asked);
        poll_every_second(&mut tasks, 13, 21);
        assert_eq!(next_task_number(&tasks), None);
        poll_every_second(&mut tasks, 22, 22);
        assert_eq!(next_task_number(&tasks), Some(0));
    }

    /// The map was unreachable, or this process was paused, so heartbeats could not be sent or seen.
    #[test]
    fn time_without_polls_does_not_count_toward_another_workers_task_timeout() {
        let mut tasks = PhaseTaskTable::new(1);
        poll_every_second(&mut tasks, 0, 1);
        tasks.record_state(0, 5, TaskRecord::default().claimed_by("a"));
        poll_every_second(&mut tasks, 100, 107);
        assert_eq!(next_task_number(&tasks), None);
        poll_every_second(&mut tasks, 108, 108);
        assert_eq!(next_task_number(&tasks), Some(0));
    }

    /// On a machine so busy that every poll is slow, a dead worker is still detected.
    #[test]
    fn a_dead_workers_task_times_out_even_if_polls_are_slow() {
        let mut tasks = PhaseTaskTable::new(1);
        tasks.record_state(0, 5, TaskRecord::default().claimed_by("a"));
        for now in [8, 16, 24] {
            tasks.advance_observed_time(seconds(now), TASK_TIMEOUT);
            assert_eq!(next_task_number(&tasks), None);
        }
        tasks.advance_observed_time(seconds(32), TASK_TIMEOUT);
        assert_eq!(next_task_number(&tasks), Some(0));
    }

    #[test]
    fn a_task_that_failed_on_this_worker_is_left_to_other_workers_for_a_while() {
        let mut tasks = PhaseTaskTable::new(2);
        let next = |tasks: &PhaseTaskTable| {
            let failed_here = |task: &TaskRecord| task.failed_by == "a";
            tasks.next_claimable(TASK_TIMEOUT, seconds(5), failed_here).map(|(number, _)| number)
        };
        tasks.record_state(0, 5, TaskRecord::default().claimed_by("a").after_failure("a", 0, "no".into()));
        assert_eq!(next(&tasks), Some(1));
        tasks.record_state(1, 6, TaskRecord::default().claimed_by("b"));
        poll_every_second(&mut tasks, 0, 4);
        assert_eq!(next(&tasks), None);
        poll_every_second(&mut tasks, 5, 5);
        assert_eq!(next(&tasks), Some(0));
    }

    #[test]
    fn tasks_of_workers_known_to_be_dead_are_claimable_without_a_timeout() {
        let mut tasks = PhaseTaskTable::new(1);
        tasks.record_state(0, 5, TaskRecord::default().claimed_by("a"));
        tasks.mark_running_as_waiting();
        let (number, known) = tasks.next_claimable(TASK_TIMEOUT, Duration::ZERO, |_| false).unwrap();
        assert_eq!((number, known.version, known.task.assignments), (0, 5, 1));
    }
}
