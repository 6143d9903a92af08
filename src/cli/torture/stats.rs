//! The counters and findings of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::ClusterUuid;
use raftmap::check::{
    LinearizabilityCheckCounts, LinearizabilityVerdict, Operation, OperationHistory, Outcome,
};

use super::catalogue::{FaultKind, FaultVariant};
use super::large::TortureTableActivity;

/// The most problem messages that are kept, and the most finding messages.
const REPORTED_PROBLEMS_MAX: usize = 50;

/// A reason why a run fails, as text for the report. No code interprets it.
pub(crate) type Problem = String;

/// A SIGKILL of the leader while no other fault was active. Times are nanoseconds since the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderKill {
    /// Just before the signal was sent.
    pub(crate) before: u64,
    /// When the process had exited.
    pub(crate) after: u64,
    /// When the next fault began, which may have delayed the election.
    pub(crate) until: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TortureStats {
    /// Completed cycles of faults, healing and checks.
    pub(crate) cycles: u64,
    /// Cycles with too few acknowledged operations to check.
    pub(crate) idle_cycles: u64,
    /// The total time under load.
    pub(crate) load: Duration,
    /// Faults that were started, fully or in part.
    pub(crate) begun: u64,
    /// Faults that took effect, by variant: all intended nodes were hit, a leader fault hit a leader, nodes noticed their full
    /// disks, datagrams were affected, or a node died during recovery.
    pub(crate) fired: BTreeMap<FaultVariant, u64>,
    pub(crate) processes_killed: u64,
    pub(crate) leaders_killed: u64,
    pub(crate) restarts: u64,
    /// Starts that a node correctly refused because its disk was full.
    pub(crate) refused_starts: u64,
    /// How long processes were paused.
    pub(crate) pauses: Vec<Duration>,
    /// The leader kills of this cycle.
    pub(crate) leader_kills: Vec<LeaderKill>,
    /// Times from a leader kill, with no other fault active, to the next acknowledged write.
    pub(crate) failovers: Vec<Duration>,
    /// Whether all replicas were equal at the last comparison, if there was one.
    pub(crate) replicas_equal: Option<bool>,
    /// The first cluster id that a node reported. No member may ever report another.
    pub(crate) cluster_id: Option<ClusterUuid>,
    /// Times from healing to equal replicas.
    pub(crate) converged: Vec<Duration>,
    /// Operations by outcome.
    pub(crate) acknowledged_writes: u64,
    pub(crate) answered_reads: u64,
    pub(crate) unanswered_reads: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    /// Calls whose outcome stayed unknown after healing.
    pub(crate) unresolved: u64,
    /// A lower bound of the write batches that nodes received: a restart resets a node's counter.
    pub(crate) write_batches: u64,
    /// The same of the transactions that nodes applied from spans, and of those that were committed in a turn.
    pub(crate) span_transactions: u64,
    pub(crate) turn_commits: u64,
    /// All zero without `--large`.
    pub(crate) tables: TortureTableActivity,
    /// How many transactions, views, watch events, locks and expiries were checked, by name.
    pub(crate) recipes: BTreeMap<&'static str, u64>,
    /// Summed over all histories.
    pub(crate) checks: LinearizabilityCheckCounts,
    pub(crate) found: BTreeMap<&'static str, u64>,
    /// Keys of earlier cycles that were read again, and how many of them had changed.
    pub(crate) read_again: u64,
    pub(crate) changed_later: u64,
    /// The operations in the ledger, if the whole ledger was checked at the end as by `raftmap check`.
    pub(crate) ledger_operations: Option<u64>,
    /// The auditor's own reads and removals, which are in the ledger too.
    pub(crate) audited: u64,
    /// Directories that were verified offline.
    pub(crate) verified: u64,
    /// Peak bytes of a node's log after its latest snapshot, of its data directory, and of its memory.
    pub(crate) log: PeakUsage,
    pub(crate) disk: PeakUsage,
    pub(crate) memory: PeakUsage,
    /// The first findings of the checkers.
    pub(crate) examples: Vec<String>,
    /// The first other problems.
    pub(crate) problems: Vec<Problem>,
}

/// The peak usage seen on any node, and its bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeakUsage {
    pub(crate) bytes: u64,
    pub(crate) bound: u64,
}

impl PeakUsage {
    /// Records a measurement, and returns whether it is within the bound.
    pub(crate) fn record_and_is_within(&mut self, bytes: u64, bound: u64) -> bool {
        *self = Self { bytes: self.bytes.max(bytes), bound: self.bound.max(bound) };
        bytes <= bound
    }
}

impl TortureStats {
    pub(crate) fn add_problem(&mut self, problem: Problem) {
        if self.problems.len() < REPORTED_PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    /// Records the problem, if any. Returns whether `ended` is `Ok`.
    pub(crate) fn record_result(&mut self, ended: Result<(), Problem>) -> bool {
        ended.map_err(|problem| self.add_problem(problem)).is_ok()
    }

    /// All failure messages, findings first.
    pub(crate) fn failure_messages(&self) -> Vec<&str> {
        self.examples.iter().chain(&self.problems).map(String::as_str).collect()
    }

    fn add_violation_description(&mut self, message: String) {
        if self.examples.len() < REPORTED_PROBLEMS_MAX {
            self.examples.push(message);
        }
    }

    /// Counts what clients did in a cycle.
    pub(crate) fn count_operations(&mut self, history: &OperationHistory) {
        self.failovers.extend(failover_durations(&std::mem::take(&mut self.leader_kills), history));
        for operation in history.operations() {
            match operation.outcome {
                Outcome::Done { .. } if operation.is_write() => self.acknowledged_writes += 1,
                Outcome::Done { .. } => self.answered_reads += 1,
                Outcome::Unknown if operation.is_write() => self.unknown += 1,
                Outcome::Unknown => self.unanswered_reads += 1,
                Outcome::Refused { .. } => self.refused += 1,
            }
        }
    }

    /// Records the verdict of one cycle.
    pub(crate) fn record_verdict(&mut self, verdict: &LinearizabilityVerdict) {
        self.checks += verdict.checks;
        for (kind, count) in findings_by_kind(verdict) {
            *self.found.entry(kind).or_default() += count;
        }
        for (checker, findings) in verdict.violations_by_checker() {
            for example in &findings.examples {
                self.add_violation_description(format!("{example} (by {checker})"));
            }
        }
    }

    /// Records the verdict on the whole ledger. It covers every cycle's operations again, so only additional findings are
    /// counted.
    pub(crate) fn record_ledger_verdict(&mut self, verdict: &LinearizabilityVerdict) {
        self.ledger_operations = Some(verdict.operations);
        for (kind, count) in findings_by_kind(verdict) {
            let found = self.found.entry(kind).or_default();
            *found = count.max(*found);
        }
        for example in verdict.violation_descriptions() {
            self.add_violation_description(format!("the ledger: {example}"));
        }
        let checks = verdict.checks;
        if checks.has_too_many_undecided() {
            let unknown = checks.undecided_count();
            let checks = checks.total();
            self.add_problem(format!("the ledger: {unknown} of {checks} checks were inconclusive"));
        }
        let held = verdict.operations;
        let done = self.operations() + self.audited;
        if held != done {
            self.add_problem(format!("the ledger holds {held} operations, {done} were done"));
        }
    }

    /// Writes acknowledged and reads answered.
    pub(crate) fn acknowledged_operation_count(&self) -> u64 {
        self.acknowledged_writes + self.answered_reads
    }

    /// All client operations.
    pub(crate) fn operations(&self) -> u64 {
        self.acknowledged_operation_count() + self.unanswered_reads + self.unknown + self.refused
    }

    /// How often a variant took effect.
    pub(crate) fn effective_faults_of_variant(&self, variant: FaultVariant) -> u64 {
        self.fired.get(&variant).copied().unwrap_or(0)
    }

    /// How often any variant of a kind took effect.
    pub(crate) fn effective_faults_of_kind(&self, kind: FaultKind) -> u64 {
        self.fired.iter().filter(|(variant, _)| variant.kind() == kind).map(|(_, count)| count).sum()
    }

    /// Findings of one kind.
    pub(crate) fn findings_of_kind(&self, name: &str) -> u64 {
        self.found.get(name).copied().unwrap_or(0)
    }
}

/// For each kind of finding, the highest count of any checker. The checkers examine the same operations, so counts are not
/// summed.
fn findings_by_kind(verdict: &LinearizabilityVerdict) -> BTreeMap<&'static str, u64> {
    let mut found = BTreeMap::new();
    for (kind, count) in
        verdict.violations_by_checker().into_iter().flat_map(|(_, findings)| findings.counts_by_kind_name())
    {
        let most = found.entry(kind).or_default();
        *most = count.max(*most);
    }
    found
}

/// The time from each leader kill to the first acknowledgement of a write that was sent after the leader had exited.
fn failover_durations(leader_kills: &[LeaderKill], history: &OperationHistory) -> Vec<Duration> {
    let acked = |write: &&Operation| write.is_write() && write.reply().is_some();
    let next = |kill: &LeaderKill| {
        let writes = history.operations().iter().filter(acked).filter(|write| write.invoked_ns >= kill.after);
        writes.filter_map(Operation::returned_ns).min().filter(|returned| *returned < kill.until)
    };
    let took = |kill: &LeaderKill| next(kill).map(|at| Duration::from_nanos(at.saturating_sub(kill.before)));
    leader_kills.iter().filter_map(took).collect()
}

#[cfg(test)]
mod tests {
    use raftmap::check::{Call, KeyId, Reply, ValueFingerprint, ViolationKind as Found};

    use super::*;

    fn lost(count: u64) -> LinearizabilityVerdict {
        let mut verdict = LinearizabilityVerdict { operations: 10, ..LinearizabilityVerdict::default() };
        for number in 0..count {
            verdict.order.note(Found::Lost, || number.to_string());
        }
        verdict
    }

    #[test]
    fn a_finding_of_both_a_cycle_and_the_ledger_check_counts_once() {
        let mut stats = TortureStats { acknowledged_writes: 7, audited: 3, ..TortureStats::default() };
        stats.record_verdict(&lost(1));
        stats.record_verdict(&lost(1));
        stats.record_ledger_verdict(&lost(2));
        assert_eq!(stats.findings_of_kind("lost"), 2, "the cycles found both already");
        stats.record_ledger_verdict(&lost(3));
        assert_eq!(stats.findings_of_kind("lost"), 3, "one more finding");
        assert!(
            stats.failure_messages().iter().all(|message| message.contains("lost: ")),
            "{:?}",
            stats.failure_messages()
        );
    }

    #[test]
    fn a_ledger_with_too_few_or_too_many_operations_is_a_problem() {
        for (held, message) in
            [(9, "holds 9 operations, 10 were done"), (10, ""), (11, "holds 11 operations")]
        {
            let mut stats = TortureStats { acknowledged_writes: 7, audited: 3, ..TortureStats::default() };
            stats.record_ledger_verdict(&LinearizabilityVerdict { operations: held, ..lost(0) });
            assert_eq!(stats.problems.len(), usize::from(held != 10), "{held}");
            assert!(stats.problems.iter().all(|problem| problem.contains(message)), "{:?}", stats.problems);
        }
    }

    fn put(invoked_ns: u64, outcome: Outcome) -> Operation {
        let call = Call::Put(ValueFingerprint::of(b"x"));
        Operation { client: 0, number: 1, key: KeyId(0), call, invoked_ns, outcome }
    }

    fn acked(returned_ns: u64, version: u64) -> Outcome {
        Outcome::Done { returned_ns, index: version, reply: Reply::Stored { version } }
    }

    #[test]
    fn failover_time_is_measured_from_the_kill_to_the_next_acknowledged_write() {
        let mut history = OperationHistory::default();
        history.intern_key(b"k");
        for write in [
            put(90, acked(101, 1)),  // may have been the killed leader's last response
            put(101, acked(140, 2)), // sent before it was gone
            put(103, Outcome::Unknown),
            put(104, acked(510, 3)),
            put(511, acked(520, 4)),
        ] {
            history.push(write);
        }
        let kill = |before, after, until| LeaderKill { before, after, until };
        for (leader_kills, seen) in [
            (vec![kill(100, 102, u64::MAX), kill(500, 511, 521)], &[410, 20][..]),
            (vec![kill(512, 512, u64::MAX)], &[]), // nothing was acknowledged after it
            (vec![kill(100, 102, 510)], &[]),      // another fault was in the way
        ] {
            let mut stats = TortureStats { leader_kills, ..TortureStats::default() };
            stats.count_operations(&history);
            assert_eq!(stats.failovers, seen.iter().copied().map(Duration::from_nanos).collect::<Vec<_>>());
            assert!(stats.leader_kills.is_empty(), "the next cycle has its own");
        }
    }

    #[test]
    fn a_finding_of_several_checkers_counts_once() {
        let mut verdict = lost(2);
        verdict.witness.note(Found::Lost, || "1".into());
        let mut stats = TortureStats::default();
        stats.record_verdict(&verdict);
        assert_eq!((stats.findings_of_kind("lost"), stats.examples.len()), (2, 3));
    }

    #[test]
    fn peak_usage_keeps_the_maximum_and_flags_samples_above_the_bound() {
        let mut most = PeakUsage::default();
        assert!(
            most.record_and_is_within(10, 10)
                && !most.record_and_is_within(11, 10)
                && most.record_and_is_within(1, 10)
        );
        assert_eq!(most, PeakUsage { bytes: 11, bound: 10 });
    }

    #[test]
    fn the_number_of_kept_problem_messages_is_capped() {
        let mut stats = TortureStats::default();
        for number in 0..1_000 {
            stats.add_problem(number.to_string());
        }
        assert_eq!(stats.problems.len(), REPORTED_PROBLEMS_MAX);
    }
}
