//! Advances a cluster's log past the versions of the cluster that an import comes from.
//!
//! A version is a log index, and `insert` builds its key from one. In a cluster with a shorter log, `insert` would sort before
//! imported keys and in time replace them. The state machine cannot avoid that, because released members must compute the same
//! keys from the same log. A log index cannot be skipped either, so each one costs an entry.

use raftmap::Clerk;
use raftmap::lines::pairs::ImportedPair;
use tokio::task::JoinSet;

use crate::cli::exit::CliFailure;
use crate::cli::terminal::progress::ThrottledProgressPrinter;

/// Maximum number of entries in flight.
const NO_OP_ENTRIES_IN_FLIGHT_MAX: u64 = 256;

/// The most entries that an operator is advised to write. A restore skips 2^32 indexes, which would take days.
const ADVISED_NO_OP_ENTRIES_MAX: u64 = 100_000_000;

/// What to do about a log that is `entries` behind the versions of an import.
pub(super) fn lag_advice(entries: u64) -> String {
    const RESTORE_TO_KEEP_VERSIONS_ADVICE: &str =
        "use `raftmap backup` and `raftmap restore`, which keep versions";
    match entries {
        ..=ADVISED_NO_OP_ENTRIES_MAX => {
            format!("import again with --max-advance {entries}, or {RESTORE_TO_KEEP_VERSIONS_ADVICE}")
        }
        _ => format!(
            "that is too many entries to write, as it is after every restore, so {RESTORE_TO_KEEP_VERSIONS_ADVICE}"
        ),
    }
}

/// Tracks the versions seen in an import, and the index that the log has reached.
pub(super) struct LogIndexAdvancer<'a> {
    clerk: &'a Clerk,
    /// The key that the entries name. The client must have the right to write it.
    key: Vec<u8>,
    /// Entries that may still be written.
    allowance: u64,
    /// Set by `--max-advance 0`: write no entries, and accept the risk.
    is_off: bool,
    /// An index that the log is known to have reached.
    reached: u64,
    /// The highest version that the log should pass.
    wanted: u64,
}

impl<'a> LogIndexAdvancer<'a> {
    pub(super) fn new(clerk: &'a Clerk, key: Vec<u8>, allowance: u64) -> Self {
        Self { clerk, key, allowance, is_off: allowance == 0, reached: 0, wanted: 0 }
    }

    /// Refuses a key that `insert` created at a version the log cannot be advanced to: a later `insert` could overwrite it.
    pub(super) async fn reject_unreachable_insert_version(
        &mut self,
        inserted: Option<u64>,
    ) -> Result<(), CliFailure> {
        let Some(version) = inserted.filter(|version| !self.is_off && *version > self.reached) else {
            return Ok(());
        };
        self.reached = self.clerk.read_index().await?;
        match version.saturating_sub(self.reached) {
            entries if entries <= self.allowance => Ok(()),
            entries => Err(CliFailure::not_done(format!(
                "keys were made by `insert` {entries} log entries ahead of this cluster, where `insert` would sort before them and \
                 could replace them: {}; --max-advance 0 takes them as they are",
                lag_advice(entries)
            ))),
        }
    }

    /// Advances the log to the highest of `versions` that the allowance is enough for.
    pub(super) async fn advance_past(
        &mut self,
        versions: Vec<u64>,
        progress: &mut ThrottledProgressPrinter,
    ) -> raftmap::Result<()> {
        self.wanted = versions.iter().copied().fold(self.wanted, u64::max);
        if !self.is_log_behind() || versions.is_empty() {
            return Ok(());
        }
        self.reached = self.clerk.read_index().await?;
        let limit = self.reached.saturating_add(self.allowance);
        let target = versions.into_iter().filter(|version| *version <= limit).max().unwrap_or(0);
        while self.reached < target {
            progress.report_if_due(|| format!("advancing the log, at entry {} of {target}", self.reached));
            let entries = (target - self.reached).min(NO_OP_ENTRIES_IN_FLIGHT_MAX);
            write_no_op_entries(self.clerk, &self.key, entries).await?;
            self.reached += entries;
            self.allowance -= entries;
        }
        Ok(())
    }

    /// Whether any version seen so far is beyond the end of the log.
    pub(super) fn is_log_behind(&self) -> bool {
        self.missing_entries().is_some()
    }

    /// How many more entries the log needs to pass every version seen so far.
    pub(super) fn missing_entries(&self) -> Option<u64> {
        self.wanted.checked_sub(self.reached).filter(|entries| *entries > 0)
    }
}

/// Writes no-op entries: a compare-and-put with an impossible version takes an entry and changes nothing, in every release.
async fn write_no_op_entries(clerk: &Clerk, key: &[u8], entries: u64) -> raftmap::Result<()> {
    let mut writes = JoinSet::new();
    for _ in 0..entries {
        let clerk = clerk.clone();
        let key = key.to_vec();
        writes.spawn(async move { clerk.compare_and_put(key, u64::MAX, "").await.map(drop) });
    }
    writes.join_all().await.into_iter().collect()
}

/// The version at which `insert` created this pair's key. A zero-padded number has the same form, but is rarely that low.
pub(super) fn pushed_key_version(pair: &ImportedPair) -> Option<u64> {
    parse_key_version(&pair.key).filter(|version| *version <= pair.version)
}

/// The version in a key of the form that `insert` makes: a prefix, the version in 16 hexadecimal digits, and the step in 3.
fn parse_key_version(key: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(key.last_chunk::<19>()?).ok()?;
    // No log reaches 2^48 entries, so keys that end in a hash are not mistaken for inserted ones.
    if !digits.starts_with("0000") || !digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u64::from_str_radix(digits.get(..16)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_advance_is_not_advised_for_an_index_gap_as_large_as_a_restore_leaves() {
        assert!(lag_advice(2_000_000).contains("--max-advance 2000000"));
        assert!(!lag_advice((1 << 32) + 415).contains("--max-advance"));
    }

    #[test]
    fn a_version_is_parsed_only_from_keys_in_the_format_that_insert_generates() {
        assert_eq!(parse_key_version(b"jobs/00000000000001af002"), Some(0x1af));
        assert_eq!(parse_key_version(b"\xff0000000100000007000"), Some((1 << 32) + 7));
        for key in [
            "",
            "jobs/1",
            "000000000000001af0",
            "9f86d081884c7d659a2f",
            "00000000000001AF002",
            "000000000000001éf02",
        ] {
            assert_eq!(parse_key_version(key.as_bytes()), None, "{key}");
        }
    }
}
