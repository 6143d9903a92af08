//! A node's rates, latencies and leaders over the last five minutes.
//!
//! The listener samples the node's counters all the time, so that the status page has plots as soon as it opens. The
//! counters are totals, and the difference between two consecutive samples gives one point of a plot.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cluster::Monitor;
use crate::replica::effects::LatencyKind;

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
    /// The totals of writes, reads and syncs since the node's start, indexed by [`LatencyKind`].
    latencies: [LatencyTotals; 3],
}

/// A number of operations of one kind, and how long they took together.
#[derive(Clone, Copy, Debug)]
struct LatencyTotals {
    count: u64,
    seconds: f64,
}

impl CounterSample {
    /// Samples the node's counters. Returns `None` if the node gives no status.
    pub(super) async fn take(monitor: &Monitor) -> Option<Self> {
        let status = monitor.status().await.ok()?;
        let applied = status.applied.0;
        let leader = status.leader.map(|leader| leader.0);
        let term = status.term.0;

        let state = monitor.node_state();
        let latencies = [LatencyKind::Write, LatencyKind::Read, LatencyKind::Sync].map(|kind| {
            let Some(state) = &state else { return LatencyTotals { count: 0, seconds: 0.0 } };
            let histogram = state.latencies(kind);
            let count = histogram.cumulative_buckets().last().map_or(0, |(_, count)| count);
            LatencyTotals { count, seconds: histogram.sum_seconds() }
        });

        Some(Self { at: Instant::now(), applied, leader, term, latencies })
    }

    /// Describes the interval from the sample `before` to this sample, as a JSON object. A counter that has gone back,
    /// because the node has restarted, counts as unchanged.
    fn rates_since(&self, before: &Self) -> Value {
        let seconds = (self.at - before.at).as_secs_f64();
        let writes = self.latencies_since(before, LatencyKind::Write);
        let reads = self.latencies_since(before, LatencyKind::Read);
        let syncs = self.latencies_since(before, LatencyKind::Sync);

        json!({
            "age_s": self.at.elapsed().as_secs_f64(),
            "leader": self.leader,
            "is_new_leader": self.leader.is_some() && (self.leader, self.term) != (before.leader, before.term),
            "writes_per_s": self.applied.saturating_sub(before.applied) as f64 / seconds,
            "reads_per_s": reads.count as f64 / seconds,
            "write_ms": writes.mean_ms(),
            "read_ms": reads.mean_ms(),
            "sync_ms": syncs.mean_ms(),
        })
    }

    /// Returns the totals of the operations of one kind between the sample `before` and this sample.
    fn latencies_since(&self, before: &Self, kind: LatencyKind) -> LatencyTotals {
        let index = kind as usize;
        let now = self.latencies[index];
        let then = before.latencies[index];
        LatencyTotals {
            count: now.count.saturating_sub(then.count),
            seconds: (now.seconds - then.seconds).max(0.0),
        }
    }
}

impl LatencyTotals {
    /// Returns the mean duration in milliseconds, or `None` if there were no operations.
    fn mean_ms(self) -> Option<f64> {
        if self.count == 0 {
            return None;
        }
        Some(1e3 * self.seconds / self.count as f64)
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
