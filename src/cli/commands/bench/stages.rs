//! Breaks the latency of a write into the stages through which it passes on the leader.
//!
//! For each stage, a node counts the total time that requests have spent there, and the number of those requests.
//! `raftmap bench` samples these counters before and after its run. The increase in time divided by the increase in
//! requests is the stage's mean latency during the run.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// The stages in order. Each has its name, the counter of its total time in microseconds, and the counter of the
/// requests that passed through it.
const LATENCY_STAGE_COUNTERS: [(&str, &str, &str); 6] = [
    ("queue", "node_requests_us_queue", "node_requests"),
    ("propose", "node_writes_us_propose", "node_writes"),
    ("sync", "node_writes_us_sync", "node_writes"),
    ("replicate", "node_writes_us_replicate", "node_writes"),
    ("apply", "node_writes_us_apply", "node_writes"),
    ("reply", "node_writes_us_reply", "node_writes"),
];

/// The counters of all nodes, added up by name.
#[derive(Debug, Default)]
pub(super) struct NodeCounterSums(BTreeMap<String, u64>);

impl NodeCounterSums {
    /// Adds the counters of one node.
    pub(super) fn add(&mut self, counters: &BTreeMap<String, u64>) {
        for (name, count) in counters {
            *self.0.entry(name.clone()).or_default() += count;
        }
    }

    /// Returns how much the counter `name` has grown since the sample `before`. A missing counter counts as 0.
    fn increase_since(&self, before: &Self, name: &str) -> u64 {
        let of = |counter_sums: &Self| counter_sums.0.get(name).copied().unwrap_or(0);
        of(self).saturating_sub(of(before))
    }
}

/// The name of each stage, with the mean time in microseconds that a write spent in it.
#[derive(Debug, PartialEq)]
pub(super) struct StageLatencies(Vec<(&'static str, u64)>);

impl StageLatencies {
    /// Computes the means between two samples. Returns `None` if nothing was written, or if the nodes run an old
    /// release without these counters.
    pub(super) fn between(before: &NodeCounterSums, after: &NodeCounterSums) -> Option<Self> {
        let mut means = Vec::new();
        for (stage, time_counter, request_counter) in LATENCY_STAGE_COUNTERS {
            let requests = after.increase_since(before, request_counter);
            let microseconds = after.increase_since(before, time_counter);
            means.push((stage, microseconds.checked_div(requests)?));
        }
        Some(Self(means))
    }

    /// Formats the stages as one line, which starts with a newline.
    pub(super) fn to_text(&self) -> String {
        let stages: Vec<String> = self.0.iter().map(|(stage, mean)| format!("{stage} {mean}")).collect();
        format!("\non the leader, mean us of a write: {}", stages.join(", "))
    }

    pub(super) fn json(&self) -> Value {
        self.0.iter().map(|(stage, mean)| ((*stage).to_owned(), json!(mean))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stage_latencies_are_means_over_the_writes_between_two_samples() {
        let counter_sums = |factor: u64| {
            let mut counter_sums = NodeCounterSums::default();
            let named = |name: &str, count| BTreeMap::from([(name.to_owned(), count)]);
            for (at, (_, time, count)) in (1..).zip(LATENCY_STAGE_COUNTERS) {
                counter_sums.add(&named(time, 100 * at * factor));
                // Two nodes, and a counter that comes more than once.
                counter_sums.0.insert(count.into(), 10 * factor);
            }
            counter_sums
        };
        let stages =
            StageLatencies::between(&counter_sums(1), &counter_sums(3)).expect("something was written");
        assert_eq!(
            stages.to_text().lines().last(),
            Some(
                "on the leader, mean us of a write: queue 10, propose 20, sync 30, replicate 40, apply 50, reply 60"
            )
        );
        assert_eq!(StageLatencies::between(&counter_sums(1), &counter_sums(1)), None);
        assert_eq!(StageLatencies::between(&NodeCounterSums::default(), &NodeCounterSums::default()), None);
    }
}
