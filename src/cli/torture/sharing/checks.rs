//! Checks what the processes of `raftmap torture --shared` have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap::Clerk;
use serde::{Deserialize, Serialize};

/// The counter to which all workers add.
pub(super) const SUM_KEY: &str = "sum";
/// The counter to which only `raftmap add` adds.
pub(super) const COMMAND_COUNTER_KEY: &str = "commands";
/// The beginning of each [`counter_key`].
pub(super) const WORKER_PREFIX: &str = "worker/";
/// More problems are only counted.
const PROBLEMS_KEPT_MAX: usize = 20;

/// The counter of one worker, which each of its transactions raises together with the sum.
pub(super) fn counter_key(worker: u64) -> String {
    format!("{WORKER_PREFIX}{worker}")
}

/// 0 for an absent counter, and -1 for one that is no number.
pub(super) async fn read_counter(map: &Clerk, key: &str) -> raftmap::Result<i64> {
    let parse = |value: &[u8]| str::from_utf8(value).ok()?.parse().ok();
    Ok(map.get(key).await?.map_or(0, |found| parse(&found.value).unwrap_or(-1)))
}

/// What a worker or its forked child reports. A line has its number, and one of these.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Observation {
    /// A transaction has returned `sum`. Reads after it have found the worker's counter `own`, and the sum `read`.
    Added { sum: i64, own: i64, read: i64 },
    /// The lock was certainly held between these times.
    Held { token: u64, since: u64, until: u64 },
    /// A forked child has checked what it has inherited.
    Forked { pid: u32 },
    /// A check or a call has failed in a forked child, whose exit code the run cannot read.
    Problem(String),
}

/// What a run must have done at least once before it may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// An idle child was still alive when another process had taken over from its killed parent.
    ChildOutlivedHost,
    /// A child has opened the map, and written to it.
    ChildWorked,
    CommandWrite,
    CommandRead,
    CommandProbe,
    SlowExport,
    /// All workers have started while an export without a host was waiting for its reader.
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

/// The checks, as the tasks of a run share them.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedChecks(Arc<Mutex<Checks>>);

impl SharedChecks {
    pub(super) fn lock(&self) -> MutexGuard<'_, Checks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The last counter that each worker has reported.
    pub(super) counters: BTreeMap<u64, i64>,
    /// The sums of this cycle. Those of earlier cycles are at most `floor`.
    sums: BTreeSet<i64>,
    floor: i64,
    /// The highest sum that a write or a command has returned. No later read may find less.
    pub(super) highest_sum: i64,
    /// The process id of each forked child that has reported, until the run takes it.
    pub(super) forked_pids: BTreeMap<u64, u32>,
    events: BTreeMap<Event, u64>,
    /// The holds of this cycle, by fencing token.
    holds: BTreeMap<u64, (u64, u64)>,
    pub(super) write_count: u64,
    pub(super) hold_count: u64,
    pub(super) problems: Vec<String>,
    pub(super) problem_count: u64,
}

impl Checks {
    pub(super) fn add_problem(&mut self, problem: String) {
        self.problem_count += 1;
        if self.problems.len() < PROBLEMS_KEPT_MAX {
            self.problems.push(problem);
        }
    }

    pub(super) fn observe(&mut self, worker: u64, observation: Observation) {
        match observation {
            Observation::Added { sum, own, read } => {
                self.write_count += 1;
                self.highest_sum = self.highest_sum.max(sum);
                let before = self.counters.insert(worker, own).unwrap_or(0);
                if own != before + 1 {
                    self.add_problem(format!(
                        "a write was lost or applied twice: worker {worker} counted from {before} to {own}"
                    ));
                }
                if sum <= self.floor || !self.sums.insert(sum) {
                    self.add_problem(format!("the sum {sum} was returned twice"));
                }
                if read < sum {
                    self.add_problem(format!(
                        "worker {worker} read the sum {read} after it had written {sum}"
                    ));
                }
            }
            Observation::Held { token, since, until } => _ = self.holds.insert(token, (since, until)),
            Observation::Forked { pid } => _ = self.forked_pids.insert(worker, pid),
            Observation::Problem(problem) => self.add_problem(format!("worker {worker}: {problem}")),
        }
    }

    pub(super) fn count(&mut self, event: Event) {
        *self.events.entry(event).or_default() += 1;
    }

    pub(super) fn count_of(&self, event: Event) -> u64 {
        self.events.get(&event).copied().unwrap_or(0)
    }

    /// `raftmap add` has returned `counter`.
    pub(super) fn observe_command_write(&mut self, counter: i64) {
        self.count(Event::CommandWrite);
        self.check_command_counter(counter);
    }

    /// Checks the commands' counter as it is while none of them writes.
    pub(super) fn check_command_counter(&mut self, counter: i64) {
        let writes = self.count_of(Event::CommandWrite);
        if u64::try_from(counter) != Ok(writes) {
            self.add_problem(format!(
                "a command's write was lost or applied twice: {writes} of them counted to {counter}"
            ));
        }
    }

    /// `raftmap get` has found `sum`. It started when `sum_before` had been acknowledged.
    pub(super) fn observe_command_read(&mut self, sum_before: i64, sum: i64) {
        self.count(Event::CommandRead);
        self.check_read_is_fresh(sum_before, sum);
    }

    /// An export of this cycle has these counters, by their keys. It must show the map at one moment.
    pub(super) fn observe_export(&mut self, sum_before: i64, counters: &BTreeMap<String, i64>) {
        self.count(Event::SlowExport);
        let sum = counters.get(SUM_KEY).copied().unwrap_or(0);
        self.check_read_is_fresh(sum_before, sum);

        let of_workers = counters.iter().filter(|(key, _)| key.starts_with(WORKER_PREFIX));
        let expected = self.floor + of_workers.map(|(_, counter)| counter).sum::<i64>();
        if sum != expected {
            self.add_problem(format!("an export has the sum {sum}, and counters that add up to {expected}"));
        }
    }

    fn check_read_is_fresh(&mut self, sum_before: i64, sum: i64) {
        if sum < sum_before {
            self.add_problem(format!(
                "a command read the sum {sum} after {sum_before} had been acknowledged"
            ));
        }
        self.highest_sum = self.highest_sum.max(sum);
    }

    /// Ends the run. It has not tested what has never happened.
    pub(super) fn end_run(&mut self) {
        let missing = Vec::from_iter(
            Event::ALL.into_iter().filter(|event| self.count_of(*event) == 0).map(Event::name),
        );
        if self.problem_count == 0 && !missing.is_empty() {
            self.add_problem(format!("the run has ended too early to test these: {}", missing.join(", ")));
        }
    }

    /// Ends a cycle, whose workers have all ended. `stored` has their counters, and `sum` the sum, as a new open has found them.
    pub(super) fn end_cycle(&mut self, stored: &BTreeMap<u64, i64>, sum: i64) {
        for (worker, reported) in std::mem::take(&mut self.counters) {
            let found = stored.get(&worker).copied().unwrap_or(0);
            // One write may have been in flight at its end.
            if found != reported && found != reported + 1 {
                self.add_problem(format!(
                    "worker {worker} had counted to {reported}, and the map has {found}"
                ));
            }
        }
        let expected = self.floor + stored.values().sum::<i64>();
        if sum != expected {
            self.add_problem(format!("the sum is {sum}, and the workers' counters add up to {expected}"));
        }
        if sum < self.highest_sum {
            self.add_problem(format!("the sum is {sum}, and {} had been seen", self.highest_sum));
        }
        self.floor = sum;
        self.highest_sum = sum;
        self.sums.clear();
        let holds = Vec::from_iter(std::mem::take(&mut self.holds));
        self.hold_count += holds.len() as u64;
        for pair in holds.windows(2) {
            if let [(earlier, (_, until)), (later, (since, _))] = pair
                && since < until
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
        let added = |sum, own, read| Observation::Added { sum, own, read };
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
