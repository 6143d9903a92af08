//! A node's rates, latencies and leaders over the last five minutes.
//!
//! The listener samples the node's counters all the time, so that the status page has plots as soon as it opens. The
//! counters are totals, and the difference between two consecutive samples gives one point of a plot.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Monitor;
use crate::node::core::effects::LatencyKind;

/// The time between two samples.
pub(super) const COUNTER_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of samples that are kept. They enclose 150 intervals, which is five minutes.
const COUNTER_SAMPLES_MAX: usize = 151;

/// A node's counters at one time.
#[derive(Debug)]
pub(super) struct CounterSample {
    at: Instant,
    /// The index of the last applied log entry. Each write has an index of its own, so this also counts writes.
    applied: u64,
    /// The id of the leader, if the node knows one.
    leader: Option<u64>,
    term: u64,
    /// The number and the seconds of writes, reads and syncs.
    timed: [(u64, f64); 3],
}

impl CounterSample {
    /// Samples the node's counters. Returns `None` if the node gives no status.
    pub(super) async fn take(monitor: &Monitor) -> Option<Self> {
        let status = monitor.status().await.ok()?;
        let applied = status.applied.0;
        let leader = status.leader.map(|leader| leader.0);
        let term = status.term.0;

        let timed = [LatencyKind::Write, LatencyKind::Read, LatencyKind::Sync].map(|timed| {
            let histogram = monitor.shared.latencies(timed);
            (histogram.cumulative_buckets().last().map_or(0, |(_, count)| count), histogram.sum_seconds())
        });

        Some(Self { at: Instant::now(), applied, leader, term, timed })
    }

    /// Describes the interval from the sample `before` to this sample, as a JSON object. A counter that has gone back,
    /// because the node has restarted, counts as unchanged.
    fn rates_since(&self, before: &Self) -> Value {
        let seconds = (self.at - before.at).as_secs_f64();
        let count = |of: LatencyKind| self.timed[of as usize].0.saturating_sub(before.timed[of as usize].0);
        let mean_ms = |of: LatencyKind| {
            let took = self.timed[of as usize].1 - before.timed[of as usize].1;
            (count(of) > 0).then(|| 1e3 * took.max(0.0) / count(of) as f64)
        };

        json!({
            "age_s": self.at.elapsed().as_secs_f64(),
            "leader": self.leader,
            "is_new_leader": self.leader.is_some() && (self.leader, self.term) != (before.leader, before.term),
            "writes_per_s": self.applied.saturating_sub(before.applied) as f64 / seconds,
            "reads_per_s": count(LatencyKind::Read) as f64 / seconds,
            "write_ms": mean_ms(LatencyKind::Write),
            "read_ms": mean_ms(LatencyKind::Read),
            "sync_ms": mean_ms(LatencyKind::Sync),
        })
    }
}

/// The most recent samples, oldest first.
#[derive(Debug, Default)]
pub(super) struct CounterSampleHistory(VecDeque<CounterSample>);

impl CounterSampleHistory {
    /// Adds a sample, and forgets the oldest if there are too many.
    pub(super) fn add(&mut self, sample: CounterSample) {
        self.0.push_back(sample);
        self.0.drain(..self.0.len().saturating_sub(COUNTER_SAMPLES_MAX));
    }

    /// Returns a JSON array that describes each interval between two samples, oldest first.
    pub(super) fn to_json(&self) -> Value {
        self.0.iter().skip(1).zip(&self.0).map(|(sample, before)| sample.rates_since(before)).collect()
    }
}
