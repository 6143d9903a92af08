//! The histogram of latencies that `raftmap bench` prints. Each bucket is twice as wide as the one before it.

use serde_json::{Value, json};

/// The length of the bar of the fullest bucket, in characters.
const HISTOGRAM_BAR_WIDTH_MAX: u64 = 40;

/// The buckets in ascending order, from the first occupied bucket to the last. Each is a pair of its exclusive upper
/// bound in microseconds, and the number of calls in it.
#[derive(Debug, PartialEq)]
pub(super) struct LatencyHistogram(Vec<(u64, u64)>);

impl LatencyHistogram {
    /// Builds the histogram of `sorted`, which holds latencies in microseconds in ascending order.
    pub(super) fn of(sorted: &[u32]) -> Self {
        let mut buckets = Vec::new();
        let mut below = 1_u64;
        let mut rest = sorted;

        while !rest.is_empty() {
            let calls = rest.partition_point(|time| u64::from(*time) < below);
            // Empty buckets are left out only before the first occupied one.
            if calls > 0 || !buckets.is_empty() {
                buckets.push((below, calls as u64));
            }

            below *= 2;
            rest = &rest[calls..];
        }

        Self(buckets)
    }

    /// Draws the histogram as one line per bucket. Each line starts with a newline.
    pub(super) fn to_text(&self) -> String {
        let fullest = self.0.iter().map(|(_, calls)| *calls).max().unwrap_or(0).max(1);
        let line = |(below, calls): &(u64, u64)| {
            let bar = "#".repeat((calls * HISTOGRAM_BAR_WIDTH_MAX).div_ceil(fullest) as usize);
            format!("\n  below {below:>8} us {calls:>9}  {bar}")
        };
        self.0.iter().map(line).collect()
    }

    pub(super) fn buckets_json(&self) -> Value {
        self.0.iter().map(|(below, calls)| json!({ "below_us": below, "calls": calls })).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_counted_under_the_smallest_power_of_two_above_it() {
        assert_eq!(LatencyHistogram::of(&[]).0, []);
        assert_eq!(
            LatencyHistogram::of(&[0, 5, 7, 8, 33]).0,
            [(1, 1), (2, 0), (4, 0), (8, 2), (16, 1), (32, 0), (64, 1)]
        );
        assert_eq!(LatencyHistogram::of(&[u32::MAX]).0, [(1 << 32, 1)]);
    }

    #[test]
    fn histogram_bars_are_scaled_to_the_fullest_bucket() {
        let message = LatencyHistogram::of(&[100, 100, 200]).to_text();
        assert_eq!(
            message,
            format!(
                "\n  below      128 us         2  {}\n  below      256 us         1  {}",
                "#".repeat(40),
                "#".repeat(20)
            )
        );
    }
}
