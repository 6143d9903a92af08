//! Checks what the processes of `raftmap torture --shared` have seen.
//!
//! In that test several *workers* use one map. One of the workers is the [host](raftmap::hosting::sharing). The test
//! runs in *cycles*, each with new workers that are all killed at its end. The map has three types of counters:
//!
//! - Each worker has its own counter, which is deleted after the cycle.
//! - The *sum* is shared. Each transaction of a worker adds 1 to the worker's counter, to the sum, and to
//!   the sum's *twin*. A read that finds one of the two must find at least as much in the other afterwards.
//! - The *command counter* is raised only by `raftmap add` commands, one at a time.
//!
//! A write that is lost or applied twice therefore shows as a counter that does not rise by exactly 1, and a torn
//! transaction shows as a sum that differs from the workers' counters. The workers also compete for a lock, and no two
//! *holds* of the lock may overlap in time.
//!
//! For example, if a cycle starts with the sum 100, and two workers count to 7 and 5, the sum must end at 112. Each of
//! the sums from 101 to 112 may have been returned by only one transaction.
//!
//! The workers report each [`Observation`] as a line of JSON. [`Checks`] checks most observations as they arrive, and
//! the rest at the end of the cycle.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap::Clerk;
use serde::{Deserialize, Serialize};

/// The key of the sum, to which all workers add.
pub(super) const SUM_KEY: &str = "sum";
/// The key that has the same value as the sum in every state.
pub(super) const TWIN_KEY: &str = "twin";
/// The key of the command counter, to which only `raftmap add` adds.
pub(super) const COMMAND_COUNTER_KEY: &str = "commands";
/// The prefix of each [`counter_key`].
pub(super) const WORKER_PREFIX: &str = "worker/";
/// The most problems whose messages are kept. Further problems are only counted.
const PROBLEMS_KEPT_MAX: usize = 20;

/// Returns the key of the counter of the worker with this number.
pub(super) fn counter_key(worker: u64) -> String {
    format!("{WORKER_PREFIX}{worker}")
}

/// Reads a counter. Returns 0 if the key is absent, and -1 if its value is not a number.
pub(super) async fn read_counter(map: &Clerk, key: &str) -> raftmap::Result<i64> {
    let parse = |value: &[u8]| str::from_utf8(value).ok()?.parse().ok();
    Ok(map.get(key).await?.map_or(0, |found| parse(&found.value).unwrap_or(-1)))
}

/// What a worker or its forked child reports. Each line of output has the worker's number and one observation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Observation {
    /// A transaction has raised the sum to `sum`, and was acknowledged before the time `at`. Reads after the transaction
    /// have found `own` in the worker's counter, and `read` in the sum.
    Added { sum: i64, at: u64, own: i64, read: i64 },
    /// A read that began after the time `at` has found `sum`. `view_reads` reads since the last such report were answered
    /// by the host's view.
    Read { sum: i64, at: u64, view_reads: u64 },
    /// The lock was certainly held with the fencing `token` from `since` to `until`, in microseconds of a clock that
    /// all processes share. A later report for the same token extends the hold.
    Held { token: u64, since: u64, until: u64 },
    /// A forked child with this process id has started, and has checked whether it inherited a file of the map.
    Forked { pid: u32 },
    /// A check or a call has failed in a forked child, whose exit code the run cannot read.
    Problem(String),
}

/// Something that must have happened at least once before a run may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// A forked child that does not use the map was still alive after another process had taken over from its killed
    /// parent.
    ChildOutlivedHost,
    /// A forked child has opened the map and written to it.
    ChildWorked,
    /// `raftmap add` has written to the map.
    CommandWrite,
    /// `raftmap get` has read from the map.
    CommandRead,
    /// `raftmap status --ready` has correctly told whether there is a host.
    CommandProbe,
    /// `raftmap export` has completed although its output was read slowly.
    SlowExport,
    /// All workers have started while an export, which had opened the map without a host, was waiting for its output to
    /// be read.
    StartBesideExport,
}

impl Event {
    pub(super) const ALL: [Self; 7] = [
        Self::ChildOutlivedHost,
        Self::ChildWorked,
        Self::CommandWrite,
        Self::CommandRead,
        Self::CommandProbe,
        Self::SlowExport,
        Self::StartBesideExport,
    ];

    /// Returns the label of this event's count in the report.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ChildOutlivedHost => "idle forks that outlived their host",
            Self::ChildWorked => "forks that worked",
            Self::CommandWrite => "commands that wrote",
            Self::CommandRead => "commands that read",
            Self::CommandProbe => "commands that probed",
            Self::SlowExport => "slow exports",
            Self::StartBesideExport => "starts beside an unread export",
        }
    }
}

/// A handle through which the tasks of a run share the [`Checks`].
#[derive(Clone, Debug, Default)]
pub(super) struct SharedChecks(Arc<Mutex<Checks>>);

impl SharedChecks {
    pub(super) fn lock(&self) -> MutexGuard<'_, Checks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The time for which a worker certainly held the lock, in microseconds of a clock that all processes share.
#[derive(Debug)]
struct Hold {
    since: u64,
    until: u64,
}

/// The state of all checks, and the problems that they have found.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The latest value of its own counter that each worker of this cycle has reported, by worker number.
    pub(super) counters: BTreeMap<u64, i64>,
    /// The sums that transactions have returned in this cycle, each with its time. No sum may be returned twice.
    sums: BTreeMap<i64, u64>,
    /// The sums that readers have found in this cycle, each with the time at which the last such read began.
    read_sums: BTreeMap<i64, u64>,
    /// The number of reads that a view has answered, in all cycles.
    pub(super) view_read_count: u64,
    /// The sum at the start of this cycle. Every sum that an earlier cycle has returned is at most this value.
    sum_before_cycle: i64,
    /// The highest sum that a write or a command has returned. No later read may find less.
    pub(super) highest_sum: i64,
    /// The process id of each forked child that has reported, by worker number, until the run removes the entry.
    pub(super) forked_pids: BTreeMap<u64, u32>,
    /// How often each event has happened.
    events: BTreeMap<Event, u64>,
    /// The holds of the lock in this cycle, by fencing token.
    holds: BTreeMap<u64, Hold>,
    /// The number of acknowledged transactions of workers, in all cycles.
    pub(super) write_count: u64,
    /// The number of holds of the lock in all completed cycles.
    pub(super) hold_count: u64,
    pub(super) job_count: u64,
    /// The messages of the first problems.
    pub(super) problems: Vec<String>,
    /// The number of all problems. The run fails unless this is 0.
    pub(super) problem_count: u64,
}

impl Checks {
    pub(super) fn add_problem(&mut self, problem: String) {
        self.problem_count += 1;
        if self.problems.len() < PROBLEMS_KEPT_MAX {
            self.problems.push(problem);
        }
    }

    /// Records and checks an observation of the worker with the number `worker`.
    pub(super) fn observe(&mut self, worker: u64, observation: Observation) {
        match observation {
            Observation::Added { sum, at, own, read } => self.observe_transaction(worker, sum, at, own, read),
            Observation::Read { sum, at, view_reads } => {
                let latest = self.read_sums.entry(sum).or_default();
                *latest = at.max(*latest);
                self.view_read_count += view_reads;
            }
            Observation::Held { token, since, until } => _ = self.holds.insert(token, Hold { since, until }),
            Observation::Forked { pid } => _ = self.forked_pids.insert(worker, pid),
            Observation::Problem(problem) => self.add_problem(format!("worker {worker}: {problem}")),
        }
    }

    /// Checks a transaction of `worker` that has returned `sum` by the time `at`. Afterwards the worker has read `own` from its counter,
    /// and `read` from the sum.
    fn observe_transaction(&mut self, worker: u64, sum: i64, at: u64, own: i64, read: i64) {
        self.write_count += 1;
        self.highest_sum = self.highest_sum.max(sum);

        let before = self.counters.insert(worker, own).unwrap_or(0);
        if own != before + 1 {
            self.add_problem(format!(
                "a write was lost or applied twice: worker {worker} counted from {before} to {own}"
            ));
        }

        if sum <= self.sum_before_cycle || self.sums.contains_key(&sum) {
            self.add_problem(format!("the sum {sum} was returned twice"));
        } else {
            self.sums.insert(sum, at);
        }

        if read < sum {
            self.add_problem(format!("worker {worker} read the sum {read} after it had written {sum}"));
        }
    }

    /// Records that `event` has happened once more.
    pub(super) fn count(&mut self, event: Event) {
        *self.events.entry(event).or_default() += 1;
    }

    pub(super) fn count_of(&self, event: Event) -> u64 {
        self.events.get(&event).copied().unwrap_or(0)
    }

    /// Records a `raftmap add` that has returned the value `counter`, and checks that value.
    pub(super) fn observe_command_write(&mut self, counter: i64) {
        self.count(Event::CommandWrite);
        self.check_command_counter(counter);
    }

    /// Checks that the command counter equals the number of `raftmap add` commands so far. No such command may be
    /// running.
    pub(super) fn check_command_counter(&mut self, counter: i64) {
        let writes = self.count_of(Event::CommandWrite);
        if u64::try_from(counter) != Ok(writes) {
            self.add_problem(format!(
                "a command's write was lost or applied twice: {writes} of them counted to {counter}"
            ));
        }
    }

    /// Records and checks a `raftmap get` that has found `sum`. `sum_before` is the highest sum that had been
    /// acknowledged when the command started.
    pub(super) fn observe_command_read(&mut self, sum_before: i64, sum: i64) {
        self.count(Event::CommandRead);
        self.check_read_is_fresh(sum_before, sum);
    }

    /// Records and checks an export that has the given `counters`, by key. The export must show the map at a single
    /// moment, and must include `sum_before`, the highest sum that had been acknowledged when it started.
    pub(super) fn observe_export(&mut self, sum_before: i64, counters: &BTreeMap<String, i64>) {
        self.count(Event::SlowExport);
        let sum = counters.get(SUM_KEY).copied().unwrap_or(0);
        self.check_read_is_fresh(sum_before, sum);

        let of_workers = counters.iter().filter(|(key, _)| key.starts_with(WORKER_PREFIX));
        let expected = self.sum_before_cycle + of_workers.map(|(_, counter)| counter).sum::<i64>();
        if sum != expected {
            self.add_problem(format!("an export has the sum {sum}, and counters that add up to {expected}"));
        }
    }

    /// Checks that a read which found `sum` is no older than `sum_before`, and raises the sum that later reads must
    /// find.
    fn check_read_is_fresh(&mut self, sum_before: i64, sum: i64) {
        if sum < sum_before {
            self.add_problem(format!(
                "a command read the sum {sum} after {sum_before} had been acknowledged"
            ));
        }
        self.highest_sum = self.highest_sum.max(sum);
    }

    /// Adds a problem if an otherwise clean run has ended before every [`Event`] has happened.
    pub(super) fn end_run(&mut self) {
        let missing = Vec::from_iter(
            Event::ALL.into_iter().filter(|event| self.count_of(*event) == 0).map(Event::name),
        );

        if self.problem_count == 0 && !missing.is_empty() {
            self.add_problem(format!("the run has ended too early to test these: {}", missing.join(", ")));
        }
    }

    /// Checks the map at the end of a cycle, and prepares for the next cycle. All workers must have ended.
    ///
    /// `stored` has the workers' counters by worker number, and `sum` is the sum. The caller has read both after
    /// opening the map again.
    pub(super) fn end_cycle(&mut self, stored: &BTreeMap<u64, i64>, sum: i64) {
        for (worker, reported) in std::mem::take(&mut self.counters) {
            let found = stored.get(&worker).copied().unwrap_or(0);
            // One write may have been in flight when the worker ended.
            if found != reported && found != reported + 1 {
                self.add_problem(format!(
                    "worker {worker} had counted to {reported}, and the map has {found}"
                ));
            }
        }

        let expected = self.sum_before_cycle + stored.values().sum::<i64>();
        if sum != expected {
            self.add_problem(format!("the sum is {sum}, and the workers' counters add up to {expected}"));
        }
        if sum < self.highest_sum {
            self.add_problem(format!("the sum is {sum}, and {} had been seen", self.highest_sum));
        }

        self.sum_before_cycle = sum;
        self.highest_sum = sum;
        self.check_reads();
        self.check_holds();
    }

    /// Checks that no read of this cycle began after a higher sum was acknowledged, and forgets the reads and the sums.
    fn check_reads(&mut self) {
        let mut sums = std::mem::take(&mut self.sums);
        let mut first_higher_at = u64::MAX;

        for (read, began) in std::mem::take(&mut self.read_sums).into_iter().rev() {
            first_higher_at = sums.split_off(&(read + 1)).into_values().fold(first_higher_at, u64::min);
            if first_higher_at < began {
                let late = began - first_higher_at;
                self.add_problem(format!(
                    "a read found the sum {read}, {late} µs after a higher one was acknowledged"
                ));
            }
        }
    }

    /// Counts and checks this cycle's holds of the lock, and forgets them. In the order of their fencing tokens, each
    /// hold must end before the next begins.
    fn check_holds(&mut self) {
        let holds = Vec::from_iter(std::mem::take(&mut self.holds));
        self.hold_count += holds.len() as u64;

        for pair in holds.windows(2) {
            if let [(earlier, earlier_hold), (later, later_hold)] = pair
                && later_hold.since < earlier_hold.until
            {
                self.add_problem(format!("the lock had two holders, with the tokens {earlier} and {later}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(observations: &[(u64, Observation)], stored: &[(u64, i64)], sum: i64) -> String {
        let mut checks = Checks::default();
        for (worker, observation) in observations {
            checks.observe(*worker, observation.clone());
        }
        checks.end_cycle(&BTreeMap::from_iter(stored.iter().copied()), sum);
        checks.problems.join("; ")
    }

    #[test]
    fn each_broken_promise_is_reported_and_a_write_in_flight_is_not() {
        let added = |sum, own, read| Observation::Added { sum, at: 10, own, read };
        let read = |sum, at| Observation::Read { sum, at, view_reads: 0 };
        let held = |token, since, until| Observation::Held { token, since, until };
        assert_eq!(
            problems(&[(1, added(1, 1, 2)), (1, held(5, 0, 9)), (2, held(6, 9, 20))], &[(1, 2)], 2),
            ""
        );
        assert!(problems(&[(1, added(2, 2, 2))], &[(1, 2)], 2).contains("applied twice"));
        assert!(
            problems(&[(1, added(1, 1, 1)), (2, added(1, 1, 1))], &[(1, 1), (2, 1)], 2)
                .contains("returned twice")
        );
        assert!(problems(&[(1, added(1, 1, 0))], &[(1, 1)], 1).contains("read the sum 0"));
        let with_read = |read| problems(&[(1, added(1, 1, 1)), (2, read)], &[(1, 1)], 1);
        assert_eq!([with_read(read(0, 10)), with_read(read(1, 11))], ["", ""]);
        assert!(with_read(read(0, 11)).contains("after a higher one"));
        assert!(problems(&[(1, added(1, 1, 1))], &[], 0).contains("the map has 0"));
        assert!(problems(&[(1, added(1, 1, 1))], &[(1, 1)], 2).contains("add up to 1"));
        assert!(problems(&[(1, held(5, 0, 9)), (2, held(6, 8, 20))], &[], 0).contains("two holders"));
        assert!(
            problems(&[(1, Observation::Problem("keeps a table".into()))], &[], 0).contains("keeps a table")
        );
    }

    #[test]
    fn each_wrong_result_of_a_command_is_reported() {
        let problems = |observe: &dyn Fn(&mut Checks)| {
            let mut checks = Checks::default();
            observe(&mut checks);
            checks.problems.join("; ")
        };
        let export = |sum, own| {
            BTreeMap::from([(SUM_KEY.into(), sum), (counter_key(1), own), (COMMAND_COUNTER_KEY.into(), 9)])
        };
        let all_is_right = |checks: &mut Checks| {
            checks.observe_command_write(1);
            checks.observe_command_read(3, 3);
            checks.observe_export(3, &export(4, 4));
        };
        assert_eq!(problems(&all_is_right), "");
        assert!(problems(&|checks| checks.observe_command_write(2)).contains("applied twice"));
        assert!(problems(&|checks| checks.observe_command_read(3, 2)).contains("read the sum 2"));
        assert!(problems(&|checks| checks.observe_export(3, &export(2, 2))).contains("read the sum 2"));
        assert!(problems(&|checks| checks.observe_export(3, &export(4, 5))).contains("add up to 5"));
    }

    #[test]
    fn a_run_passes_only_if_every_kind_of_fork_and_command_has_happened() {
        for missing in Event::ALL.map(Some).into_iter().chain([None]) {
            let mut checks = Checks::default();
            Event::ALL
                .into_iter()
                .filter(|event| Some(*event) != missing)
                .for_each(|event| checks.count(event));
            checks.end_run();
            assert_eq!(checks.problem_count, u64::from(missing.is_some()), "{missing:?}");
        }
    }
}
