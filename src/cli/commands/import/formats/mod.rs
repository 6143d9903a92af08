//! The file formats that `raftmap import` reads: how a file's format is detected, and what the readers of all formats
//! share.
//!
//! Unless `--format` is given, [`ImportFormat::given_or_detected`] decides by the file's name and its *head*, the first
//! 64 KiB or so. A file that is recognizably of an unsupported kind is refused, with advice on converting it
//! (`unsupported`).
//!
//! [`ImportFormat::read`] then calls the format's reader. Every reader streams: it passes each pair to a [`PairSink`]
//! as soon as it has parsed the pair, and returns an [`ImportFileSummary`] at the end. An error is a phrase such as
//! "line 3: has no key", which the caller prints after the file's name.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::path::Path;

use raftmap::lines::pairs::{self, ExportReader, ImportedPair};

use super::{csv, env, json, properties, unsupported};

/// The size of a file's head, in bytes: the part from which its format is detected.
pub(super) const FORMAT_DETECTION_BYTES: u64 = 64 << 10;
/// The most bytes that one pair may take in a file. This allows for the largest value (1 MiB) with every byte escaped
/// as six, plus a margin.
pub(super) const IMPORT_RECORD_BYTES_MAX: usize = 8 << 20;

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
    /// The number of lines, or of pairs in a JSON document.
    pub(super) lines: usize,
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
        let lines = match self {
            Self::Jsonl => return read_json_lines(input, options, sink),
            Self::Csv => {
                return csv::read_csv_pairs(input, &options.layout, sink)
                    .map_err(|why| format!("as CSV: {why}"));
            }
            Self::Properties => {
                return properties::read_java_properties(input, sink)
                    .map_err(|why| format!("as Java properties: {why}"));
            }
            Self::Env | Self::GuessedEnv => {
                return env::read_dotenv_pairs(input, self == Self::GuessedEnv, sink)
                    .map_err(|why| format!("as KEY=VALUE lines: {why}"));
            }
            Self::Json | Self::Etcd | Self::Consul | Self::GuessedList => {
                json::read_json_pairs(self, input, options, sink)?
            }
        };
        Ok(ImportFileSummary { lines, ..ImportFileSummary::default() })
    }

    /// Returns the format of the file `name` that starts with `head`: the `given` format, or else the detected one.
    /// Fails with advice if the file is of a kind that cannot be imported.
    pub(super) fn given_or_detected(given: Option<Self>, name: &Path, head: &[u8]) -> Result<Self, String> {
        // An assignment may begin like the signature of an unsupported file: `REDIS00_HOST=…` is no Redis dump.
        let is_env = std::str::from_utf8(head).is_ok_and(|text| {
            !text.contains('\0')
                && text
                    .lines()
                    .next()
                    .is_some_and(|line| env::is_unambiguous_dotenv_assignment(line) && !line.ends_with('='))
        });

        match (unsupported::import_advice_by_content(head).filter(|_| !is_env), given) {
            (Some(why), _) => Err(why),
            (None, Some(format)) => Ok(format),
            (None, None) => Ok(Self::detect(name, head)?),
        }
    }

    /// Detects the format of a file from its `name` and its `head`. JSON lines are the default.
    fn detect(name: &Path, head: &[u8]) -> Result<Self, &'static str> {
        let name = name.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let name = name.trim_end_matches(".gz");
        let ends = |endings: &[&str]| endings.iter().any(|ending| name.ends_with(ending));

        let text = String::from_utf8_lossy(head);
        let text = text.trim_start_matches('\u{feff}').trim_start();

        let packed: String = text.chars().filter(|char| !char.is_whitespace()).take(100).collect();
        // `jq -S` puts the count first.
        let members = packed.strip_prefix("{\"count\":").map_or_else(
            || packed.trim_start_matches('{'),
            |rest| rest.trim_start_matches(|char: char| char.is_ascii_digit() || char == ','),
        );
        let is_etcd = members.starts_with("\"kvs\":[")
            || ["cluster_id", "member_id", "revision"]
                .iter()
                .any(|field| members.starts_with(&format!("\"header\":{{\"{field}\"")));

        let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
        let first = first.unwrap_or_default();
        let other = unsupported::advice_by_first_line(first);

        // The first rule that matches decides.
        Ok(match (text.chars().next(), unsupported::advice_by_extension(name)) {
            _ if ends(&[".csv", ".tsv"]) => Self::Csv,
            _ if ends(&[".jsonl", ".ndjson"]) || pairs::starts_like_export(head) => Self::Jsonl,
            (Some('['), _) if ends(&[".properties"]) && other.is_none() => Self::Properties,
            (Some('{'), _) if is_etcd => Self::Etcd,
            (Some('{'), _) => Self::Json,
            (Some('['), _) if other.is_none() => Self::GuessedList,
            (_, Some(why)) if !env::is_unambiguous_dotenv_assignment(first) => return Err(why),
            _ if ends(&[".env"]) || name.starts_with(".env") => Self::Env,
            _ if name.contains(".properties") || properties::has_java_date(text) => Self::Properties,
            _ if env::looks_like_dotenv_assignment(first) && !csv::has_declared_header(text) => {
                Self::GuessedEnv
            }
            _ if csv::has_csv_header(text) => Self::Csv,
            _ if other.is_none() && csv::may_be_csv_row(first) => Self::Csv,
            _ => other.map_or(Ok(Self::Jsonl), Err)?,
        })
    }
}

/// Reads the head of a file, for [`ImportFormat::given_or_detected`].
pub(super) fn read_file_head(mut input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    // An export is recognized by its first line. Stop there, so that a slow pipe does not delay the import.
    while (head.len() as u64) < FORMAT_DETECTION_BYTES && !pairs::starts_like_export(&head) {
        if input.by_ref().take(FORMAT_DETECTION_BYTES).read_until(b'\n', &mut head)? == 0 {
            break;
        }
    }
    Ok(head)
}

/// Returns whether the JSON lines that start with `head` are an export of raftmap, which ends with its count of pairs.
/// Such lines have a `version`. So do etcd's, but they also have a `mod_revision`.
pub(super) fn is_own_export(head: &[u8]) -> bool {
    let first = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    serde_json::from_slice::<serde_json::Value>(first)
        .is_ok_and(|line| line.get("version").is_some() && line.get("mod_revision").is_none())
}

/// Returns whether the JSON lines that start with `head` may be etcd's keys without their values. Only the end of the
/// file can tell for sure.
pub(super) fn may_be_keys_only(head: &[u8]) -> bool {
    let mut pairs = ExportReader::new(head).allow_dropping_metadata(true);
    !matches!(pairs.next(), Some(Ok(_))) || pairs.is_keys_only_export()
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
    for pair in &mut pairs {
        sink(pair.map_err(|error| error.to_string())?)?;
    }

    options.reject_keys_only_export(pairs.is_keys_only_export())?;
    if !pairs.has_read_trailer() && !options.partial {
        return Err(
            "has no last line that says how many pairs there are, so some may be missing; --partial takes it as it is".into()
        );
    }

    Ok(ImportFileSummary {
        lines: pairs.lines_read(),
        index: pairs.log_index_from_trailers(),
        notes: Vec::new(),
    })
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
