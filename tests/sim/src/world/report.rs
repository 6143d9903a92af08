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
    pub hash: u64,
    /// The number of events that were recorded in the trace.
    pub events: u64,
    /// The number of events that were taken from the queue.
    pub events_handled: u64,
    pub time: Duration,
    pub answered_calls: u64,
    pub marks: MarkCounts,
    /// The number of operations that each checker examined.
    pub checked: BTreeMap<&'static str, u64>,
    /// How often each enabled kind of fault took effect.
    pub faults: BTreeMap<String, u64>,
}

impl WorldReport {
    /// Whether the world is not vacuous: enough calls were answered, and every enabled kind of fault took effect.
    pub fn is_meaningful(&self) -> bool {
        !self.is_idle() && self.faults.values().all(|count| *count > 0)
    }

    /// Whether too few calls were answered.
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
    pub at: Duration,
    /// The faults that were injected before the failure.
    pub injected: Vec<InjectedFault>,
}

impl WorldFailure {
    /// The message and the world's features, on one line.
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

    /// Every enabled kind of fault, and how often it took effect.
    pub(super) fn faults_by_kind(&self) -> BTreeMap<String, u64> {
        let setup = &self.setup;
        let kinds = faults::enabled_fault_names(&setup.faults, setup.nodes).into_iter();
        let drawn = kinds.filter(|kind| {
            setup.faults.interval_max.is_some() && !setup.reduction.disabled_kinds.contains(kind)
        });
        let manners = faults::enabled_unscheduled_faults(&setup.faults, setup.nodes)
            .filter(|_| setup.faults.interval_max.is_some());
        let mut faults: BTreeMap<String, u64> =
            drawn.chain(manners.map(str::to_owned)).map(|kind| (kind, 0)).collect();
        for struck in self.fault_schedule.injected.iter().filter(|struck| struck.took_effect) {
            *faults.entry(struck.kind.clone()).or_default() += 1;
        }
        for (kind, marks) in faults::DELAYED_FAULT_MARKS {
            if let Some(count) = faults.get_mut(kind) {
                *count = marks.iter().filter_map(|mark| self.trace.marks.get(mark)).sum();
            }
        }
        let net = &setup.net;
        let links = [
            ("loss", net.loss, self.links.lost),
            ("doubled", net.duplicated, self.links.duplicated),
            ("late", net.late, self.links.late),
            ("broken", net.broken, self.links.broken),
        ];
        faults.extend(
            links
                .into_iter()
                .filter(|(_, parts, _)| *parts > 0)
                .map(|(kind, _, count)| (kind.to_owned(), count)),
        );
        faults
    }

    /// The latest events, the state of each node, and the setup, as text.
    pub(super) fn diagnostics(&self) -> String {
        let mut story = self.trace.recent_events_text();
        for node in &self.nodes {
            let process = node.process.as_ref();
            let status = process.map(|process| (process.replica.raft().status(), process.replica.status()));
            let configuration = process.map(|process| process.replica.raft().configuration());
            story.push_str(&format!("{:?}, {configuration:?}\n{status:#?}\n", node.incarnation()));
            if self.has_operator() {
                story.push_str(&format!(
                    "machine {}: {:?} {:?} {:?}\n",
                    node.index(),
                    node.config.peers,
                    node.join,
                    node.volume
                ));
            }
        }
        let Self { setup, now, .. } = self;
        story += &format!("members: {}\n", self.admin_requests.log.join(", "));
        story += &format!("{setup:#?}\nat {now:?}, the world of seed {}\n", setup.seed);
        story += &format!("features: {}\n", setup.features());
        story
            + &shrink::replay_command_if_reproducible(setup)
                .map_or_else(String::new, |command| command + "\n")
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
