//! Checks the observations of the clients in `workloads` for consistency. Does no I/O.
//!
//! Every response carries its log index. Transfers are replayed in log order: each read, view and event must equal the replayed
//! state at its index, and the order must agree with real time. So no search for dependency cycles is needed.

use std::collections::BTreeMap;
use std::ops::Range;

use super::stats::Problem;

pub(super) const BANK_ACCOUNT_COUNT: usize = 4;

pub(super) type Balances = [i64; BANK_ACCOUNT_COUNT];

/// A committed transaction.
#[derive(Clone, Debug)]
pub(super) struct BankTransfer {
    pub(super) version: u64,
    pub(super) moved: Balances,
    /// From invocation to response, in nanoseconds since the start of the run.
    pub(super) time: Range<u64>,
}

/// All account balances, as seen by one read, mirror or watch.
#[derive(Clone, Debug)]
pub(super) struct ObservedBalances {
    pub(super) by: &'static str,
    pub(super) index: u64,
    pub(super) balances: Balances,
    /// The observation must include every transfer acknowledged before this time.
    pub(super) as_of: u64,
    /// The observation must include every entry up to this index.
    pub(super) at_least: u64,
}

/// One increment of the counter under the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IncrementUnderLock {
    pub(super) version: u64,
    pub(super) token: u64,
    pub(super) written: i64,
}

/// The observations of one cycle.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkloadObservations {
    pub(super) transfers: Vec<BankTransfer>,
    pub(super) views: Vec<ObservedBalances>,
    /// Each watch event as `previous..index`: the watch claims that nothing changed in between.
    pub(super) events: Vec<Range<u64>>,
    pub(super) counts: Vec<IncrementUnderLock>,
    /// Keys that were seen to expire on time.
    pub(super) expiries: u64,
    /// The sums to which acknowledged transactions have incremented the hot key.
    pub(super) increments: std::collections::BTreeSet<i64>,
}

impl WorkloadObservations {
    /// The number of observations to check, by name.
    pub(super) fn counts_by_name(&self) -> [(&'static str, u64); 6] {
        let [transfers, views, events, counts] =
            [self.transfers.len(), self.views.len(), self.events.len(), self.counts.len()]
                .map(|size| size as u64);
        [
            ("transactions", transfers),
            ("views", views),
            ("events", events),
            ("locks", counts),
            ("lives", self.expiries),
            ("increments", self.increments.len() as u64),
        ]
    }

    /// Returns the first violation.
    pub(super) fn check(mut self) -> Result<(), Problem> {
        self.transfers.sort_by_key(|transfer| transfer.version);
        self.counts.sort();
        let states = self.replay_transfers()?;
        self.views.iter().try_for_each(|view| self.check_observed_balances(&states, view))?;
        for Range { start: after, end: reported } in &self.events {
            let next = states.range(after + 1..).next().map(|(version, _)| version);
            if next != Some(reported) {
                return Err(format!(
                    "after index {after} a watch reported index {reported}, but the next transaction is {next:?}"
                ));
            }
        }
        let mut before = IncrementUnderLock { version: 0, token: 0, written: 0 };
        for count in self.counts {
            if count.written != before.written + 1 || count.token <= before.token {
                return Err(format!(
                    "two clients held a lock at once, or its fencing token did not increase: {before:?}, then {count:?}"
                ));
            }
            before = count;
        }
        Ok(())
    }

    /// The balances after each version. The transfers are sorted by version.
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
        let answered = self.transfers.iter().rev().find(|transfer| transfer.time.end < *as_of);
        match answered.map_or(0, |transfer| transfer.version).max(*at_least) {
            due if due > *index => {
                Err(format!("{by} is stale: it read at index {index}, but had to include index {due}"))
            }
            _ => Ok(()),
        }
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
            counts: vec![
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
        check("two clients held", |observations| observations.counts[1].written = 1);
        check("token did not increase", |observations| observations.counts[1].token = 2);
    }
}
