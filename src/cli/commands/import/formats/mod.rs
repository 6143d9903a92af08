//! The file formats that `raftmap import` reads: how a file's format is detected, and what the readers of all formats
//! share.
//!
//! Unless `--format` is given, [`ImportFormat::given_or_detected`] decides by the file's name and its *head*, the first
//! 64 KiB or so. Any other file is refused, with a list of the formats.
//!
//! Two kinds of files show their format only weakly. `GuessedEnv` is a file of `KEY=VALUE` lines whose name does not
//! say `.env`, and which is therefore read with more caution. `GuessedList` is a JSON list that may come from Consul or
//! from etcd. `--format` offers neither.
//!
//! [`ImportFormat::read`] then calls the format's reader. Every reader streams: it passes each pair to a [`PairSink`]
//! as soon as it has parsed the pair, and returns an [`ImportFileSummary`] at the end. An error is a phrase such as
//! "line 3: has no key", which the caller prints after the file's name.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::path::Path;

use raftmap::lines::pairs::{self, ExportReader, ImportedPair};
use raftmap::storage::PathKind;

use super::{csv, env, json, properties};
use crate::cli::args::private_keys::is_key_file;

/// The size of a file's head, in bytes: the part from which its format is detected.
pub(super) const FORMAT_DETECTION_BYTES: u64 = 64 << 10;
/// The most bytes that one pair may take in a file. This allows for the largest value (1 MiB) with every byte escaped
/// as six, plus a margin.
pub(super) const IMPORT_RECORD_BYTES_MAX: usize = 8 << 20;
/// The number of characters, without white space, that are searched for the first fields of etcd's export.
const ETCD_DETECTION_CHARS: usize = 100;
/// The number of bytes by which text in UTF-16 or UTF-32 is recognized.
const WIDE_TEXT_DETECTION_BYTES: usize = 64;
/// The end of the error for a file in which no format is found.
const IMPORT_FORMATS_ADVICE: &str = "import reads a JSON object without comments, CSV, KEY=VALUE lines, Java properties, and \
    exports of raftmap, etcd and Consul, in UTF-8 or in UTF-16 with a byte order mark: convert the file to one of these, or \
    name its --format; `raftmap export --from` converts a backup";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ImportFormat {
    /// One JSON object per line, as `raftmap export` prints
    Jsonl,
    /// A table with the columns key, value and optionally for_ms; separated by commas, semicolons, tabs or bars
    Csv,
    /// KEY=VALUE lines, as Docker Compose, python-dotenv and Node's dotenv all read them
    Env,
    /// The same, where nothing but the lines says so
    #[value(skip)]
    GuessedEnv,
    /// Java's .properties
    Properties,
    /// One JSON object, whose members are the pairs
    Json,
    /// What `etcdctl get --prefix -w json` prints
    Etcd,
    /// What `consul kv export` prints
    Consul,
    /// A JSON list, whose pairs must show by their fields whether they are Consul's or etcd's
    #[value(skip)]
    GuessedList,
}

/// The flags that affect how a file is read.
#[derive(Clone, Debug, Default)]
pub(super) struct ImportOptions {
    /// Accept a file from which pairs may be missing (`--partial`).
    pub(super) partial: bool,
    /// Drop etcd's leases, and Consul's flags and namespaces, instead of refusing them (`--lossy`).
    pub(super) lossy: bool,
    /// Accept an export of etcd that has no value at all (`--empty-values`).
    pub(super) empty_values: bool,
    /// Store each value as JSON (`--json-values`).
    pub(super) json_values: bool,
    /// Whether `--format` is given, by which the user vouches that the file follows that format's rules.
    pub(super) is_format_named: bool,
    /// The columns and the delimiter of a table.
    pub(super) layout: csv::CsvLayoutArgs,
}

impl ImportOptions {
    /// Refuses an export of etcd that `has_only_keys`, unless `--empty-values` is given.
    ///
    /// etcd omits an empty value. An export without any value may therefore be a mere list of keys, and importing it
    /// would blank those keys.
    pub(super) fn reject_keys_only_export(&self, has_only_keys: bool) -> Result<(), String> {
        if has_only_keys && !self.empty_values {
            return Err("has no value at all, as after `etcdctl get --keys-only`, and would blank its keys: export it \
                        without that flag; if all values are empty, pass --empty-values"
                .into());
        }
        Ok(())
    }
}

/// A callback that receives each pair of a file. If it returns an error, the reader stops and returns that error.
pub(super) type PairSink<'a> = &'a mut dyn FnMut(ImportedPair) -> Result<(), String>;

/// What a reader knows once it has read the whole file.
#[derive(Debug, Default)]
pub(super) struct ImportFileSummary {
    /// The log index of the cluster from which the file was exported, or 0 if the file states none.
    pub(super) index: u64,
    /// Warnings for the user, about parts of the file that are not imported or may be misread.
    pub(super) notes: Vec<String>,
}

impl ImportFormat {
    /// Returns the word for what [`ImportedPair::line`] counts in this format: lines, or the pairs of a JSON document.
    pub(super) fn position_unit(self) -> &'static str {
        match self {
            Self::Jsonl | Self::Csv | Self::Env | Self::GuessedEnv | Self::Properties => "line",
            Self::Json | Self::Etcd | Self::Consul | Self::GuessedList => "pair",
        }
    }

    /// Reads all of `input` in this format, and passes each pair to `sink`.
    pub(super) fn read(
        self,
        input: impl BufRead,
        options: &ImportOptions,
        sink: PairSink<'_>,
    ) -> Result<ImportFileSummary, String> {
        // The values of a JSON object are JSON already.
        let quotes_values = options.json_values && self != Self::Json;
        let sink: PairSink<'_> = &mut |pair| sink(if quotes_values { with_json_string(pair)? } else { pair });

        match self {
            Self::Jsonl => read_json_lines(input, options, sink),
            Self::Csv => csv::read_csv_pairs(input, options, sink).map_err(|why| format!("as CSV: {why}")),
            Self::Properties => properties::read_java_properties(input, sink)
                .map_err(|why| format!("as Java properties: {why}")),
            Self::Env | Self::GuessedEnv => env::read_dotenv_pairs(input, self == Self::GuessedEnv, sink)
                .map_err(|why| format!("as KEY=VALUE lines: {why}")),
            Self::Json | Self::Etcd | Self::Consul | Self::GuessedList => {
                json::read_json_pairs(self, input, options, sink).map(|()| ImportFileSummary::default())
            }
        }
    }

    /// Returns the format of the file `name` that starts with `head`: the `given` format, or else the detected one.
    /// Fails if the file is a private key, is encrypted, is not text, or is in no known format.
    pub(super) fn given_or_detected(given: Option<Self>, name: &Path, head: &[u8]) -> Result<Self, String> {
        if is_key_file(head) {
            return Err(
                "is a private key, not a file of pairs: `raftmap put` stores a file as one value".into()
            );
        }
        // Encrypted data may be text, and almost any text is valid as Java properties.
        if let kind @ PathKind::Encrypted(_) = PathKind::detect_from_first_bytes(head) {
            return Err(format!("is {kind}: {}", kind.advice()));
        }
        if is_wide_text(head) {
            return Err(
                "is UTF-16 without a byte order mark, or UTF-32: save it as UTF-8, or convert it, as with \
                        `iconv -f UTF-16LE -t UTF-8` or `-f UTF-32`"
                    .into(),
            );
        }
        if is_binary(head) {
            return Err(format!("is not text; {IMPORT_FORMATS_ADVICE}"));
        }

        let format = given.or_else(|| Self::detect(name, head));
        format.ok_or_else(|| format!("is in no known format; {IMPORT_FORMATS_ADVICE}"))
    }

    /// Detects the format of a file from its `name` and its `head`, or returns `None` if none fits. The tests run from
    /// the strongest evidence to the weakest.
    fn detect(name: &Path, head: &[u8]) -> Option<Self> {
        let name = name.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let name = name.trim_end_matches(".gz");
        let has_extension =
            |extensions: &[&str]| extensions.iter().any(|extension| name.ends_with(extension));

        // These extensions, and the first line of raftmap's own export, leave no doubt.
        if has_extension(&[".csv", ".tsv"]) {
            return Some(Self::Csv);
        }
        if has_extension(&[".jsonl", ".ndjson"]) || pairs::starts_like_export(head) {
            return Some(Self::Jsonl);
        }

        let text = String::from_utf8_lossy(head);
        let text = text.trim_start();
        if text.starts_with('{') {
            return Some(if starts_like_etcd_export(text) { Self::Etcd } else { Self::Json });
        }

        // JSON after a comment, which its reader refuses by name.
        let has_object = text.lines().chain(text.split("*/")).any(|part| part.trim_start().starts_with('{'));
        if (text.starts_with("//") || text.starts_with("/*")) && has_object {
            return Some(Self::Json);
        }

        let first_line = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
        let first_line = first_line.unwrap_or_default();

        // A bracket begins a JSON list, unless it begins a section of TOML or INI, or a key of Java properties.
        if text.starts_with('[') && !text.trim_start_matches('[').starts_with(char::is_alphabetic) {
            return Some(if has_extension(&[".properties"]) { Self::Properties } else { Self::GuessedList });
        }

        // A file that is named like another format is accepted only if it begins with a plain assignment.
        let has_other_name = has_extension(&[".json", ".yaml", ".yml", ".toml", ".ini"]);
        if has_other_name && !text.is_empty() && !env::is_unambiguous_dotenv_assignment(first_line) {
            return None;
        }

        // The formats of `KEY=VALUE` lines.
        if has_extension(&[".env"]) || name.starts_with(".env") {
            return Some(Self::Env);
        }
        if name.contains(".properties") || properties::has_java_date(text) {
            return Some(Self::Properties);
        }
        if env::looks_like_dotenv_assignment(first_line) && !csv::has_declared_header(text) {
            return Some(Self::GuessedEnv);
        }

        if csv::has_csv_header(text) || csv::may_be_csv_row(first_line) {
            return Some(Self::Csv);
        }

        // A scan that finds no key prints no JSON lines.
        text.is_empty().then_some(Self::Jsonl)
    }
}

/// Returns whether `head` begins like ASCII in UTF-16 or UTF-32, which puts one or three zeros between two characters.
fn is_wide_text(head: &[u8]) -> bool {
    let start = &head[..head.len().min(WIDE_TEXT_DETECTION_BYTES)];
    let zeros = start.iter().filter(|byte| **byte == 0).count();
    zeros > 1 && 3 * zeros >= start.len() && !start.windows(4).any(|four| four == [0; 4])
}

/// Returns whether the file that starts with `head` is binary.
fn is_binary(head: &[u8]) -> bool {
    let line = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let has_control_codes = line.iter().any(|byte| *byte < b'\t');
    line.contains(&0) || (has_control_codes && str::from_utf8(line).is_err())
}

/// Returns whether the JSON object that starts with `text` is etcd's export, which begins like
/// `{"header":{"cluster_id":…` or `{"kvs":[…`.
fn starts_like_etcd_export(text: &str) -> bool {
    let packed: String =
        text.chars().filter(|char| !char.is_whitespace()).take(ETCD_DETECTION_CHARS).collect();

    // Skip the count, which `jq -S` sorts to the front.
    let fields = match packed.strip_prefix("{\"count\":") {
        Some(rest) => rest.trim_start_matches(|char: char| char.is_ascii_digit() || char == ','),
        None => packed.trim_start_matches('{'),
    };

    let header_fields = ["cluster_id", "member_id", "revision"];
    fields.starts_with("\"kvs\":[")
        || header_fields.iter().any(|field| fields.starts_with(&format!("\"header\":{{\"{field}\"")))
}

/// Returns `pair` with its value as a JSON string.
fn with_json_string(pair: ImportedPair) -> Result<ImportedPair, String> {
    if raftmap::is_internal(&pair.key) {
        return Err(
            "has jobs or other internal keys, whose values must arrive unchanged: omit --json-values".into(),
        );
    }
    let Ok(text) = str::from_utf8(&pair.value) else {
        return Err(format!(
            "the value of `{}` is not text, so --json-values cannot store it",
            pair.key.escape_ascii()
        ));
    };
    Ok(ImportedPair { value: serde_json::Value::from(text).to_string().into(), ..pair })
}

/// Reads the head of a file, for [`ImportFormat::given_or_detected`].
pub(super) fn read_file_head(mut input: impl BufRead) -> Result<Vec<u8>, String> {
    let mut head = Vec::new();
    // An export is recognized by its first line.
    while (head.len() as u64) < FORMAT_DETECTION_BYTES && !pairs::starts_like_export(&head) {
        match input.by_ref().take(FORMAT_DETECTION_BYTES).read_until(b'\n', &mut head) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) => {
                let line = head.split(|byte| *byte == b'\n').count();
                return Err(format!("line {line}: cannot be read: {error}"));
            }
        }
    }
    Ok(head)
}

/// Reads JSON lines from `input`, and passes each pair to `sink`. Without `--partial`, the file must end with a
/// *trailer*: the line that counts its pairs.
fn read_json_lines(
    input: impl BufRead,
    options: &ImportOptions,
    sink: PairSink<'_>,
) -> Result<ImportFileSummary, String> {
    let mut pairs =
        ExportReader::new(input).allow_count_mismatch(options.partial).allow_dropping_metadata(options.lossy);
    let mut is_empty = true;
    let mut first_undated = None;
    for pair in &mut pairs {
        let pair = pair.map_err(|error| error.to_string())?;
        is_empty = false;
        if pair.version > 0 && pair.ttl.is_some() && pair.until.is_none() {
            first_undated.get_or_insert(pair.line);
        }
        sink(pair)?;
    }

    options.reject_keys_only_export(pairs.is_keys_only_export())?;
    if !pairs.has_read_trailer() && !options.partial {
        if is_empty {
            return Err(format!("is empty, which only --partial accepts; {IMPORT_FORMATS_ADVICE}"));
        }
        return Err(
            "has no last line that says how many pairs there are, so some may be missing; --partial takes it as it is".into()
        );
    }

    let note = first_undated.map(|line| {
        format!("has TTLs without a date, first in line {line}: they count from now, even if the keys have expired since the export")
    });
    Ok(ImportFileSummary { index: pairs.log_index_from_trailers(), notes: note.into_iter().collect() })
}

/// A reader that fails once a single pair has taken more than [`IMPORT_RECORD_BYTES_MAX`] bytes. Without it, the JSON
/// parser would buffer the rest of the file after an unclosed quote.
pub(super) struct LimitedReader<'a, R> {
    pub(super) input: R,
    /// The bytes read since the last complete pair. The consumer of the pairs resets this to 0 after each one.
    pub(super) read: &'a Cell<usize>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read.get() > IMPORT_RECORD_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a pair is longer than {IMPORT_RECORD_BYTES_MAX} bytes: is a quote not closed?"
            )));
        }
        self.input.read(buffer).inspect(|length| self.read.set(self.read.get() + length))
    }
}

#[cfg(test)]
mod round_trips;
#[cfg(test)]
mod tests;
