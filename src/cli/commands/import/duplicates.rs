//! Finds the keys that an imported file sets more than once.
//!
//! What a repeated key means depends on the format. In `.env` and Java properties files the last value wins, so the
//! earlier lines are skipped, with a warning. In a table or a JSON document nothing says which value counts, so two
//! different values are an error. JSON lines are not checked.
//!
//! The check runs while the file is validated. It keeps only hashes, for a bounded number of keys, because the file may
//! be larger than memory.

use std::collections::{BTreeMap, BTreeSet};

use raftmap::lines::pairs::ImportedPair;

use super::formats::ImportFormat;
use crate::cli::terminal::output;

/// The most keys that are remembered, which bounds the memory used. Further keys are not checked against each other, so
/// the last of their pairs wins.
const DUPLICATE_CHECK_KEYS_MAX: usize = 250_000;

/// A BLAKE3 hash, cut to 128 bits.
type Hash = [u8; 16];

/// The keys that a file has set so far.
#[derive(Default)]
pub(super) struct DuplicateKeyDetector {
    /// For the hash of each key: the hash of its latest value and TTL, and the line of that value.
    seen: BTreeMap<Hash, (Hash, usize)>,
    /// The lines whose key a later line sets again. They are not imported, so that even `--if-absent` stores a key's
    /// last value.
    pub(super) replaced: BTreeSet<usize>,
    /// The warning about the first replaced line.
    first_warning: Option<String>,
}

impl DuplicateKeyDetector {
    /// Records `pair`, the next pair of the file. Fails if the pair gives a key a different value, and `format` does
    /// not say which value counts.
    pub(super) fn check(&mut self, format: ImportFormat, pair: &ImportedPair) -> Result<(), String> {
        let last_wins = match format {
            // JSON lines are a sequence of puts: files of them may be joined.
            ImportFormat::Jsonl => return Ok(()),
            ImportFormat::Env | ImportFormat::GuessedEnv | ImportFormat::Properties => true,
            ImportFormat::Csv
            | ImportFormat::Json
            | ImportFormat::Etcd
            | ImportFormat::Consul
            | ImportFormat::GuessedList => false,
        };

        let ttl = pair.ttl.unwrap_or_default().as_millis().to_le_bytes();
        let key_hash = hash(&[&pair.key]);
        let value_hash = hash(&[&ttl, &pair.value]);

        if self.seen.len() >= DUPLICATE_CHECK_KEYS_MAX && !self.seen.contains_key(&key_hash) {
            return Ok(());
        }
        let Some((earlier_hash, earlier)) = self.seen.insert(key_hash, (value_hash, pair.line)) else {
            return Ok(());
        };

        // The key has been set before.
        let unit = format.position_unit();
        let line = pair.line;
        let key = output::escape_for_terminal(&pair.key);
        if last_wins && self.replaced.len() < DUPLICATE_CHECK_KEYS_MAX {
            self.replaced.insert(earlier);
            self.first_warning.get_or_insert_with(|| {
                format!("line {line} sets `{key}` again, and replaces line {earlier}")
            });
        }

        if last_wins || value_hash == earlier_hash {
            return Ok(());
        }
        Err(format!("{unit} {line}: `{key}` has another value in {unit} {earlier}: remove one of the two"))
    }

    /// Returns the warning about lines that later lines replace, or `None` if there are no such lines.
    pub(super) fn replaced_lines_warning(&self) -> Option<String> {
        self.first_warning.as_ref().map(|first| match self.replaced.len() {
            1 => first.clone(),
            lines => format!("{first}; {lines} lines in all are replaced"),
        })
    }
}

/// Hashes the concatenation of `parts`.
fn hash(parts: &[&[u8]]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    let mut hash = Hash::default();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize_xof().fill(&mut hash);
    hash
}
