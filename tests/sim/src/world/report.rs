//! What a world leaves behind: a report if it passed, and diagnostics if it failed.
//!
//! A world can pass and still prove nothing, because its clients were hardly served or because a kind of fault never
//! took effect. Such a world is called *vacuous*. The report has the counts that reveal it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::World;
use crate::features::Features;
use crate::nemesis::InjectedFault;
use crate::trace::MarkCounts;
use crate::{faults, shrink};

/// A world with fewer answered calls is vacuous.
pub(super) const ANSWERED_CALLS_MIN: u64 = 50;

/// The result of a world that passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorldReport {
    pub features: Features,
    /// The trace's hash. Two runs of one setup must give the same hash.
    pub hash: u64,
    /// The number of events that were recorded in the trace.
    pub events: u64,
    /// The number of events that were taken from the queue.
    pub events_handled: u64,
    /// The simulated time at which the world ended.
    pub time: Duration,
    pub answered_calls: u64,
    /// How often each coverage mark was hit.
    pub marks: MarkCounts,
    /// The number of operations that each checker examined.
    pub checked: BTreeMap<&'static str, u64>,
    /// How often each enabled kind of fault took effect.
    pub faults: BTreeMap<String, u64>,
}

impl WorldReport {
    /// Returns whether the world proves something: enough calls were answered, and every enabled kind of fault took
    /// effect.
    pub fn is_meaningful(&self) -> bool {
        !self.is_idle() && self.faults.values().all(|count| *count > 0)
    }

    /// Returns whether too few calls were answered.
    pub fn is_idle(&self) -> bool {
        self.answered_calls < ANSWERED_CALLS_MIN
    }
}

/// The result of a world that failed.
#[derive(Clone, Debug)]
pub struct WorldFailure {
    pub features: Features,
    /// The panic message.
    pub message: String,
    /// The latest events, the nodes and the setup, as text.
    pub diagnostics: String,
    /// The simulated time of the failure.
    pub at: Duration,
    /// The faults that were injected before the failure.
    pub injected: Vec<InjectedFault>,
}

impl WorldFailure {
    /// Returns the message and the world's features, on one line.
    pub fn summary(&self) -> String {
        format!("{} (features: {})", self.message.replace('\n', " "), self.features)
    }
}

impl World {
    pub(super) fn report(&self) -> WorldReport {
        WorldReport {
            features: self.setup.features(),
            hash: self.trace.hash(),
            events: self.trace.events,
            events_handled: self.events_handled,
            time: self.now,
            answered_calls: self.answered_calls,
            marks: self.trace.marks.clone(),
            checked: self.checked.clone(),
            faults: self.faults_by_kind(),
        }
    }

    /// Returns the name of every enabled kind of fault, and how often that kind has taken effect.
    pub(super) fn faults_by_kind(&self) -> BTreeMap<String, u64> {
        let setup = &self.setup;
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();

        // List the enabled kinds first, so that a kind without any effect shows as 0.
        if setup.faults.interval_max.is_some() {
            for kind in faults::enabled_fault_names(&setup.faults, setup.nodes) {
                if !setup.reduction.disabled_kinds.contains(&kind) {
                    counts.insert(kind, 0);
                }
            }
            for kind in faults::enabled_unscheduled_faults(&setup.faults, setup.nodes) {
                counts.insert(kind.to_owned(), 0);
            }
        }

        for fault in self.fault_schedule.injected.iter().filter(|fault| fault.took_effect) {
            *counts.entry(fault.kind.clone()).or_default() += 1;
        }

        // Some kinds take effect later than they are injected, so only their coverage marks can count them.
        for (kind, marks) in faults::DELAYED_FAULT_MARKS {
            if let Some(count) = counts.get_mut(kind) {
                *count = marks.iter().filter_map(|mark| self.trace.marks.get(mark)).sum();
            }
        }

        // The network's faults are not scheduled. They hit a share of all messages.
        let link_faults = [
            ("loss", setup.net.loss, self.links.lost),
            ("doubled", setup.net.duplicated, self.links.duplicated),
            ("late", setup.net.late, self.links.late),
            ("broken", setup.net.broken, self.links.broken),
        ];
        for (kind, per_mille, count) in link_faults {
            if per_mille > 0 {
                counts.insert(kind.to_owned(), count);
            }
        }
        counts
    }

    /// Returns the latest events, the state of each node, the setup, and the command that replays the world, as text.
    pub(super) fn diagnostics(&self) -> String {
        let mut story = self.trace.recent_events_text();

        for node in &self.nodes {
            let process = node.process.as_ref();
            let status = process.map(|process| (process.replica.raft().status(), process.replica.status()));
            let configuration = process.map(|process| process.replica.raft().configuration());
            story += &format!("{:?}, {configuration:?}\n{status:#?}\n", node.incarnation());
            if self.has_operator() {
                story += &format!(
                    "machine {}: {:?} {:?} {:?}\n",
                    node.index(),
                    node.config.peers,
                    node.join,
                    node.volume
                );
            }
        }

        let Self { setup, now, .. } = self;
        story += &format!("members: {}\n", self.admin_requests.log.join(", "));
        story += &format!("{setup:#?}\nat {now:?}, the world of seed {}\n", setup.seed);
        story += &format!("features: {}\n", setup.features());
        if let Some(command) = shrink::replay_command_if_reproducible(setup) {
            story += &format!("{command}\n");
        }
        story
    }
}

/// A world that a test drives prints its diagnostics on a panic. [`World::try_run`] returns them instead.
impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.diagnostics());
        }
    }
}
