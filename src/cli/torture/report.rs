//! Decides whether a run of `raftmap torture` has passed, and presents its results as text or as one JSON object.
//!
//! A run passes if it is both clean and conclusive:
//!
//! - It is *clean* if it completed without a finding or a problem. A *finding* is a violation in the clients' history,
//!   such as a lost write or a stale read. A *problem* is any other failure, such as a crashed node.
//! - It is *conclusive* if it tested enough to mean something: the requested faults took effect, the clients were
//!   served, and the checkers reached a result.
//!
//! A run consists of *cycles*, in each of which faults are injected and undone, and the result is checked. Each *kind*
//! of fault, such as `kill`, has several *variants*, such as killing the leader. Even a short run must show an effect
//! of every requested kind, and a long run must show an effect of every variant.
//!
//! The keys of the JSON report are an interface that scripts rely on, so some differ from the names in the code. For
//! example, `says_nothing` is the reason why a run is inconclusive, and `slips` are operator mistakes. A key that ends
//! in `_min` holds a lower bound.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use raftmap::net::relay::DatagramCounts;
use serde_json::{Map, Value, json};

use super::catalogue::{FaultKind, FaultVariant, OperatorMistake};
use super::cluster::nodes::PeerFlags;
use super::stats::{PeakUsage, TortureStats};
use super::totals::TortureTotals;

/// The number of acknowledged operations below which a cycle is *idle*. A run is inconclusive if more than one in ten
/// of its cycles are idle.
pub(crate) const ACKED_OPERATIONS_PER_CYCLE_MIN: u64 = 50;
/// The fewest cycles that a run must have for each idle cycle.
const CYCLES_PER_IDLE_CYCLE_MIN: u64 = 10;
/// The number of started faults per variant that makes a run long enough to require an effect of every variant. With 20
/// variants, for example, that is required from 120 faults on.
pub(crate) const FAULTS_PER_VARIANT_MIN: u64 = 6;

/// The parameters and the results of a run. The parameters are set before the run, which then fills in the rest.
#[derive(Clone, Debug, Default)]
pub(crate) struct TortureReport {
    pub(crate) seed: u64,
    /// The number of nodes.
    pub(crate) nodes: u64,
    /// The number of clients whose history is checked.
    pub(crate) clients: u64,
    /// The kinds of faults that were requested.
    pub(crate) fault_kinds: BTreeSet<FaultKind>,
    /// Whether the map outgrows the nodes' memory, as with `--large`.
    pub(crate) is_large: bool,
    /// What the members' command lines say about their peers.
    pub(crate) peer_flags: PeerFlags,
    /// The length of the whole run, including setup and checks.
    pub(crate) ran: Duration,
    /// The counters, findings and problems of the run.
    pub(crate) stats: TortureStats,
    /// What happened to the datagrams on the network. All counts are 0 unless network faults were requested.
    pub(crate) datagrams: DatagramCounts,
    /// Whether the run finished all requested faults and checks.
    pub(crate) complete: bool,
    /// The path of the ledger, the file with every operation of the run, if that file was kept.
    pub(crate) history: Option<PathBuf>,
    /// The directory with the nodes' data, if it was kept.
    pub(crate) kept: Option<PathBuf>,
    /// The totals over this run and earlier runs, if `--tally` was given.
    pub(crate) totals: Option<TortureTotals>,
}

impl TortureReport {
    /// Returns whether the run is both clean and conclusive.
    pub(crate) fn passed(&self) -> bool {
        self.is_clean() && self.why_inconclusive().is_none()
    }

    /// Returns whether the run completed without a finding or a problem.
    pub(crate) fn is_clean(&self) -> bool {
        let stats = &self.stats;
        self.complete
            && stats.failure_messages().is_empty()
            && stats.findings.is_empty()
            && stats.unresolved == 0
            && stats.changed_later == 0
    }

    /// Returns the first reason why the run has not passed, or `None` if it has passed.
    pub(crate) fn why_not_passed(&self) -> Option<String> {
        if self.passed() {
            return None;
        }

        if let Some(message) = self.stats.failure_messages().first() {
            return Some((*message).to_owned());
        }
        Some(self.why_inconclusive().unwrap_or_else(|| "see its report".into()))
    }

    /// Returns the reason why the run proves too little even if it is clean, or `None` if the run is conclusive.
    pub(crate) fn why_inconclusive(&self) -> Option<String> {
        self.why_tables_are_untested()
            .or_else(|| self.why_faults_are_too_few())
            .or_else(|| self.why_load_is_too_low())
            .or_else(|| self.too_many_inconclusive_checks())
    }

    /// Returns a message if a run with `--large` has not tested [tables](raftmap::replica::tables). The nodes must have
    /// written a table, and the clients must have used the *bulk*, the keys that make the map large.
    fn why_tables_are_untested(&self) -> Option<String> {
        if !self.is_large {
            return None;
        }

        let tables = &self.stats.tables;
        if tables.tables_written() == 0 {
            return Some("no node wrote a table".into());
        }
        if tables.bulk_writes == 0 || tables.bulk_reads == 0 {
            return Some("the bulk keys were not both written and read".into());
        }
        None
    }

    /// Returns a message if a requested kind of fault never took effect, or in a long run one of its variants.
    fn why_faults_are_too_few(&self) -> Option<String> {
        let stats = &self.stats;

        // Damage to tables has a message of its own.
        if self.fault_kinds.contains(&FaultKind::Damage)
            && stats.effective_faults_of_kind(FaultKind::Damage) == 0
        {
            let damaged = stats.tables.damaged;
            return Some(format!("none of {damaged} damaged tables was found and repaired"));
        }

        for kind in &self.fault_kinds {
            if stats.effective_faults_of_kind(*kind) == 0 {
                return Some(format!("no fault of the kind `{}` took effect", kind));
            }
        }

        for variant in self.variants_without_effect() {
            if self.expects_every_variant(variant.kind()) {
                return Some(format!("`{variant}` never took effect in {} faults", stats.faults_begun));
            }
        }
        None
    }

    /// Returns a message if no cycle was completed, or if too many cycles were idle.
    fn why_load_is_too_low(&self) -> Option<String> {
        let cycles = self.stats.cycles;
        if cycles == 0 {
            return Some("no cycle was checked".into());
        }

        let idle = self.stats.idle_cycles;
        if idle * CYCLES_PER_IDLE_CYCLE_MIN > cycles {
            return Some(format!(
                "{idle} of {cycles} cycles acknowledged fewer than {ACKED_OPERATIONS_PER_CYCLE_MIN} operations"
            ));
        }
        None
    }

    /// Returns a message if too many linearizability checks ran out of their budget without a result.
    pub(crate) fn too_many_inconclusive_checks(&self) -> Option<String> {
        if !self.stats.checks.has_too_many_undecided() {
            return None;
        }

        let unknown = self.stats.checks.undecided_count();
        let checks = self.stats.checks.total();
        Some(format!("{unknown} of {checks} checks were inconclusive, more than one in a thousand of a kind"))
    }

    /// Returns the variants of the requested kinds that never took effect.
    fn variants_without_effect(&self) -> Vec<FaultVariant> {
        let mut variants = FaultVariant::applicable_variants(&self.fault_kinds, self.nodes);
        variants.retain(|variant| self.stats.effective_faults_of_variant(*variant) == 0);
        variants
    }

    /// Returns whether the run has started enough faults that every variant of `kind` should have taken effect.
    fn expects_every_variant(&self, kind: FaultKind) -> bool {
        // Operator mistakes cannot miss, so one round through all of them is enough.
        let mistakes = self.stats.effective_faults_of_kind(FaultKind::Operator);
        if kind == FaultKind::Operator {
            return mistakes >= OperatorMistake::ALL.len() as u64;
        }

        // `faults_begun` includes the mistakes, which say nothing about the other variants.
        let variants = FaultVariant::applicable_variants(&self.fault_kinds, self.nodes)
            .into_iter()
            .filter(|variant| variant.kind() != FaultKind::Operator);
        self.stats.faults_begun >= mistakes + FAULTS_PER_VARIANT_MIN * variants.count() as u64
    }

    /// Returns the name of each variant of `kind`, and how often the variant took effect. The list is empty if the kind
    /// was not requested.
    fn effective_faults(&self, kind: FaultKind) -> Vec<(&'static str, u64)> {
        if !self.fault_kinds.contains(&kind) {
            return Vec::new();
        }

        let variants = FaultVariant::applicable_variants(&[kind].into(), self.nodes).into_iter();
        variants.map(|variant| (variant.name().1, self.stats.effective_faults_of_variant(variant))).collect()
    }

    /// Returns the rate of all client operations, over the length of the whole run.
    fn operations_per_second(&self) -> u64 {
        (self.stats.operations() as f64 / self.ran.as_secs_f64().max(0.001)).round() as u64
    }

    /// Returns the report as one flat JSON object, which has the members of all sections.
    pub(crate) fn json(&self) -> Value {
        let parts = [
            self.verdict_and_parameters_json(),
            self.faults_json(),
            self.operations_json(),
            self.findings_json(),
        ];

        let members = parts.into_iter().filter_map(|part| match part {
            Value::Object(members) => Some(members),
            _ => None,
        });
        Value::Object(members.flatten().collect())
    }

    /// Returns the JSON members for the verdict, the parameters and the files of the run.
    fn verdict_and_parameters_json(&self) -> Value {
        let stats = &self.stats;
        json!({
            "passed": self.passed(),
            "complete": self.complete,
            "says_nothing": self.why_inconclusive(),
            "seed": self.seed,
            "nodes": self.nodes,
            "clients": self.clients,
            "faults": self.fault_kinds.iter().map(|kind| kind.json_name()).collect::<Vec<_>>(),
            "tables": self.is_large.then(|| stats.tables.json()),
            "bootstrap": "init",
            "peer_flag": if self.peer_flags == PeerFlags::Join { "join" } else { "peers" },
            "cluster_id": stats.cluster_id.map(|id| id.to_string()),
            "seconds": self.ran.as_secs(),
            "cycles": stats.cycles,
            "idle_cycles": stats.idle_cycles,
            "history": self.history,
            "dir": self.kept,
            "tally": self.totals,
        })
    }

    /// Returns the JSON members for the faults. Each kind has an object that counts its variants.
    fn faults_json(&self) -> Value {
        let stats = &self.stats;
        let datagrams = &self.datagrams;
        let by_variant = |kind| {
            let variants =
                self.effective_faults(kind).into_iter().map(|(name, count)| (name.to_owned(), json!(count)));
            Value::from(variants.collect::<Map<_, _>>())
        };

        json!({
            "faults_begun": stats.faults_begun,
            "never_fired": self.variants_without_effect().into_iter().map(FaultVariant::json_name).collect::<Vec<_>>(),
            "kills": by_variant(FaultKind::Kill),
            "processes_killed": stats.processes_killed,
            "restarts": stats.restarts,
            "pauses": by_variant(FaultKind::Stop),
            "pause_max_ms": longest_ms(&stats.pauses),
            "partitions": by_variant(FaultKind::Partition),
            "disk_full": by_variant(FaultKind::Disk),
            "wiped": by_variant(FaultKind::Wipe),
            "replaced": by_variant(FaultKind::Replace),
            "slips": by_variant(FaultKind::Operator),
            "damage": by_variant(FaultKind::Damage),
            "refused_starts": stats.refused_starts,
            "datagrams": {
                "sent": datagrams.came,
                "cut": datagrams.cut,
                "lost": datagrams.lost,
                "doubled": datagrams.doubled,
                "delayed": datagrams.delayed,
                "held_back": datagrams.held,
                "overflowed": datagrams.overflowed,
            },
        })
    }

    /// Returns the JSON members for the clients' operations, the recovery times and the peak resource usage.
    fn operations_json(&self) -> Value {
        let stats = &self.stats;
        json!({
            "operations": stats.operations(),
            "ops_per_s": self.operations_per_second(),
            "acknowledged": stats.acknowledged_writes,
            "reads": stats.answered_reads,
            "reads_unanswered": stats.unanswered_reads,
            "unknown": stats.unknown,
            "refused": stats.refused,
            "unresolved": stats.unresolved,
            "write_batches_min": stats.write_batches,
            "span_transactions_min": stats.span_transactions,
            "turn_commits_min": stats.turn_commits,
            "failovers": stats.failovers.len(),
            "failover_max_ms": longest_ms(&stats.failovers),
            "converged_max_ms": longest_ms(&stats.converged),
            "log_bytes_max": stats.log.bytes,
            "log_bytes_bound": stats.log.bound,
            "disk_bytes_max": stats.disk.bytes,
            "disk_bytes_bound": stats.disk.bound,
            "memory_bytes_max": stats.memory.bytes,
            "memory_bytes_bound": stats.memory.bound,
        })
    }

    /// Returns the JSON members for what was checked and what was found.
    fn findings_json(&self) -> Value {
        let stats = &self.stats;
        json!({
            "lost": stats.findings_of_kind("lost"),
            "doubled": stats.findings_of_kind("doubled"),
            "stale": stats.findings_of_kind("stale read"),
            "findings": stats.findings,
            "recipes": stats.recipes,
            "checks": stats.checks.total(),
            "checks_unknown": stats.checks.undecided_count(),
            "read_again": stats.read_again,
            "changed_later": stats.changed_later,
            "audited": stats.audited,
            "ledger_operations": stats.ledger_operations,
            "directories_verified": stats.verified,
            "problems": stats.failure_messages(),
        })
    }

    /// Writes the lines about the faults that took effect, and about what they did to tables, datagrams and processes.
    fn write_faults(&self, text: &mut String) -> fmt::Result {
        let stats = &self.stats;
        for kind in &self.fault_kinds {
            let variants = self.effective_faults(*kind).into_iter();
            let variants: Vec<String> =
                variants.map(|(name, count)| format!("{count} {}", name.replace('_', " "))).collect();
            let kind_name = kind.to_string();
            writeln!(
                text,
                "{kind_name:<12}{}: {}",
                stats.effective_faults_of_kind(*kind),
                variants.join(", ")
            )?;
        }

        if self.is_large {
            write!(text, "{}", stats.tables)?;
        }

        // The "recipes" are the clients that use transactions, watches and locks.
        if !stats.recipes.is_empty() {
            let judged: Vec<String> =
                stats.recipes.iter().map(|(name, count)| format!("{count} {name}")).collect();
            writeln!(text, "recipes     {}", judged.join(", "))?;
        }

        let DatagramCounts { came, cut, lost, doubled, held, .. } = self.datagrams;
        if self.fault_kinds.contains(&FaultKind::Partition) {
            writeln!(
                text,
                "datagrams   {came}: {cut} cut off, {lost} lost, {doubled} doubled, {held} held back"
            )?;
        }

        let kills = stats.processes_killed;
        let restarts = stats.restarts;
        let refused = stats.refused_starts;
        writeln!(text, "processes   {kills} killed, {restarts} restarts, {refused} refused on a full disk")
    }

    /// Writes the lines about the operations, the recovery times and the peak resource usage.
    fn write_statistics(&self, text: &mut String) -> fmt::Result {
        let stats = &self.stats;
        let cycles = stats.cycles;
        let operations = stats.operations();
        let rate = self.operations_per_second();
        writeln!(text, "operations  {operations} in {} s and {cycles} cycles, {rate}/s", self.ran.as_secs())?;

        let acked = stats.acknowledged_writes;
        let reads = stats.answered_reads;
        let unknown = stats.unknown;
        let refused = stats.refused;
        let unanswered = stats.unanswered_reads;
        writeln!(
            text,
            "            {acked} writes acknowledged, {unknown} unknown, {refused} refused; {reads} reads, \
             {unanswered} more without an answer"
        )?;

        let count = stats.failovers.len();
        writeln!(
            text,
            "failovers   {count}, {} to the next acknowledged write",
            longest_text(&stats.failovers)
        )?;
        writeln!(text, "pauses      {}", longest_text(&stats.pauses))?;
        writeln!(text, "healed      {} to equal replicas", longest_text(&stats.converged))?;

        let log = usage_text(stats.log);
        let disk = usage_text(stats.disk);
        let memory = usage_text(stats.memory);
        writeln!(text, "a node      at most {log} of log, {disk} of disk, {memory} of memory")
    }

    /// Writes the lines about what was checked and what was found.
    fn write_findings(&self, text: &mut String) -> fmt::Result {
        let stats = &self.stats;
        let lost = stats.findings_of_kind("lost");
        let doubled = stats.findings_of_kind("doubled");
        let stale = stats.findings_of_kind("stale read");
        let others = stats.findings.values().sum::<u64>() - lost - doubled - stale;
        writeln!(text, "checked     {lost} lost, {doubled} doubled, {stale} stale, {others} other findings")?;

        let checks = stats.checks.total();
        let unknown = stats.checks.undecided_count();
        let again = stats.read_again;
        let changed = stats.changed_later;
        let verified = stats.verified;
        writeln!(
            text,
            "            {checks} checks, {unknown} inconclusive; {again} keys of earlier cycles read again, {changed} changed"
        )?;

        let unresolved = stats.unresolved;
        writeln!(text, "            {verified} logs verified offline, {unresolved} calls unresolved")?;

        match stats.ledger_operations {
            Some(count) => writeln!(text, "            the whole ledger was checked, {count} operations"),
            None => writeln!(text, "            the whole ledger was not checked"),
        }
    }
}

impl fmt::Display for TortureReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write_faults(&mut text)?;
        self.write_statistics(&mut text)?;
        self.write_findings(&mut text)?;

        for problem in self.stats.failure_messages() {
            writeln!(text, "  {problem}")?;
        }
        if let Some(totals) = &self.totals {
            writeln!(text, "{totals}")?;
        }

        // If there are failure messages, they already explain the verdict.
        let reason = if self.stats.failure_messages().is_empty() { self.why_inconclusive() } else { None };
        match (self.passed(), reason) {
            (true, _) => writeln!(text, "all is well (seed {})", self.seed),
            (false, Some(why)) => writeln!(text, "NOT PASSED: {why} (seed {})", self.seed),
            (false, None) => writeln!(text, "NOT PASSED (seed {})", self.seed),
        }?;

        if let Some(history) = &self.history {
            writeln!(text, "the ledger is {}", history.display())?;
        }
        if let Some(dir) = &self.kept {
            writeln!(text, "the nodes' data and logs are in {}", dir.display())?;
        }
        f.write_str(text.trim_end())
    }
}

/// Describes the longest of `times` for the text report.
fn longest_text(times: &[Duration]) -> String {
    match longest_ms(times) {
        Some(millis) => format!("at most {millis} ms"),
        None => "none was seen".into(),
    }
}

/// Describes a peak usage and its bound for the text report.
fn usage_text(peak: PeakUsage) -> String {
    const MIB: f64 = 1_024.0 * 1_024.0;
    format!("{:.1} of {:.1} MiB", peak.bytes as f64 / MIB, peak.bound as f64 / MIB)
}

/// Returns the longest of `times` in milliseconds, or `None` for an empty list.
fn longest_ms(times: &[Duration]) -> Option<u64> {
    times.iter().max().map(|time| time.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use raftmap::check::{
        CheckTally, LinearizabilityCheckCounts, LinearizabilityVerdict, ViolationKind as Found,
    };

    use super::*;

    /// A run that passes.
    fn passing_report() -> TortureReport {
        let faults_with_effect =
            [FaultVariant::KillLeader, FaultVariant::StopOne, FaultVariant::Storm, FaultVariant::FullOne]
                .map(|variant| (variant, 1))
                .into();
        let stats = TortureStats {
            cycles: 20,
            faults_with_effect,
            acknowledged_writes: 1_000,
            audited: 10,
            checks: LinearizabilityCheckCounts {
                answers: CheckTally { checks: 5_000, unknown: 0 },
                ..LinearizabilityCheckCounts::default()
            },
            ..TortureStats::default()
        };
        let fault_kinds = [FaultKind::Kill, FaultKind::Stop, FaultKind::Partition, FaultKind::Disk].into();
        TortureReport { seed: 7, nodes: 3, fault_kinds, stats, complete: true, ..TortureReport::default() }
    }

    #[track_caller]
    fn assert_fails(change: impl FnOnce(&mut TortureReport), message: &str) {
        let mut report = passing_report();
        change(&mut report);
        assert!(!report.passed() && report.json()["passed"] == false);
        let text = report.to_string();
        assert!(text.contains("NOT PASSED") && text.contains(message), "{text}");
    }

    #[test]
    fn a_complete_run_without_findings_passes() {
        let report = passing_report();
        assert!(report.passed(), "{report}");
        let json = report.json();
        assert_eq!(
            (&json["passed"], &json["lost"], &json["kills"]["leader"]),
            (&true.into(), &0.into(), &1.into())
        );
        assert!(report.to_string().contains("all is well (seed 7)"), "{report}");
    }

    #[test]
    fn a_run_with_any_finding_or_problem_fails() {
        assert_fails(|report| _ = report.stats.findings.insert("lost", 1), "1 lost");
        assert_fails(|report| _ = report.stats.findings.insert("torn read", 2), "2 other findings");
        assert_fails(|report| report.stats.add_problem("replicas differ".into()), "replicas differ");
        assert_fails(|report| report.stats.unresolved = 1, "1 calls unresolved");
        assert_fails(|report| report.stats.changed_later = 1, "1 changed");
        assert_fails(|report| report.complete = false, "");
    }

    #[test]
    fn a_run_with_too_few_faults_or_checks_fails_as_inconclusive() {
        for (variant, kind) in [
            (FaultVariant::KillLeader, "kill"),
            (FaultVariant::StopOne, "stop"),
            (FaultVariant::Storm, "partition"),
            (FaultVariant::FullOne, "disk"),
        ] {
            let message = format!("no fault of the kind `{kind}` took effect");
            assert_fails(|report| _ = report.stats.faults_with_effect.remove(&variant), &message);
        }
        assert_fails(|report| report.stats.cycles = 0, "no cycle was checked");
        assert_fails(|report| report.stats.idle_cycles = 3, "3 of 20 cycles acknowledged fewer than 50");
        assert_fails(|report| report.stats.checks.answers.unknown = 6, "6 of 5000 checks were inconclusive");
    }

    #[test]
    fn a_run_with_a_large_map_fails_without_written_tables_or_a_repaired_damage() {
        assert_fails(|report| report.is_large = true, "no node wrote a table");
        let mut large = TortureReport { is_large: true, ..passing_report() };
        large.stats.tables.add_counter_increases(1, None, [1; 5]);
        assert_fails(|report| *report = large.clone(), "the bulk keys were not both written and read");
        large.stats.tables.bulk_writes = 1;
        large.stats.tables.bulk_reads = 1;
        assert!(large.passed() && large.json()["tables"]["written_min"] == 1, "{large}");
        large.fault_kinds.insert(FaultKind::Damage);
        large.stats.tables.damaged = 2;
        large.stats.tables.damage_found = 1;
        assert_fails(|report| *report = large.clone(), "none of 2 damaged tables was found and repaired");
        large.stats.faults_with_effect.insert(FaultVariant::DamageStopped, 1);
        assert!(large.passed() && large.to_string().contains("2 damaged, 1 found"), "{large}");
    }

    #[test]
    fn a_long_run_fails_if_a_fault_variant_never_took_effect() {
        let all = FaultVariant::applicable_variants(&passing_report().fault_kinds, 3);
        for missing in &all {
            let faults_with_effect =
                all.iter().filter(|variant| *variant != missing).map(|variant| (*variant, 1)).collect();
            let enough = FAULTS_PER_VARIANT_MIN * all.len() as u64;
            let stats = TortureStats { faults_begun: enough, faults_with_effect, ..passing_report().stats };
            let message = format!("`{missing}` never took effect in {enough} faults");
            assert_fails(|report| report.stats = stats.clone(), &message);
            let short = TortureReport {
                stats: TortureStats { faults_begun: enough - 1, ..stats },
                ..passing_report()
            };
            assert!(short.passed(), "{missing} was not to be expected yet");
            assert_eq!(short.json()["never_fired"], json!([missing.to_string()]));
        }
        assert_eq!(passing_report().json()["kills"]["all"], 0, "a count of zero is reported too");
        assert_eq!(
            passing_report().json()["partitions"]["ring"],
            Value::Null,
            "three nodes have no ring partition"
        );
    }

    #[test]
    fn a_run_fails_if_a_due_operator_mistake_never_took_effect() {
        let with = |report: &mut TortureReport, count| {
            report.fault_kinds.insert(FaultKind::Operator);
            report.stats.faults_with_effect.insert(FaultVariant::Operator(OperatorMistake::Unmounted), count);
        };
        assert_fails(|report| with(report, 0), "no fault of the kind `operator` took effect");
        assert_fails(|report| with(report, 10), "`operator init again` never took effect");
        let mut short = passing_report();
        with(&mut short, 1);
        assert!(short.passed(), "{short}");
        assert_eq!(short.json()["faults"][4], "slip");
        assert!(short.json()["never_fired"].as_array().is_some_and(|all| all.contains(&json!("slip stray"))));
        assert_eq!(
            (&short.json()["slips"]["unmounted"], &short.json()["slips"]["stray"]),
            (&json!(1), &json!(0))
        );
    }

    #[test]
    fn a_run_fails_if_the_check_of_the_whole_ledger_fails() {
        let verdict = LinearizabilityVerdict { operations: 1_010, ..LinearizabilityVerdict::default() };
        let mut fine = passing_report();
        fine.stats.record_ledger_verdict(&verdict);
        assert!(fine.passed(), "{fine}");
        let short = LinearizabilityVerdict { operations: 1_009, ..verdict.clone() };
        assert_fails(
            |report| report.stats.record_ledger_verdict(&short),
            "holds 1009 operations, 1010 were done",
        );
        let mut unknown = verdict.clone();
        unknown.checks.windows = CheckTally { checks: 9, unknown: 1 };
        assert_fails(|report| report.stats.record_ledger_verdict(&unknown), "1 of 9 checks");
        let mut stale = verdict;
        stale.search.note(Found::StaleRead, || "at 7".into());
        assert_fails(|report| report.stats.record_ledger_verdict(&stale), "the ledger: stale read: at 7");
        assert_fails(|report| report.stats.record_ledger_verdict(&stale), "0 lost, 0 doubled, 1 stale");
    }

    #[test]
    fn the_report_gives_the_ledgers_path_only_if_the_file_was_kept() {
        let mut report = passing_report();
        assert!(report.json()["history"].is_null() && !report.to_string().contains("the ledger is"));
        report.history = Some("h.jsonl".into());
        assert!(
            report.json()["history"] == "h.jsonl" && report.to_string().contains("the ledger is h.jsonl")
        );
    }
}
