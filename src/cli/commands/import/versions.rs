//! Advances a cluster's log past the versions of the cluster from which an import comes.
//!
//! A key's *version* is the log index of its last change. The transaction step `insert` (`push` in the library) creates
//! a key from a prefix and its own version, so that later keys sort after earlier ones. Suppose that a key was inserted
//! at index 5,000, and is imported into a cluster whose log ends at 100. New keys would then sort before the imported
//! key, and the one inserted at index 5,000 would replace it. The fencing tokens of locks are log indexes too, and
//! would repeat.
//!
//! The state machine cannot choose other keys to avoid this, because a stored log must always give the same
//! keys. A log index cannot be skipped either. So the import writes one *no-op entry*, a write that
//! changes nothing, for each missing index: 4,900 in the example. `--max-advance` limits their number, which is called
//! the *allowance*.

use raftmap::Clerk;
use raftmap::lines::pairs::ImportedPair;
use tokio::task::JoinSet;

use crate::cli::exit::CliFailure;
use crate::cli::terminal::progress::ThrottledProgressPrinter;

/// The most no-op entries that are written concurrently.
const NO_OP_ENTRIES_IN_FLIGHT_MAX: u64 = 256;

/// The most no-op entries that an operator is advised to write. A restore skips at least 2^32 indexes, and writing that many
/// entries would take days.
const ADVISED_NO_OP_ENTRIES_MAX: u64 = 100_000_000;

/// Returns advice for an operator whose cluster's log is `entries` behind the versions of an import.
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

/// Tracks the versions in an import, and writes no-op entries until the log has reached them.
pub(super) struct LogIndexAdvancer<'a> {
    clerk: &'a Clerk,
    /// The key that the no-op entries name. The client must have the right to write it.
    key: Vec<u8>,
    /// The number of no-op entries that may still be written.
    allowance: u64,
    /// Whether `--max-advance 0` was given, by which the user accepts the risk of a log that stays behind.
    is_off: bool,
    /// An index that the log is known to have reached.
    reached: u64,
    /// The highest version seen so far, which the log should reach.
    wanted: u64,
}

impl<'a> LogIndexAdvancer<'a> {
    pub(super) fn new(clerk: &'a Clerk, key: Vec<u8>, allowance: u64) -> Self {
        Self { clerk, key, allowance, is_off: allowance == 0, reached: 0, wanted: 0 }
    }

    /// Fails if the allowance does not suffice to reach `inserted`, the highest version in a key that `insert` created.
    /// A later `insert` could overwrite that key.
    pub(super) async fn reject_unreachable_insert_version(
        &mut self,
        inserted: Option<u64>,
    ) -> Result<(), CliFailure> {
        let risk = "`insert` would sort before the keys that it made there, and could replace them";
        self.reject_unreachable(inserted.unwrap_or(0), 0, risk).await
    }

    /// Fails if the allowance does not suffice to reach `index`, the highest in the import, once `puts` more pairs have
    /// each taken an entry.
    pub(super) async fn reject_unreachable_index(&mut self, index: u64, puts: u64) -> Result<(), CliFailure> {
        self.reject_unreachable(index, puts, "versions and fencing tokens would repeat").await
    }

    async fn reject_unreachable(&mut self, version: u64, puts: u64, risk: &str) -> Result<(), CliFailure> {
        if self.is_off || version <= self.reached {
            return Ok(());
        }

        // Other clients may have advanced the log meanwhile.
        self.reached = self.clerk.read_index().await?;
        match version.saturating_sub(self.reached).saturating_sub(puts) {
            entries if entries <= self.allowance => Ok(()),
            entries => Err(CliFailure::not_done(format!(
                "the exporting cluster was {entries} log entries ahead of this one, so {risk}: {}; --max-advance 0 accepts \
                 that risk",
                lag_advice(entries)
            ))),
        }
    }

    /// Advances the log to the highest of `versions` that the allowance can reach. Higher versions are remembered for
    /// [`Self::missing_entries`].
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
        // A version that is out of reach is left alone, instead of spending the allowance on a part of the way.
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

    /// Returns whether any version seen so far lies beyond the known end of the log.
    pub(super) fn is_log_behind(&self) -> bool {
        self.missing_entries().is_some()
    }

    /// Returns how many more entries the log needs to reach every version seen so far, or `None` if it needs none.
    pub(super) fn missing_entries(&self) -> Option<u64> {
        self.wanted.checked_sub(self.reached).filter(|entries| *entries > 0)
    }
}

/// Writes `entries` no-op entries concurrently. Each is a compare-and-put with an impossible version, which takes a log
/// index and changes nothing, in every release.
async fn write_no_op_entries(clerk: &Clerk, key: &[u8], entries: u64) -> raftmap::Result<()> {
    let mut writes = JoinSet::new();
    for _ in 0..entries {
        let clerk = clerk.clone();
        let key = key.to_vec();
        writes.spawn(async move { clerk.compare_and_put(key, u64::MAX, "").await.map(drop) });
    }
    writes.join_all().await.into_iter().collect()
}

/// Returns the version at which `insert` created the key of `pair`, or `None` if the key was not made by `insert`.
///
/// An ordinary key that ends in a zero-padded number has the same form. But a key cannot have been created after its
/// last change, so a number above the pair's own version rules `insert` out.
pub(super) fn inserted_key_version(pair: &ImportedPair) -> Option<u64> {
    parse_key_version(&pair.key).filter(|version| *version <= pair.version)
}

/// Parses the version from a key of the form that `insert` makes: a prefix, the version in 16 hexadecimal digits, and
/// the number of the transaction's step in 3. For example, `log/0000000000001388000` has the version 0x1388, or 5,000.
fn parse_key_version(key: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(key.last_chunk::<19>()?).ok()?;

    // No log reaches 2^48 entries, so a version begins with four zeros. That rules out most keys that end in a hash.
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
