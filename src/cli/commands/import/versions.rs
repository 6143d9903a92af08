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
//! changes nothing, for each missing index: 4,900 in the example. `--max-advance` limits their number.

use raftmap::Clerk;
use raftmap::lines::pairs::ImportedPair;
use tokio::task::JoinSet;

use super::ImportArgs;
use crate::cli::exit::{CliExitCode, CliFailure};
use crate::cli::terminal::output;
use crate::cli::terminal::progress::{StatusLine, ThrottledProgressPrinter};

/// The most no-op entries that are written concurrently.
const NO_OP_ENTRIES_IN_FLIGHT_MAX: u64 = 256;

/// The most no-op entries that an operator is advised to write. A restore skips at least 2^32 indexes, and writing that many
/// entries would take days.
const ADVISED_NO_OP_ENTRIES_MAX: u64 = 100_000_000;

/// Returns advice for an operator whose cluster's log is `entries` behind the versions of an import. A restore is no advice for
/// a file that `is_partial`, because it would also bring the keys that the file leaves out.
fn lag_advice(entries: u64, is_partial: bool) -> String {
    let advance = match entries {
        ..=ADVISED_NO_OP_ENTRIES_MAX => format!("import again with --max-advance {entries}"),
        _ => "that is too many entries to write, as it is for every map that was restored".into(),
    };
    if is_partial { advance } else { advance + "; `raftmap backup` and `raftmap restore` keep the versions" }
}

/// What the pairs of a file need of this cluster's log.
#[derive(Default)]
pub(super) struct LogNeeds {
    /// The highest log index that the file shows.
    pub(super) index: u64,
    /// The highest log index in any inserted key.
    inserted: u64,
    /// The number of pairs. The log may be advanced by one entry for each, whatever `--max-advance` says.
    pairs: u64,
}

impl LogNeeds {
    pub(super) fn add(&mut self, pair: &ImportedPair) {
        self.index = self.index.max(pair.version);
        self.inserted = self.inserted.max(inserted_key_version(pair).unwrap_or(0));
        self.pairs += 1;
    }

    /// Describes the risk of a log that has `reached` this index, and advises. Returns `None` if it is not behind.
    fn describe_lag(&self, reached: u64, args: &ImportArgs) -> Option<String> {
        let entries = self.index.checked_sub(reached).filter(|entries| *entries > 0)?;
        let risk = if self.inserted > reached {
            "`push` may sort before imported keys and replace them, and fencing tokens may repeat"
        } else {
            "versions and fencing tokens may repeat"
        };
        let advice = lag_advice(entries, args.partial);
        Some(format!(
            "this cluster's log is {entries} entries behind the exporting cluster's, so {risk}: {advice}"
        ))
    }

    /// Fails if `--max-advance` does not suffice for a log that has `reached` this index, unless it is 0.
    pub(super) fn check_reachable(&self, reached: u64, args: &ImportArgs) -> Result<(), CliFailure> {
        let reach = reached.saturating_add(self.pairs).saturating_add(args.max_advance);
        match self.describe_lag(reached, args) {
            Some(lag) if args.max_advance > 0 && reach < self.index => Err(CliFailure::not_done(lag)
                .append_message("if nothing relies on the old versions, --max-advance 0 accepts that risk")),
            Some(_) | None => Ok(()),
        }
    }

    /// Advances the log from the index that it has `reached`. The no-op entries name `key`, which the client may write.
    pub(super) async fn advance(
        &self,
        clerk: &Clerk,
        key: &[u8],
        mut reached: u64,
    ) -> Result<(), CliFailure> {
        let mut progress = ThrottledProgressPrinter::new(StatusLine::new());
        while reached < self.index {
            progress.report_if_due(|| format!("advancing the log, at entry {reached} of {}", self.index));
            let entries = (self.index - reached).min(NO_OP_ENTRIES_IN_FLIGHT_MAX);

            // The entries change no key, so even an unknown outcome counts as not done.
            write_no_op_entries(clerk, key, entries).await.map_err(|error| match error {
                raftmap::Error::Unknown(_) => {
                    CliFailure::not_done("the log was not advanced: no answer came in time")
                }
                error => CliFailure::from(error)
                    .append_message("the log was not advanced")
                    .with_exit(CliExitCode::NotDone),
            })?;
            reached += entries;
        }
        Ok(())
    }

    /// Warns if a log that has `reached` this index is still behind, and returns by how many entries.
    pub(super) fn warn_if_behind(&self, reached: u64, args: &ImportArgs) -> Option<u64> {
        output::print_note(&format!("raftmap: {}", self.describe_lag(reached, args)?));
        Some(self.index - reached)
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
fn inserted_key_version(pair: &ImportedPair) -> Option<u64> {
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
        assert!(lag_advice(2_000_000, false).contains("--max-advance 2000000"));
        assert!(!lag_advice((1 << 32) + 415, false).contains("--max-advance"));
    }

    #[test]
    fn a_restore_is_not_advised_for_a_file_that_leaves_keys_out() {
        for entries in [2_000_000, 1 << 32] {
            let advises_restore = |is_partial| lag_advice(entries, is_partial).contains("raftmap restore");
            assert_eq!([false, true].map(advises_restore), [true, false]);
        }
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
