//! Checks what the application clients in `workloads` have observed during one cycle of faults. This module does no
//! I/O.
//!
//! The main workload is a bank: *transfers* move money between four accounts, while reads, a mirror (a client's local
//! copy) and a watch look at all balances. Each such look is a *view*. Every response carries its log index, and the
//! index of a write is also called its *version*. The check can therefore replay the transfers in log order, and needs
//! no search for dependency cycles:
//!
//! - The log order of the transfers must agree with real time.
//! - Each view must equal the replayed balances at its index, and must be as recent as its kind of read promises.
//! - The watch must report every transfer, in order.
//!
//! For example, if transfers have the versions 5 and 8, a view at index 6 must show the effect of the first transfer
//! only. That view is stale if it comes from a linearizable read that began after the second transfer was acknowledged.
//!
//! A second workload increments a counter under a lock. The counter must rise in steps of one, and the lock's fencing
//! token must rise with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::stats::Problem;

pub(super) const BANK_ACCOUNT_COUNT: usize = 4;

/// An amount of money for each account. All accounts start at 0, and may become negative.
pub(super) type Balances = [i64; BANK_ACCOUNT_COUNT];

/// A committed transaction that has moved money between the accounts.
#[derive(Clone, Debug)]
pub(super) struct BankTransfer {
    /// The log index of the transaction.
    pub(super) version: u64,
    /// The amount that was added to each account. The amounts sum to 0.
    pub(super) moved: Balances,
    /// The time from the call to its response, in nanoseconds since the start of the run.
    pub(super) time: Range<u64>,
}

/// A view: the balances of all accounts, as one read, mirror or watch has seen them.
#[derive(Clone, Debug)]
pub(super) struct ObservedBalances {
    /// The kind of reader, for error messages.
    pub(super) by: &'static str,
    /// The log index whose state the reader claims to show.
    pub(super) index: u64,
    pub(super) balances: Balances,
    /// The view must include every transfer that was acknowledged before this time, in nanoseconds since the start of
    /// the run. 0 demands nothing.
    pub(super) as_of: u64,
    /// The view must include every log entry up to this index, which the reader had already seen.
    pub(super) at_least: u64,
}

/// One increment of the counter that a lock protects. Increments are ordered by their version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IncrementUnderLock {
    /// The log index of the write.
    pub(super) version: u64,
    /// The fencing token of the lock, which must be higher for each new holder.
    pub(super) token: u64,
    /// The new value of the counter.
    pub(super) written: i64,
}

/// The observations of one cycle.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkloadObservations {
    pub(super) transfers: Vec<BankTransfer>,
    pub(super) views: Vec<ObservedBalances>,
    /// Each watch event as `previous..index`, from the index that the watch had reached to the index of the event. The
    /// watch claims that nothing changed in between.
    pub(super) events: Vec<Range<u64>>,
    /// The increments of the counter under the lock.
    pub(super) locked_increments: Vec<IncrementUnderLock>,
    /// The number of keys that were seen to expire on time. The client has already checked these.
    pub(super) expiries: u64,
    /// The number of jobs that took effect exactly once. The client has already checked these.
    pub(super) jobs: u64,
    /// The values to which transactions have incremented a contended key. The clients have already checked that no
    /// value occurs twice.
    pub(super) hot_key_sums: BTreeSet<i64>,
}

impl WorkloadObservations {
    /// Returns the number of observations of each type, under the names that the report uses.
    pub(super) fn counts_by_name(&self) -> [(&'static str, u64); 7] {
        [
            ("transactions", self.transfers.len() as u64),
            ("views", self.views.len() as u64),
            ("events", self.events.len() as u64),
            ("locks", self.locked_increments.len() as u64),
            ("lives", self.expiries),
            ("increments", self.hot_key_sums.len() as u64),
            ("jobs", self.jobs),
        ]
    }

    /// Checks all observations, and returns the first violation as an error.
    pub(super) fn check(mut self) -> Result<(), Problem> {
        self.transfers.sort_by_key(|transfer| transfer.version);
        self.locked_increments.sort();

        let states = self.replay_transfers()?;
        for view in &self.views {
            self.check_observed_balances(&states, view)?;
        }
        self.check_watch_events(&states)?;
        self.check_locked_increments()
    }

    /// Checks that each watch event reports the first transfer after the watch's previous position. `states` holds the
    /// replayed balances after each version.
    fn check_watch_events(&self, states: &BTreeMap<u64, Balances>) -> Result<(), Problem> {
        for Range { start: after, end: reported } in &self.events {
            let next = states.range(after + 1..).next().map(|(version, _)| version);
            if next != Some(reported) {
                return Err(format!(
                    "after index {after} a watch reported index {reported}, but the next transaction is {next:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks the increments under the lock, which must be sorted by version. If two clients had held the lock at once,
    /// one of their increments would be lost.
    fn check_locked_increments(&self) -> Result<(), Problem> {
        let mut before = IncrementUnderLock { version: 0, token: 0, written: 0 };
        for &count in &self.locked_increments {
            if count.written != before.written + 1 || count.token <= before.token {
                return Err(format!(
                    "two clients held a lock at once, or its fencing token did not increase: {before:?}, then {count:?}"
                ));
            }
            before = count;
        }
        Ok(())
    }

    /// Replays the transfers, which must be sorted by version, and returns the balances after each version. Fails if
    /// two transfers share a version, or if their order contradicts real time.
    fn replay_transfers(&self) -> Result<BTreeMap<u64, Balances>, Problem> {
        let mut states = BTreeMap::new();
        let mut balances = Balances::default();
        let mut latest_start = 0;

        for transfer in &self.transfers {
            if states.contains_key(&transfer.version) {
                return Err(format!("{transfer:?} shares its version with another transfer"));
            }
            if transfer.time.end < latest_start {
                return Err(format!("{transfer:?} is ordered after a transfer that started after its end"));
            }

            for (balance, delta) in balances.iter_mut().zip(transfer.moved) {
                *balance += delta;
            }
            states.insert(transfer.version, balances);
            latest_start = latest_start.max(transfer.time.start);
        }
        Ok(states)
    }

    /// Checks that `view` shows the right balances for its index, and that the index is recent enough. `states` holds
    /// the replayed balances after each version.
    fn check_observed_balances(
        &self,
        states: &BTreeMap<u64, Balances>,
        view: &ObservedBalances,
    ) -> Result<(), Problem> {
        let ObservedBalances { by, index, balances, as_of, at_least } = view;
        let state = states.range(..=index).next_back().map(|(_, state)| *state).unwrap_or_default();
        if state != *balances {
            return Err(format!(
                "{by} found {balances:?} at {index}, where transactions add up to {state:?}"
            ));
        }

        // The view must include the last transfer that was acknowledged in time, and all that its reader had seen.
        let last_acknowledged = self.transfers.iter().rev().find(|transfer| transfer.time.end < *as_of);
        let due = last_acknowledged.map_or(0, |transfer| transfer.version).max(*at_least);
        if due > *index {
            return Err(format!("{by} is stale: it read at index {index}, but had to include index {due}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn consistent_observations() -> WorkloadObservations {
        let transfer = |version, time| BankTransfer { version, moved: [-1, 1, 0, 0], time };
        WorkloadObservations {
            transfers: vec![transfer(5, 10..20), transfer(8, 30..40)],
            views: vec![ObservedBalances {
                by: "a read",
                index: 6,
                balances: [-1, 1, 0, 0],
                as_of: 35,
                at_least: 6,
            }],
            events: vec![2..5, 5..8],
            locked_increments: vec![
                IncrementUnderLock { version: 7, token: 3, written: 1 },
                IncrementUnderLock { version: 9, token: 4, written: 2 },
            ],
            ..WorkloadObservations::default()
        }
    }

    #[test]
    fn each_planted_inconsistency_in_the_observations_is_detected() {
        assert_eq!(consistent_observations().check(), Ok(()));
        let check = |message: &str, corrupt: fn(&mut WorkloadObservations)| {
            let mut observations = consistent_observations();
            corrupt(&mut observations);
            assert!(
                observations.clone().check().is_err_and(|found| found.contains(message)),
                "{message}: {observations:?}"
            );
        };
        check("add up", |observations| observations.views[0].balances = [-2, 2, 0, 0]);
        check("add up", |observations| observations.views[0].balances = [-1, 0, 0, 0]);
        check("stale", |observations| observations.views[0].as_of = 41);
        check("stale", |observations| observations.views[0].at_least = 7);
        check("after its end", |observations| observations.transfers[1].time = 1..9);
        check("a watch", |observations| observations.events[0] = 2..8);
        check("a watch", |observations| observations.events[1] = 5..5);
        check("two clients held", |observations| observations.locked_increments[1].written = 1);
        check("token did not increase", |observations| observations.locked_increments[1].token = 2);
    }
}
