//! The latency of this node's writes by stage, as monotonic sums: two readings give the mean for the interval between them. Only
//! a leader records any. For metrics only.

use std::collections::VecDeque;
use std::time::Duration;

use raftmap_storage::types::Index;

use crate::raft::BatchNumber;

/// Times are those of the host's monotonic clock.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct WriteLatencies {
    /// Writes that are in no batch yet.
    proposed_writes: u32,
    /// The sum of their arrival times.
    proposed_arrivals: Duration,
    /// Batches with entries that are not committed, oldest first. Bounded by what may be uncommitted.
    batches: VecDeque<SubmittedLogBatch>,
    writes: u64,
    propose: Duration,
    sync: Duration,
    replicate: Duration,
    apply: Duration,
    reply: Duration,
}

#[derive(Debug)]
struct SubmittedLogBatch {
    number: BatchNumber,
    through: Index,
    writes: u32,
    submitted_at: Duration,
    durable_at: Option<Duration>,
}

impl WriteLatencies {
    /// A write that `arrived` then has become an entry.
    pub(super) fn on_proposed(&mut self, arrived: Duration) {
        self.proposed_writes += 1;
        self.proposed_arrivals += arrived;
    }

    /// Everything proposed is on its way to the disks, in a batch that ends at `through`.
    pub(in crate::node::core::replica) fn on_submitted(
        &mut self,
        number: BatchNumber,
        through: Index,
        now: Duration,
    ) {
        let writes = std::mem::take(&mut self.proposed_writes);
        let arrivals = std::mem::take(&mut self.proposed_arrivals);
        if writes > 0 {
            self.propose += (now * writes).saturating_sub(arrivals);
            self.batches.push_back(SubmittedLogBatch {
                number,
                through,
                writes,
                submitted_at: now,
                durable_at: None,
            });
        }
    }

    /// This node's own disk has everything up to this batch.
    pub(in crate::node::core::replica) fn on_durable(&mut self, through: BatchNumber, now: Duration) {
        let here = self.batches.iter_mut().take_while(|sent| sent.number <= through);
        for sent in here {
            _ = sent.durable_at.get_or_insert(now);
        }
    }

    /// A quorum has everything up to this entry.
    pub(in crate::node::core::replica) fn on_committed(&mut self, through: Index, now: Duration) {
        let done = self.batches.iter().take_while(|sent| sent.through <= through).count();
        for sent in self.batches.drain(..done) {
            let durable_at = sent.durable_at.unwrap_or(now);
            self.sync += durable_at.saturating_sub(sent.submitted_at) * sent.writes;
            self.replicate += now.saturating_sub(durable_at) * sent.writes;
        }
    }

    /// A batch of `writes` was applied, and then answered.
    pub(in crate::node::core::replica) fn on_answered(
        &mut self,
        writes: usize,
        apply: Duration,
        reply: Duration,
    ) {
        let writes = u32::try_from(writes).unwrap_or(u32::MAX);
        self.writes += u64::from(writes);
        self.apply += apply * writes;
        self.reply += reply * writes;
    }

    /// Leadership has changed: stops tracking the writes in flight.
    pub(in crate::node::core::replica) fn forget_in_flight(&mut self) {
        self.proposed_writes = 0;
        self.proposed_arrivals = Duration::ZERO;
        self.batches = VecDeque::new();
    }

    /// The number of writes, and each stage's sum in microseconds, by name.
    pub(in crate::node::core::replica) fn stage_counters(&self) -> [(&'static str, u64); 6] {
        let micros = |sum: Duration| u64::try_from(sum.as_micros()).unwrap_or(u64::MAX);
        [
            ("node_writes", self.writes),
            ("node_writes_us_propose", micros(self.propose)),
            ("node_writes_us_sync", micros(self.sync)),
            ("node_writes_us_replicate", micros(self.replicate)),
            ("node_writes_us_apply", micros(self.apply)),
            ("node_writes_us_reply", micros(self.reply)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_latencies_are_summed_by_stage_for_each_write() {
        let mut stages = WriteLatencies::default();
        let us = Duration::from_micros;
        stages.on_proposed(us(100));
        stages.on_proposed(us(110));
        stages.on_submitted(BatchNumber(1), Index(2), us(120));
        stages.on_submitted(BatchNumber(2), Index(2), us(121));
        stages.on_proposed(us(130));
        stages.on_submitted(BatchNumber(3), Index(3), us(130));
        stages.on_durable(BatchNumber(2), us(320));
        stages.on_committed(Index(1), us(321));
        // A majority without this node's disk has committed both batches.
        stages.on_committed(Index(3), us(330));
        stages.on_answered(3, us(5), us(2));
        let sums = stages.stage_counters().map(|(_, sum)| sum);
        assert_eq!(sums, [3, 20 + 10, 2 * 200 + 200, 2 * 10, 15, 6]);
        stages.on_proposed(us(400));
        stages.forget_in_flight();
        stages.on_submitted(BatchNumber(4), Index(4), us(500));
        stages.on_committed(Index(4), us(600));
        assert_eq!(stages.stage_counters().map(|(_, sum)| sum), sums);
    }
}
