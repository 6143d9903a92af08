//! The report of `raftmap demo`, as text or as one JSON object.
//!
//! The demo collects the same results as `raftmap torture`, but shows only those that concern kills. It also has its
//! own rule for passing: the run must have found no problem, and must have shown the cluster serving clients after the
//! death of a leader.
//!
//! A *failover* is the time from killing a leader to the next acknowledged write. A *finding* is a violation that the
//! linearizability checkers have found in the clients' history, such as a lost write or a stale read.

use std::fmt::{self, Write as _};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::torture::report::TortureReport;

/// The results of a run, as the demo judges and presents them. The wrapped report has the run's parameters, and its
/// counters in `stats`.
pub(super) struct DemoSummary(pub(super) TortureReport);

impl DemoSummary {
    /// Returns whether the run found no problem, and exercised the cluster enough to be conclusive.
    pub(super) fn passed(&self) -> bool {
        self.0.is_clean() && self.why_inconclusive().is_none()
    }

    /// Returns the reason why the run proves too little even if it found no problem, or `None` if the run is
    /// conclusive.
    fn why_inconclusive(&self) -> Option<String> {
        let stats = &self.0.stats;
        let reason = if stats.leaders_killed == 0 {
            "no leader was killed"
        } else if stats.acknowledged_writes == 0 {
            "no write was acknowledged"
        } else if stats.answered_reads == 0 {
            "no read was answered"
        } else if stats.failovers.is_empty() {
            "no write was acknowledged after a leader was killed"
        } else if stats.refused > stats.acknowledged_writes + stats.unknown {
            "most writes were refused"
        } else {
            return self.0.too_many_inconclusive_checks();
        };
        Some(reason.to_owned())
    }

    /// Returns the rate of all writes and of answered reads, over the time under load.
    fn operations_per_second(&self) -> u64 {
        let stats = &self.0.stats;
        let operations = stats.acknowledged_operation_count() + stats.unknown + stats.refused;
        (operations as f64 / stats.load.as_secs_f64().max(0.001)).round() as u64
    }

    /// Returns the number of findings of the kind `name`, or `None` if the run ended before anything was checked.
    fn findings_of_kind(&self, name: &str) -> Option<u64> {
        let stats = &self.0.stats;
        if stats.checks.total() == 0 {
            return None;
        }
        Some(stats.findings_of_kind(name))
    }

    /// Returns the report as JSON. Values that were not measured are `null`.
    pub(super) fn json(&self) -> Value {
        let TortureReport { seed, nodes, clients, stats, kept, .. } = &self.0;
        json!({
            "passed": self.passed(),
            "says_nothing": self.why_inconclusive(),
            "seed": seed,
            "nodes": nodes,
            "clients": clients,
            "seconds": stats.load.as_secs(),
            "ops_per_s": self.operations_per_second(),
            "acked": stats.acknowledged_writes,
            "unknown": stats.unknown,
            "not_done": stats.refused,
            "reads": stats.answered_reads,
            "lost": self.findings_of_kind("lost"),
            "doubled": self.findings_of_kind("doubled"),
            "reordered": self.findings_of_kind("reordered"),
            "never_sent": self.findings_of_kind("never sent"),
            "stale_reads": self.findings_of_kind("stale read"),
            "torn_reads": self.findings_of_kind("torn read"),
            "digests_equal": stats.replicas_equal,
            "kills": stats.processes_killed,
            "leader_kills": stats.leaders_killed,
            "restarts": stats.restarts,
            "failovers": stats.failovers.len(),
            "failover_p50_ms": median(&stats.failovers).map(milliseconds),
            "failover_max_ms": stats.failovers.iter().max().copied().map(milliseconds),
            "problems": stats.problems,
            "examples": stats.finding_messages,
            "dir": kept,
        })
    }

    /// Writes the lines about operations, kills and failovers.
    fn write_statistics(&self, text: &mut String) -> fmt::Result {
        let stats = &self.0.stats;
        let acked = stats.acknowledged_writes;
        let unknown = stats.unknown;
        let reads = stats.answered_reads;
        writeln!(text, "writes      {acked} acknowledged, {unknown} unknown, {} refused", stats.refused)?;
        writeln!(text, "reads       {reads}; {} operations/s in all", self.operations_per_second())?;

        let kills = stats.processes_killed;
        let leaders = stats.leaders_killed;
        let restarts = stats.restarts;
        writeln!(text, "kills       {kills}, {leaders} of them leaders; {restarts} restarts")?;

        match (median(&stats.failovers), stats.failovers.iter().max()) {
            (Some(median), Some(most)) => {
                let median = milliseconds(median);
                let most = milliseconds(*most);
                writeln!(
                    text,
                    "failover    median {median} ms, longest {most} ms, to the next acknowledged write"
                )
            }
            _ => writeln!(text, "failover    none was seen"),
        }
    }

    /// Writes the lines about findings, replicas and other problems.
    fn write_checks(&self, text: &mut String) -> fmt::Result {
        // Each kind of finding, by its name in the checkers and by its label in the report.
        let kinds = [
            ("lost", "lost"),
            ("doubled", "doubled"),
            ("reordered", "reordered"),
            ("never sent", "never sent"),
            ("stale read", "stale reads"),
            ("torn read", "torn reads"),
        ];
        // Either all kinds have a count, or none has because nothing was checked.
        let found = |(name, label)| self.findings_of_kind(name).map(|count| format!("{count} {label}"));
        match kinds.into_iter().map(found).collect::<Option<Vec<_>>>() {
            Some(found) => writeln!(text, "checked     {}", found.join(", "))?,
            None => writeln!(text, "checked     no: the run did not get that far")?,
        }

        let digests = match self.0.stats.replicas_equal {
            Some(true) => "equal on all nodes",
            Some(false) => "NOT equal",
            None => "not compared",
        };
        writeln!(text, "replicas    {digests}")?;

        if self.0.stats.unresolved > 0 {
            writeln!(text, "  {} calls unresolved after healing", self.0.stats.unresolved)?;
        }
        self.0.stats.failure_messages().iter().try_for_each(|message| writeln!(text, "  {message}"))
    }
}

impl fmt::Display for DemoSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        let seed = self.0.seed;
        self.write_statistics(&mut text)?;
        self.write_checks(&mut text)?;

        match (self.passed(), self.why_inconclusive()) {
            (true, _) => write!(text, "all is well (seed {seed})"),
            (false, Some(why)) => write!(text, "NOT PASSED: {why} (seed {seed})"),
            (false, None) => write!(text, "NOT PASSED (seed {seed})"),
        }?;

        if let Some(dir) = &self.0.kept {
            write!(text, "\nthe nodes' data and logs are in {}", dir.display())?;
        }
        f.write_str(&text)
    }
}

/// Returns the median, or `None` for an empty list. For an even count, this is the higher of the two middle values.
fn median(durations: &[Duration]) -> Option<Duration> {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use raftmap::check::{CheckTally, LinearizabilityCheckCounts};

    use super::*;
    use crate::cli::torture::stats::TortureStats;

    fn passing_summary() -> DemoSummary {
        let stats = TortureStats {
            load: Duration::from_secs(2),
            acknowledged_writes: 3,
            unknown: 1,
            refused: 4,
            answered_reads: 5,
            processes_killed: 2,
            leaders_killed: 1,
            failovers: vec![Duration::from_millis(400)],
            replicas_equal: Some(true),
            checks: LinearizabilityCheckCounts {
                answers: CheckTally { checks: 1_999, unknown: 1 },
                ..LinearizabilityCheckCounts::default()
            },
            ..TortureStats::default()
        };
        DemoSummary(TortureReport { seed: 7, stats, complete: true, ..TortureReport::default() })
    }

    #[test]
    fn the_median_of_an_even_count_is_the_higher_middle_value() {
        let ms = Duration::from_millis;
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[ms(9), ms(4), ms(7)]), Some(ms(7)));
        assert_eq!(median(&[ms(9), ms(4)]), Some(ms(9)));
    }

    #[test]
    fn any_single_failed_check_fails_the_demo() {
        assert!(passing_summary().passed(), "{}", passing_summary());
        let failing: [fn(&mut TortureReport); 11] = [
            |report| report.complete = false,
            |report| report.stats.leaders_killed = 0,
            |report| report.stats.acknowledged_writes = 0,
            |report| report.stats.answered_reads = 0,
            |report| report.stats.failovers.clear(),
            |report| report.stats.refused = 5,
            |report| report.stats.unresolved = 1,
            |report| report.stats.changed_later = 1,
            |report| report.stats.add_problem("node 2 exited unexpectedly".into()),
            |report| _ = report.stats.findings.insert("lost", 1),
            |report| report.stats.checks.answers.unknown = 2,
        ];
        for (number, break_it) in failing.into_iter().enumerate() {
            let mut summary = passing_summary();
            break_it(&mut summary.0);
            assert!(!summary.passed(), "{number}");
            assert!(summary.to_string().contains("NOT PASSED"), "{number}");
            assert_eq!(summary.json()["passed"], false, "{number}");
        }
    }

    #[test]
    fn unmeasured_figures_are_null_and_not_zero_in_the_demo_report() {
        let json = passing_summary().json();
        assert_eq!(
            (&json["lost"], &json["failover_p50_ms"], &json["ops_per_s"]),
            (&0.into(), &400.into(), &7.into())
        );
        let mut unseen = passing_summary();
        unseen.0.stats.failovers.clear();
        unseen.0.stats.checks = LinearizabilityCheckCounts::default();
        let json = unseen.json();
        for name in ["failover_p50_ms", "failover_max_ms", "lost", "stale_reads"] {
            assert_eq!(json[name], Value::Null, "{name}");
        }
        assert!(unseen.to_string().contains("checked     no: "), "{unseen}");
    }

    #[test]
    fn the_demo_report_starts_with_the_write_counts_and_ends_with_the_verdict() {
        let text = passing_summary().to_string();
        assert!(text.starts_with("writes      3 acknowledged, 1 unknown, 4 refused\n"), "{text}");
        assert!(
            text.contains("kills       2, 1 of them leaders") && text.ends_with("all is well (seed 7)"),
            "{text}"
        );
    }
}
