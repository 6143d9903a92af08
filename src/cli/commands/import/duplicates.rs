//! Finds the keys that a file sets more than once.

use std::collections::{BTreeMap, BTreeSet};

use raftmap::lines::pairs::ImportedPair;

use super::formats::ImportFormat;
use crate::cli::terminal::output;

/// Bounds the memory used. Later keys are not checked against each other: the last pair wins.
const DUPLICATE_CHECK_KEYS_MAX: usize = 250_000;

type Hash = [u8; 16];

#[derive(Default)]
pub(super) struct DuplicateKeyDetector {
    /// For each key, its latest value and line.
    seen: BTreeMap<Hash, (Hash, usize)>,
    /// The lines that a later one replaces. They are not put, so `--if-absent` too stores a key's last value.
    pub(super) replaced: BTreeSet<usize>,
    /// The warning about the first of those lines.
    first_warning: Option<String>,
}

impl DuplicateKeyDetector {
    /// Remembers `pair`, up to [`DUPLICATE_CHECK_KEYS_MAX`] keys. Fails if it gives a key a second value, and `format` does not say
    /// which of them counts.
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

    pub(super) fn replaced_lines_warning(&self) -> Option<String> {
        self.first_warning.as_ref().map(|first| match self.replaced.len() {
            1 => first.clone(),
            lines => format!("{first}; {lines} lines in all are replaced"),
        })
    }
}

fn hash(parts: &[&[u8]]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    let mut hash = Hash::default();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize_xof().fill(&mut hash);
    hash
}
