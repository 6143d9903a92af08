//! The formats that `import` reads, how one is guessed, and what their readers share.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::path::Path;

use raftmap::lines::pairs::{self, ExportReader, ImportedPair};

use super::{csv, env, json, properties, unsupported};

/// Bytes at the beginning of a file by which its format is guessed.
pub(super) const FORMAT_DETECTION_BYTES: u64 = 64 << 10;
/// Maximum encoded size of a pair in any format: the largest value with every byte escaped as six, plus a margin.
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

/// What the user allows, or says about the file.
#[derive(Clone, Debug, Default)]
pub(super) struct ImportOptions {
    /// Pairs may be missing.
    pub(super) partial: bool,
    /// etcd's leases, and Consul's flags and namespaces, may be dropped.
    pub(super) lossy: bool,
    /// An export of etcd may have no value at all.
    pub(super) empty_values: bool,
    pub(super) layout: csv::CsvLayoutArgs,
}

impl ImportOptions {
    /// etcd omits an empty value, so only a value elsewhere in an export tells it from a list of keys.
    pub(super) fn reject_keys_only_export(&self, has_only_keys: bool) -> Result<(), String> {
        if has_only_keys && !self.empty_values {
            return Err("has no value at all, as after `etcdctl get --keys-only`, and would blank its keys: export it \
                        without that flag; if all values are empty, pass --empty-values"
                .into());
        }
        Ok(())
    }
}

/// Receives each pair. An error stops the reader, which returns it.
pub(super) type PairSink<'a> = &'a mut dyn FnMut(ImportedPair) -> Result<(), String>;

/// What is known at the end of a file.
#[derive(Debug, Default)]
pub(super) struct ImportFileSummary {
    /// The number of lines, or of pairs in a JSON document.
    pub(super) lines: usize,
    /// The log index of the cluster that it was exported from; 0 if it has none.
    pub(super) index: u64,
    /// Tell the user what is in the file but not imported.
    pub(super) notes: Vec<String>,
}

impl ImportFormat {
    /// What [`ImportedPair::line`] counts.
    pub(super) fn position_unit(self) -> &'static str {
        match self {
            Self::Jsonl | Self::Csv | Self::Env | Self::GuessedEnv | Self::Properties => "line",
            Self::Json | Self::Etcd | Self::Consul | Self::GuessedList => "pair",
        }
    }

    /// Reads all of `input`.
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

    /// The format of a file that starts with `head`: `given`, or else detected, with JSON lines as the default.
    pub(super) fn given_or_detected(given: Option<Self>, name: &Path, head: &[u8]) -> Result<Self, String> {
        // A variable's name may begin like a signature, as `REDIS00_HOST` does.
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

/// Reads the first bytes of `input`, for [`ImportFormat::given_or_detected`].
pub(super) fn read_file_head(mut input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    // Stop after the first line of JSON lines, so that a slow pipe does not block detection.
    while (head.len() as u64) < FORMAT_DETECTION_BYTES && !pairs::starts_like_export(&head) {
        if input.by_ref().take(FORMAT_DETECTION_BYTES).read_until(b'\n', &mut head)? == 0 {
            break;
        }
    }
    Ok(head)
}

/// Whether JSON lines that start with `head` are raftmap's own, which have versions and end with their count.
pub(super) fn is_own_export(head: &[u8]) -> bool {
    let first = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    serde_json::from_slice::<serde_json::Value>(first)
        .is_ok_and(|line| line.get("version").is_some() && line.get("mod_revision").is_none())
}

/// Whether JSON lines that start with `head` may be a list of etcd's keys. Only their end can tell.
pub(super) fn may_be_keys_only(head: &[u8]) -> bool {
    let mut pairs = ExportReader::new(head).allow_dropping_metadata(true);
    !matches!(pairs.next(), Some(Ok(_))) || pairs.is_keys_only_export()
}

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

/// Fails once more than [`IMPORT_RECORD_BYTES_MAX`] bytes were read since `read` was reset to 0: the parser would buffer them all.
pub(super) struct LimitedReader<'a, R> {
    pub(super) input: R,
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
