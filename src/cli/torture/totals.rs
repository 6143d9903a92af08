//! The `--tally` file, which sums up the results of several runs of `raftmap torture`.
//!
//! The file holds one [`TortureTotals`] as JSON. A run reads the file before it starts, to take the next unused seed,
//! and adds its results when it ends. A shell loop can thus test with ever new seeds and keep a single summary. The
//! field names are the keys in the file, so they must stay as they are.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::Path;

use raftmap::storage::fs::{File, Fs, write_all_at};
use raftmap::storage::os::OsFs;
use serde::{Deserialize, Serialize};

use super::catalogue::FaultKind;
use super::report::TortureReport;
use super::stats::Problem;

/// The most failed runs whose reasons the file lists.
const FAILED_RUNS_LISTED_MAX: usize = 100;

/// The sums over all runs so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TortureTotals {
    /// One more than the highest seed so far. The next run uses this seed unless `--seed` is given.
    next_seed: u64,
    runs: u64,
    /// The number of runs that have passed.
    passed: u64,
    seconds: u64,
    cycles: u64,
    processes_killed: u64,
    /// How often each fault took effect, by the name of its kind and then by the name of its variant.
    faults: BTreeMap<String, BTreeMap<String, u64>>,
    /// The number of client operations, whatever their outcome.
    operations: u64,
    /// The number of acknowledged writes.
    acknowledged: u64,
    /// The number of answered reads.
    reads: u64,
    /// The number of writes whose client never learned the outcome.
    unknown: u64,
    /// The number of writes whose client gave up asking for the outcome after all faults were undone.
    unresolved: u64,
    /// The number of linearizability checks.
    checks: u64,
    /// The number of checks that ran out of their budget without a result.
    checks_unknown: u64,
    /// The number of acknowledged writes that were lost.
    lost: u64,
    /// The number of writes that were applied twice.
    doubled: u64,
    /// The number of stale reads.
    stale: u64,
    /// The number of other violations that the checkers have found.
    others: u64,
    /// How often a key was found changed in a cycle after its last write.
    changed_later: u64,
    /// The number of failure messages in the runs' reports.
    problems: u64,
    /// The reasons why the first failed runs have failed, by seed.
    not_passed: BTreeMap<u64, String>,
}

impl TortureTotals {
    /// Reads the tally file at `path`. A missing file gives empty totals.
    ///
    /// # Errors
    /// The file cannot be read or parsed.
    pub(crate) fn load(path: &Path) -> Result<Self, Problem> {
        match std::fs::read(path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| {
                format!("{} is not a tally file: {error}; name another file", path.display())
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(format!("cannot read the tally {}: {error}", path.display())),
        }
    }

    /// Replaces the tally file at `path` atomically with these totals.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn save(&self, path: &Path) -> Result<(), Problem> {
        let saved = serde_json::to_string_pretty(self).map_err(io::Error::other);
        let saved = saved.and_then(|text| replace_file(path, format!("{text}\n").as_bytes()));
        saved.map_err(|error| format!("cannot write the tally {}: {error}", path.display()))
    }

    /// Adds the run in `report` to the current contents of the tally file at `path`, and returns the new totals.
    ///
    /// # Errors
    /// As [`load`](Self::load) and [`save`](Self::save).
    pub(crate) fn add_run_to_file(path: &Path, report: &TortureReport) -> Result<Self, Problem> {
        let mut totals = Self::load(path)?;
        totals.add(report);
        totals.save(path)?;
        Ok(totals)
    }

    /// Returns the seed for the next run, or `None` before the first run.
    pub(crate) fn next_seed(&self) -> Option<u64> {
        (self.runs > 0).then_some(self.next_seed)
    }

    /// Adds the results of one run.
    fn add(&mut self, report: &TortureReport) {
        let stats = &report.stats;
        self.next_seed = self.next_seed.max(report.seed.saturating_add(1));
        self.runs += 1;
        self.seconds += report.ran.as_secs();

        self.cycles += stats.cycles;
        self.processes_killed += stats.processes_killed;
        for (variant, count) in &stats.faults_with_effect {
            let (kind, name) = variant.name();
            *self.faults.entry(kind.json_name()).or_default().entry(name.to_owned()).or_default() += count;
        }

        self.operations += stats.operations();
        self.acknowledged += stats.acknowledged_writes;
        self.reads += stats.answered_reads;
        self.unknown += stats.unknown;
        self.unresolved += stats.unresolved;

        self.checks += stats.checks.total();
        self.checks_unknown += stats.checks.undecided_count();
        let lost = stats.findings_of_kind("lost");
        let doubled = stats.findings_of_kind("doubled");
        let stale = stats.findings_of_kind("stale read");
        self.lost += lost;
        self.doubled += doubled;
        self.stale += stale;
        self.others += stats.findings.values().sum::<u64>() - lost - doubled - stale;
        self.changed_later += stats.changed_later;
        self.problems += stats.failure_messages().len() as u64;

        match report.why_not_passed() {
            None => self.passed += 1,
            Some(why) if self.not_passed.len() < FAILED_RUNS_LISTED_MAX => {
                self.not_passed.insert(report.seed, why);
            }
            Some(_) => {}
        }
    }

    /// Returns how often any variant of `kind` took effect, in all runs.
    fn total_effective_faults(&self, kind: FaultKind) -> u64 {
        self.faults.get(&kind.json_name()).map_or(0, |variants| variants.values().sum())
    }
}

impl fmt::Display for TortureTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { runs, passed, acknowledged, lost, doubled, stale, problems, .. } = self;
        let minutes = self.seconds as f64 / 60.0;
        let [kills, pauses, partitions, full, wiped, replaced, mistakes, damaged] =
            FaultKind::ALL.map(|kind| self.total_effective_faults(kind));

        // The optional kinds of faults appear only if they have occurred.
        let gone = match wiped + replaced {
            0 => String::new(),
            _ => format!(", {wiped} emptied directories, {replaced} replaced machines"),
        };
        let mistakes = if mistakes == 0 { String::new() } else { format!(", {mistakes} operator mistakes") };
        let damaged = if damaged == 0 { String::new() } else { format!(", {damaged} damaged tables") };

        writeln!(
            f,
            "all runs    {passed} of {runs} passed, {minutes:.1} minutes; {kills} kills, {pauses} pauses, {partitions} \
             partitions and bad links, {full} full disks{gone}{mistakes}{damaged}"
        )?;
        write!(
            f,
            "            {acknowledged} writes acknowledged: {lost} lost, {doubled} doubled; {stale} stale reads, \
             {problems} problems"
        )
    }
}

/// Replaces the file at `path` atomically and durably, by writing and syncing a temporary file and renaming it.
fn replace_file(path: &Path, text: &[u8]) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let fresh = OsFs.temp(dir)?;
    write_all_at(&fresh, text, 0)?;
    fresh.sync_data()?;

    OsFs.persist(fresh, path)?;
    OsFs.sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cli::torture::catalogue::FaultVariant;
    use crate::cli::torture::stats::TortureStats;

    fn report(seed: u64) -> TortureReport {
        let faults_with_effect =
            [(FaultVariant::KillLeader, 2), (FaultVariant::Lossy, 1), (FaultVariant::FullOne, 1)].into();
        let stats = TortureStats {
            cycles: 3,
            processes_killed: 2,
            faults_with_effect,
            acknowledged_writes: 500,
            answered_reads: 100,
            ..TortureStats::default()
        };
        let fault_kinds = [FaultKind::Kill].into();
        TortureReport {
            seed,
            nodes: 3,
            fault_kinds,
            ran: Duration::from_secs(90),
            stats,
            complete: true,
            ..TortureReport::default()
        }
    }

    #[test]
    fn the_tally_file_sums_up_runs_and_gives_the_next_seed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("tally.json");
        assert_eq!(TortureTotals::load(&path).expect("none yet").next_seed(), None);
        TortureTotals::add_run_to_file(&path, &report(7)).expect("added");
        let mut lossy = report(5);
        lossy.stats.findings.insert("lost", 4);
        lossy.stats.findings.insert("torn read", 1);
        lossy.stats.add_problem("lost: x".into());
        let totals = TortureTotals::add_run_to_file(&path, &lossy).expect("added");
        assert_eq!(TortureTotals::load(&path), Ok(totals.clone()));
        assert_eq!(totals.next_seed(), Some(8), "of the highest so far");
        assert_eq!((totals.runs, totals.passed, totals.seconds, totals.cycles), (2, 1, 180, 6));
        assert_eq!((totals.faults["kill"]["leader"], totals.faults["partition"]["lossy"]), (4, 2));
        assert_eq!(
            (totals.operations, totals.acknowledged, totals.lost, totals.others),
            (1_200, 1_000, 4, 1)
        );
        assert_eq!(totals.not_passed, [(5, "lost: x".to_owned())].into());
        let text = totals.to_string();
        assert!(text.contains("1 of 2 passed, 3.0 minutes; 4 kills, 0 pauses, 2 partitions"), "{text}");
        assert!(text.contains("1000 writes acknowledged: 4 lost"), "{text}");
        assert_eq!(std::fs::read_dir(dir.path()).expect("readable").count(), 1, "nothing stays beside it");
    }

    #[test]
    fn an_invalid_tally_file_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("notes.txt");
        std::fs::write(&path, "mine").expect("written");
        let refused = TortureTotals::add_run_to_file(&path, &report(1)).expect_err("no tally");
        assert!(
            refused.contains("notes.txt is not a tally file") && refused.contains("name another file"),
            "{refused}"
        );
        assert_eq!(std::fs::read(&path).expect("readable"), b"mine");
    }

    #[test]
    fn the_tally_file_lists_a_bounded_number_of_failed_runs() {
        let mut totals = TortureTotals::default();
        for seed in 0..1_000 {
            totals.add(&TortureReport { complete: false, ..report(seed) });
        }
        assert_eq!((totals.runs, totals.passed, totals.not_passed.len()), (1_000, 0, FAILED_RUNS_LISTED_MAX));
    }
}
