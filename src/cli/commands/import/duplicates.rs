//! Finds the keys that an imported file sets more than once.
//!
//! What a repeated key means depends on the format. In `.env`, Java properties and JSON lines the last value wins, so
//! the earlier lines are skipped, with a warning. In a table or a JSON document nothing says which value counts, so two
//! different values are an error.
//!
//! The check runs while the file is validated. The file may be larger than memory, so the check keeps only hashes, and
//! those of a bounded number of keys. Further keys are *spilled*: their hashes are spread over temporary files, each of
//! which is checked by itself at the end.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};

use raftmap::lines::pairs::ImportedPair;

use super::formats::ImportFormat;
use crate::cli::terminal::output;

/// The most keys that are remembered in memory.
const DUPLICATE_CHECK_KEYS_MAX: usize = if cfg!(test) { 100 } else { 250_000 };
/// The number of files for spilled keys. One at a time is read into memory, which takes less than a byte per key.
const SPILL_FILES: u8 = 64;
/// The size of a spilled pair: the hash of its key, its line in big-endian order, and the hash of its value and TTL.
const SPILLED_PAIR_BYTES: usize = 16 + 8 + 16;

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
    /// The files with the spilled pairs, by a number that depends only on the key.
    spilled: BTreeMap<u8, BufWriter<File>>,
}

impl DuplicateKeyDetector {
    /// Records `pair`, the next pair of the file. Fails if the pair gives a key a different value, and `format` does
    /// not say which value counts.
    pub(super) fn check(&mut self, format: ImportFormat, pair: &ImportedPair) -> Result<(), String> {
        let last_wins = match format {
            // JSON lines are a sequence of puts: files of them may be joined.
            ImportFormat::Jsonl | ImportFormat::Env | ImportFormat::GuessedEnv | ImportFormat::Properties => {
                true
            }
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
            return if last_wins {
                Ok(())
            } else {
                self.spill(key_hash, pair.line, value_hash).map_err(spill_failure)
            };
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

    fn spill(&mut self, key_hash: Hash, line: usize, value_hash: Hash) -> io::Result<()> {
        let file = match self.spilled.entry(key_hash[0] % SPILL_FILES) {
            Entry::Occupied(file) => file.into_mut(),
            Entry::Vacant(place) => place.insert(BufWriter::new(tempfile::tempfile()?)),
        };
        file.write_all(&[&key_hash[..], &(line as u64).to_be_bytes(), &value_hash].concat())
    }

    /// Fails if two spilled pairs give a key different values. Call this after the file's last pair.
    pub(super) fn check_spilled_keys(&mut self, format: ImportFormat) -> Result<(), String> {
        for file in std::mem::take(&mut self.spilled).into_values() {
            let mut bytes = read_back(file).map_err(spill_failure)?;
            let (pairs, _) = bytes.as_chunks_mut::<SPILLED_PAIR_BYTES>();
            pairs.sort_unstable();

            let differ = |two: &&[[u8; SPILLED_PAIR_BYTES]]| {
                two[0][..16] == two[1][..16] && two[0][24..] != two[1][24..]
            };
            if let Some(two) = pairs.windows(2).find(differ) {
                let [earlier, line] =
                    [two[0], two[1]].map(|pair| u64::from_be_bytes(std::array::from_fn(|at| pair[16 + at])));
                let unit = format.position_unit();
                return Err(format!(
                    "{unit} {line}: its key has another value in {unit} {earlier}: remove one of the two"
                ));
            }
        }
        Ok(())
    }

    /// Returns the warning about lines that later lines replace, or `None` if there are no such lines.
    pub(super) fn replaced_lines_warning(&self) -> Option<String> {
        self.first_warning.as_ref().map(|first| match self.replaced.len() {
            1 => first.clone(),
            lines => format!("{first}; {lines} lines in all are replaced"),
        })
    }
}

fn read_back(file: BufWriter<File>) -> io::Result<Vec<u8>> {
    let mut file = file.into_inner()?;
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn spill_failure(error: io::Error) -> String {
    let dir = std::env::temp_dir();
    format!(
        "cannot be checked for repeated keys in {}: {error}; set TMPDIR to a folder with room",
        dir.display()
    )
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
