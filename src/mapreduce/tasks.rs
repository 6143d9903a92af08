//! This process's view of a job's tasks of one kind, and the choice of the next task. Pure: time is passed in.
//!
//! Workers never compare clocks. A worker may take over a running task once it has *observed* the task's version unchanged for
//! the task timeout. Time during which the worker does not poll the map does not count.

use std::time::Duration;

use super::record::{TaskRecord, TaskState};

/// One poll adds at most the task timeout divided by this to the observed time. A worker that has not polled for long has no
/// evidence that others were silent; yet if every poll is slow, this many polls still suffice.
const POLLS_PER_TIMEOUT_MIN: u32 = 4;

/// The tasks of one kind, by number.
#[derive(Debug)]
pub(super) struct PhaseTaskTable {
    known: Vec<ObservedTask>,
    /// All tasks below this number are done.
    first_open: usize,
    /// No task from this number on is known to have a key.
    end: usize,
    /// When the latest poll of the map began.
    last_poll: Duration,
    /// The total observed time up to that poll.
    observed: Duration,
}

/// A task as it was last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedTask {
    /// 0 if the task has no key because it was never claimed.
    pub(super) version: u64,
    /// The observed time at which this version was first seen.
    since: Duration,
    pub(super) task: TaskRecord,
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
    pub(super) fn new(count: u32) -> Self {
        let known = vec![ObservedTask::default(); count as usize];
        Self { known, first_open: 0, end: 0, last_poll: Duration::ZERO, observed: Duration::ZERO }
    }

    /// Records a task's state as read from the map. Returns whether it is newer than the known state.
    pub(super) fn record_state(&mut self, number: u32, version: u64, task: TaskRecord) -> bool {
        let number = number as usize;
        let Some(known) = self.known.get_mut(number) else { return false };
        // A response may be stale, and done is final.
        let is_news = version > known.version && !known.task.is_done();
        if is_news {
            *known = ObservedTask { version, since: self.observed, task };
        }
        self.end = self.end.max(number + 1);
        while self.known.get(self.first_open).is_some_and(|known| known.task.is_done()) {
            self.first_open += 1;
        }
        is_news
    }

    /// Advances the observed time. Call it before each poll of the map.
    pub(super) fn advance_observed_time(&mut self, now: Duration, timeout: Duration) {
        self.observed += now.saturating_sub(self.last_poll).min(timeout / POLLS_PER_TIMEOUT_MIN);
        self.last_poll = now;
    }

    /// Makes all running tasks claimable immediately, because their workers are known to be dead.
    pub(super) fn mark_running_as_waiting(&mut self) {
        for known in
            self.known.iter_mut().filter(|known| matches!(known.task.state, TaskState::Running { .. }))
        {
            known.task.state = TaskState::Waiting;
        }
    }

    /// The task to claim next: a waiting task, or else one whose worker has timed out. A task that `failed_here` is left to other
    /// workers for the duration `left`.
    pub(super) fn next_claimable(
        &self,
        timeout: Duration,
        left: Duration,
        failed_here: impl Fn(&TaskRecord) -> bool,
    ) -> Option<(u32, &ObservedTask)> {
        let waits = |known: &ObservedTask| {
            known.task.state == TaskState::Waiting
                && (self.observed.saturating_sub(known.since) >= left || !failed_here(&known.task))
        };
        let silent = |known: &ObservedTask| {
            matches!(known.task.state, TaskState::Running { .. })
                && self.observed.saturating_sub(known.since) >= timeout
        };
        self.find_unfinished(waits).or_else(|| self.find_unfinished(silent))
    }

    fn find_unfinished(&self, wanted: impl Fn(&ObservedTask) -> bool) -> Option<(u32, &ObservedTask)> {
        let open = self.known.iter().enumerate().skip(self.first_open);
        open.map(|(number, known)| (number as u32, known)).find(|(_, known)| wanted(known))
    }

    pub(super) fn get(&self, number: u32) -> ObservedTask {
        self.known.get(number as usize).cloned().unwrap_or_default()
    }

    /// The running tasks, whose keys must be polled for changes.
    pub(super) fn running_tasks(&self) -> Vec<u32> {
        let open = self.known.iter().enumerate().skip(self.first_open);
        open.filter(|(_, known)| matches!(known.task.state, TaskState::Running { .. }))
            .map(|(number, _)| number as u32)
            .collect()
    }

    /// The task number from which to scan for new keys.
    pub(super) fn first_unseen_number(&self) -> u32 {
        self.end as u32
    }

    pub(super) fn all_done(&self) -> bool {
        self.first_open == self.known.len()
    }

    /// The committed attempt of each task; 0 for a task that is not done.
    pub(super) fn committed_attempts(&self) -> Vec<u64> {
        let attempt = |known: &ObservedTask| match known.task.state {
            TaskState::Done { attempt, .. } => attempt,
            TaskState::Waiting | TaskState::Running { .. } => 0,
        };
        self.known.iter().map(attempt).collect()
    }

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
