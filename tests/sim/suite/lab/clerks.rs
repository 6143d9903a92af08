//! Single client calls that a test makes, and partitions that limit which servers a client reaches.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};
use raftmap_sim::net::LinkEnd;

use super::cluster::{Lab, millis};

/// The time limit for one call while a majority is available.
const CALL_MAX: Duration = millis(10_000);

fn both_directions(a: LinkEnd, b: LinkEnd) -> [(LinkEnd, LinkEnd); 2] {
    [(a, b), (b, a)]
}

impl Lab {
    /// The outcome of the call with this index in the history; `Unknown` until the call has ended.
    pub(crate) fn call_outcome(&self, call: usize) -> RecordedOutcome {
        self.world.history[call].outcome.clone()
    }

    /// Makes one call, and runs the simulation until the call has ended.
    #[track_caller]
    pub(crate) fn run_client_call(
        &mut self,
        clerk: usize,
        key: &str,
        kind: RecordedCallKind,
    ) -> RecordedOutcome {
        let until = self.world.now + CALL_MAX;
        let mut call = self.world.issue_scripted_call(clerk, key, kind.clone());
        while self.world.step_until(until) {
            match self.call_outcome(call) {
                RecordedOutcome::Unknown => {}
                // No server was reachable.
                RecordedOutcome::NotDone => call = self.world.issue_scripted_call(clerk, key, kind.clone()),
                end => return end,
            }
        }
        panic!("clerk {clerk} waits {CALL_MAX:?} for {kind:?} of {key}");
    }

    pub(crate) fn put_as_client(&mut self, clerk: usize, key: &str, value: &str) {
        let end = self.run_client_call(clerk, key, RecordedCallKind::Put { value: value.into() });
        assert!(matches!(end, RecordedOutcome::Written { .. }), "{end:?}");
    }

    /// Asserts that `clerk` reads `value` from `key`.
    #[track_caller]
    pub(crate) fn assert_client_reads(&mut self, clerk: usize, key: &str, value: &str) {
        let RecordedOutcome::Read { found, .. } = self.run_client_call(clerk, key, RecordedCallKind::Read)
        else {
            panic!("{key} was not read")
        };
        assert_eq!(found.map(|(_, value)| value).as_deref(), Some(value), "{key}");
    }

    /// Partitions the members in `one` from the others. `reach` lists, for each clerk, the members that it can reach.
    pub(crate) fn partition_with_clients(&mut self, one: &[usize], reach: &[&[usize]]) {
        let mut cut: BTreeSet<(LinkEnd, LinkEnd)> = BTreeSet::new();
        for at in self.member_indexes().filter(|at| one.contains(at)) {
            let others = self.member_indexes().filter(|other| !one.contains(other));
            others.for_each(|other| cut.extend(both_directions(LinkEnd::Node(at), LinkEnd::Node(other))));
        }
        for (clerk, members) in reach.iter().enumerate() {
            let hidden = self.member_indexes().filter(|at| !members.contains(at));
            hidden.for_each(|at| cut.extend(both_directions(LinkEnd::Client(clerk), LinkEnd::Node(at))));
        }
        self.set_cut_links(cut);
    }
}
