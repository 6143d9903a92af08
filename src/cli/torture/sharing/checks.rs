//! Checks what the processes of `raftmap torture --shared` have seen.

use std::collections::{BTreeMap, BTreeSet};

use raftmap::Clerk;
use serde::{Deserialize, Serialize};

/// The counter to which all workers add.
pub(super) const SUM_KEY: &str = "sum";
/// More problems are only counted.
const PROBLEMS_KEPT_MAX: usize = 20;

/// The counter of one worker, which each of its transactions raises together with the sum.
pub(super) fn counter_key(worker: u64) -> String {
    format!("worker/{worker}")
}

/// 0 for an absent counter, and -1 for one that is no number.
pub(super) async fn read_counter(map: &Clerk, key: &str) -> raftmap::Result<i64> {
    let parse = |value: &[u8]| str::from_utf8(value).ok()?.parse().ok();
    Ok(map.get(key).await?.map_or(0, |found| parse(&found.value).unwrap_or(-1)))
}

/// A line of a worker.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Observation {
    /// A transaction has returned `sum`. Reads after it have found the worker's counter `own`, and the sum `read`.
    Added { sum: i64, own: i64, read: i64 },
    /// The lock was certainly held between these times.
    Held { token: u64, since: u64, until: u64 },
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The last counter that each worker has reported.
    pub(super) counters: BTreeMap<u64, i64>,
    /// The sums of this cycle. Those of earlier cycles are at most `floor`.
    sums: BTreeSet<i64>,
    floor: i64,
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
        self.floor = sum;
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
            checks.observe(*worker, *observation);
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
    }
}
