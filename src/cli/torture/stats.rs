//! The counters and failures that a run collects for its report.
//!
//! The fault injector, the clients' checks and the audit all write to one [`TortureStats`]. A run consists of *cycles*,
//! in each of which faults are injected and then *healed* (undone), and the result is checked. There are two types of
//! failures:
//!
//! - A *finding* is a violation that the linearizability checkers have found in the clients' history, such as a lost
//!   write or a stale read. Findings are counted by kind.
//! - A *problem* is any other failure, such as a node that crashed or replicas that differ.
//!
//! The same violation can be found several times: by several checkers, and again when the *ledger*, the file with the
//! history of all cycles, is checked at the end. The counts of findings therefore take the maximum of these sources
//! instead of their sum.
//!
//! A client's write ends in one of three ways. It is *acknowledged*, or *refused* with the guarantee that it was not
//! applied, or its outcome stays *unknown*. An unknown outcome is allowed if it can no longer be learned, as after the
//! client's session has expired. If the healed cluster merely fails to answer, the write is also *unresolved*, and that
//! fails the run.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::check::{
    LinearizabilityCheckCounts, LinearizabilityVerdict, Operation, OperationHistory, Outcome,
};
use raftmap::cluster::ClusterUuid;

use super::catalogue::{FaultKind, FaultVariant};
use super::large::TortureTableActivity;

/// The most messages that are kept of problems, and likewise of findings.
const REPORTED_PROBLEMS_MAX: usize = 50;

/// A reason why a run fails, as text for the report. No code interprets it.
pub(crate) type Problem = String;

/// A SIGKILL of the leader while no other fault was active. Times are nanoseconds since the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderKill {
    /// The time just before the signal was sent.
    pub(crate) before: u64,
    /// The time at which the process had exited.
    pub(crate) after: u64,
    /// The time at which the next fault began, or `u64::MAX` if none has begun. That fault may have delayed the
    /// election, so a later recovery is not measured.
    pub(crate) until: u64,
}

/// Everything that a run has counted and found so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct TortureStats {
    /// The number of completed cycles.
    pub(crate) cycles: u64,
    /// The number of cycles with too few acknowledged operations for a meaningful check.
    pub(crate) idle_cycles: u64,
    /// The total time under load.
    pub(crate) load: Duration,

    /// The number of faults that were started, whether or not they took effect.
    pub(crate) faults_begun: u64,
    /// How often each variant of a fault took effect. Depending on the variant, this means that all intended nodes were
    /// hit, the leader was hit, the nodes noticed their full disks, datagrams were affected, or a node died during
    /// recovery.
    pub(crate) faults_with_effect: BTreeMap<FaultVariant, u64>,
    /// The number of node processes that faults have killed.
    pub(crate) processes_killed: u64,
    /// The number of kills whose victims included the leader.
    pub(crate) leaders_killed: u64,
    /// The number of times that a node was started again after its first start.
    pub(crate) restarts: u64,
    /// The number of starts that a node correctly refused because its disk was full.
    pub(crate) refused_starts: u64,
    /// The length of each pause by SIGSTOP.
    pub(crate) pauses: Vec<Duration>,
    /// The leader kills of this cycle, which become `failovers` when the cycle's operations are counted.
    pub(crate) leader_kills: Vec<LeaderKill>,
    /// The time from each leader kill, with no other fault active, to the next acknowledged write.
    pub(crate) failovers: Vec<Duration>,

    /// Whether all replicas were equal at the latest comparison, or `None` before the first comparison.
    pub(crate) replicas_equal: Option<bool>,
    /// The first cluster id that a node reported. No member may ever report another.
    pub(crate) cluster_id: Option<ClusterUuid>,
    /// The time from healing to equal replicas, for each cycle.
    pub(crate) converged: Vec<Duration>,

    pub(crate) acknowledged_writes: u64,
    pub(crate) answered_reads: u64,
    pub(crate) unanswered_reads: u64,
    /// The number of writes whose client never learned the outcome.
    pub(crate) unknown: u64,
    /// The number of writes that the cluster guaranteed not to have applied.
    pub(crate) refused: u64,
    /// The number of writes whose client gave up asking for the outcome after healing. Any such write fails the run.
    pub(crate) unresolved: u64,

    /// The number of *write batches*, requests with several concurrent writes of one client, that the nodes received.
    /// This is a lower bound, because a restart resets a node's counter.
    pub(crate) write_batches: u64,
    /// A lower bound on the transactions that the nodes applied from *spans*, log entries that hold several writes.
    pub(crate) span_transactions: u64,
    /// A lower bound on the transactions that were committed in a *turn*, in which a transaction that has met a
    /// conflict has its keys to itself.
    pub(crate) turn_commits: u64,
    /// The work on tables. All counts are 0 without `--large`.
    pub(crate) tables: TortureTableActivity,
    /// How many transactions, views, watch events, locks and expiries of the application workloads ("recipes") were
    /// checked, by their name in the report.
    pub(crate) recipes: BTreeMap<&'static str, u64>,

    /// The number of linearizability checks, summed over the histories of all cycles.
    pub(crate) checks: LinearizabilityCheckCounts,
    /// The number of findings, by the name of their kind.
    pub(crate) findings: BTreeMap<&'static str, u64>,
    /// The number of reads of keys from earlier cycles, which nothing writes any more.
    pub(crate) read_again: u64,
    /// The number of reads that found a key from an earlier cycle changed. Any such read fails the run.
    pub(crate) changed_later: u64,
    /// The number of operations in the ledger, or `None` if the ledger was not checked.
    pub(crate) ledger_operations: Option<u64>,
    /// The number of reads and deletes that the audit made after the cycles. These operations are in the ledger too.
    pub(crate) audited: u64,
    /// The number of data directories that passed the offline verification at the end.
    pub(crate) verified: u64,

    /// The peak size of a node's log after its latest snapshot.
    pub(crate) log: PeakUsage,
    /// The peak size of a node's data directory.
    pub(crate) disk: PeakUsage,
    /// The peak resident memory of a node.
    pub(crate) memory: PeakUsage,

    /// The messages of the first findings.
    pub(crate) finding_messages: Vec<String>,
    /// The messages of the first problems.
    pub(crate) problems: Vec<Problem>,
}

/// The peak usage of a resource on any node, and the highest bound that has applied to it. Both are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeakUsage {
    pub(crate) bytes: u64,
    pub(crate) bound: u64,
}

impl PeakUsage {
    /// Records a measurement of `bytes`, and returns whether it is within `bound`.
    pub(crate) fn record_and_is_within(&mut self, bytes: u64, bound: u64) -> bool {
        *self = Self { bytes: self.bytes.max(bytes), bound: self.bound.max(bound) };
        bytes <= bound
    }
}

impl TortureStats {
    /// Records a problem, which fails the run. Once the list is full, further messages are dropped.
    pub(crate) fn add_problem(&mut self, problem: Problem) {
        if self.problems.len() < REPORTED_PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    /// Records the error of a check as a problem, if there is an error. Returns whether the check has succeeded.
    pub(crate) fn record_result(&mut self, result: Result<(), Problem>) -> bool {
        let Err(problem) = result else { return true };
        self.add_problem(problem);
        false
    }

    /// Returns the messages of all findings, followed by the messages of all problems.
    pub(crate) fn failure_messages(&self) -> Vec<&str> {
        self.finding_messages.iter().chain(&self.problems).map(String::as_str).collect()
    }

    fn add_finding_message(&mut self, message: String) {
        if self.finding_messages.len() < REPORTED_PROBLEMS_MAX {
            self.finding_messages.push(message);
        }
    }

    /// Counts the operations in a cycle's history by outcome, and measures the failovers after the cycle's leader
    /// kills.
    pub(crate) fn count_operations(&mut self, history: &OperationHistory) {
        for kill in std::mem::take(&mut self.leader_kills) {
            self.failovers.extend(failover_duration(&kill, history));
        }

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

    /// Records the checkers' verdict on the history of one cycle.
    pub(crate) fn record_verdict(&mut self, verdict: &LinearizabilityVerdict) {
        self.checks += verdict.checks;
        for (kind, count) in findings_by_kind(verdict) {
            *self.findings.entry(kind).or_default() += count;
        }

        for (checker, findings) in verdict.violations_by_checker() {
            for example in &findings.examples {
                self.add_finding_message(format!("{example} (by {checker})"));
            }
        }
    }

    /// Records the checkers' verdict on the whole ledger, and checks that the ledger is complete. The ledger covers
    /// every cycle's operations again, so only additional findings are counted.
    pub(crate) fn record_ledger_verdict(&mut self, verdict: &LinearizabilityVerdict) {
        self.ledger_operations = Some(verdict.operations);

        for (kind, count) in findings_by_kind(verdict) {
            let found = self.findings.entry(kind).or_default();
            *found = count.max(*found);
        }
        for example in verdict.violation_descriptions() {
            self.add_finding_message(format!("the ledger: {example}"));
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

    /// Returns the number of acknowledged writes and answered reads.
    pub(crate) fn acknowledged_operation_count(&self) -> u64 {
        self.acknowledged_writes + self.answered_reads
    }

    /// Returns the number of all client operations, whatever their outcome. The operations of the audit are not
    /// included.
    pub(crate) fn operations(&self) -> u64 {
        self.acknowledged_operation_count() + self.unanswered_reads + self.unknown + self.refused
    }

    /// Returns how often `variant` took effect.
    pub(crate) fn effective_faults_of_variant(&self, variant: FaultVariant) -> u64 {
        self.faults_with_effect.get(&variant).copied().unwrap_or(0)
    }

    /// Returns how often any variant of `kind` took effect.
    pub(crate) fn effective_faults_of_kind(&self, kind: FaultKind) -> u64 {
        self.faults_with_effect
            .iter()
            .filter(|(variant, _)| variant.kind() == kind)
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns the number of findings of the kind `name`, such as "lost".
    pub(crate) fn findings_of_kind(&self, name: &str) -> u64 {
        self.findings.get(name).copied().unwrap_or(0)
    }
}

/// Returns the number of findings of each kind. The checkers examine the same operations, so this is the highest count
/// of any checker and not their sum.
fn findings_by_kind(verdict: &LinearizabilityVerdict) -> BTreeMap<&'static str, u64> {
    let mut found = BTreeMap::new();
    for (_, findings) in verdict.violations_by_checker() {
        for (kind, count) in findings.counts_by_kind_name() {
            let most = found.entry(kind).or_default();
            *most = count.max(*most);
        }
    }
    found
}

/// Returns the time from `kill` to the first acknowledgement of a write that was sent after the leader had exited.
/// Returns `None` if no such write was acknowledged before the next fault began.
fn failover_duration(kill: &LeaderKill, history: &OperationHistory) -> Option<Duration> {
    let first_acknowledged = history
        .operations()
        .iter()
        .filter(|operation| operation.is_write() && operation.reply().is_some())
        .filter(|write| write.invoked_ns >= kill.after)
        .filter_map(Operation::returned_ns)
        .min()?;

    if first_acknowledged >= kill.until {
        return None;
    }
    Some(Duration::from_nanos(first_acknowledged.saturating_sub(kill.before)))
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
        assert_eq!((stats.findings_of_kind("lost"), stats.finding_messages.len()), (2, 3));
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
