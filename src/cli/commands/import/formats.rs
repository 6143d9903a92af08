//! The formats that `import` reads, how one is guessed, and what their readers share.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::path::Path;

use raftmap::lines::pairs::{self, Pair, Pairs};

use super::{csv, env, json};

/// Bytes at the beginning of a file by which its format is guessed.
pub(super) const HEAD_BYTES: u64 = 64 << 10;
/// Maximum encoded size of a pair in any format: the largest value with every byte escaped as six, plus a margin.
pub(super) const RECORD_BYTES_MAX: usize = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// One JSON object per line, as `raftmap export` prints
    Jsonl,
    /// A table with a header row of key, value and optionally for_ms; separated by commas, semicolons or tabs
    Csv,
    /// KEY=VALUE lines
    Env,
    /// One JSON object, whose members are the pairs
    Json,
    /// What `etcdctl get --prefix -w json` prints
    Etcd,
    /// What `consul kv export` prints
    Consul,
}

/// What the user allows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allowed {
    /// Pairs may be missing.
    pub(super) partial: bool,
    /// etcd's leases and Consul's flags may be dropped.
    pub(super) lossy: bool,
}

/// Receives each pair. An error stops the reader, which returns it.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Pair) -> Result<(), String>;

/// What is known at the end of a file.
#[derive(Debug, Default)]
pub(super) struct End {
    /// The number of lines, or of pairs in a JSON document.
    pub(super) lines: usize,
    /// The log index of the cluster that it was exported from; 0 if it has none.
    pub(super) index: u64,
}

impl Format {
    /// What [`Pair::line`] counts.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::Jsonl | Self::Csv | Self::Env => "line",
            Self::Json | Self::Etcd | Self::Consul => "pair",
        }
    }

    /// Reads all of `input`.
    pub(super) fn read(self, input: impl BufRead, allowed: Allowed, sink: Sink<'_>) -> Result<End, String> {
        let lines = match self {
            Self::Jsonl => return read_lines(input, allowed, sink),
            Self::Csv => csv::read(input, sink).map_err(|why| format!("as CSV: {why}"))?,
            Self::Env => env::read(input, sink).map_err(|why| format!("as KEY=VALUE lines: {why}"))?,
            Self::Json | Self::Etcd | Self::Consul => json::read(self, input, allowed, sink)?,
        };
        Ok(End { lines, index: 0 })
    }

    /// Detects the format from the file's name and first bytes, defaulting to JSON lines. Also returns the input from its start.
    pub(super) fn guess<R: BufRead>(name: &Path, mut input: R) -> io::Result<(Self, impl BufRead + use<R>)> {
        let mut head = Vec::new();
        // Stop after the first line of JSON lines, so that a slow pipe does not block detection.
        while (head.len() as u64) < HEAD_BYTES && !pairs::begins(&head) {
            if input.by_ref().take(HEAD_BYTES).read_until(b'\n', &mut head)? == 0 {
                break;
            }
        }
        Ok((Self::of(name, &head), io::Cursor::new(head).chain(input)))
    }

    fn of(name: &Path, head: &[u8]) -> Self {
        let name = name.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let ends =
            |endings: &[&str]| endings.iter().any(|ending| name.trim_end_matches(".gz").ends_with(ending));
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
        match text.chars().next() {
            _ if ends(&[".csv", ".tsv"]) => Self::Csv,
            _ if ends(&[".jsonl", ".ndjson"]) || pairs::begins(head) => Self::Jsonl,
            Some('{') if is_etcd => Self::Etcd,
            Some('{') => Self::Json,
            Some('[') => Self::Consul,
            _ if ends(&[".env"]) || name.starts_with(".env") => Self::Env,
            _ if csv::has_header(text) => Self::Csv,
            _ if env::begins(text) => Self::Env,
            _ => Self::Jsonl,
        }
    }
}

fn read_lines(input: impl BufRead, allowed: Allowed, sink: Sink<'_>) -> Result<End, String> {
    let mut pairs = Pairs::new(input).partial(allowed.partial).lossy(allowed.lossy);
    for pair in &mut pairs {
        sink(pair.map_err(|error| error.to_string())?)?;
    }
    if !pairs.is_whole() && !allowed.partial {
        return Err(
            "has no last line that says how many pairs there are, so some may be missing; --partial takes it as it is".into()
        );
    }
    Ok(End { lines: pairs.lines(), index: pairs.index() })
}

/// Fails once more than [`RECORD_BYTES_MAX`] bytes were read since `read` was reset to 0: the parser would buffer them all.
pub(super) struct Bounded<'a, R> {
    pub(super) input: R,
    pub(super) read: &'a Cell<usize>,
}

impl<R: Read> Read for Bounded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read.get() > RECORD_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a pair is longer than {RECORD_BYTES_MAX} bytes: is a quote not closed?"
            )));
        }
        self.input.read(buffer).inspect(|length| self.read.set(self.read.get() + length))
    }
}

#[cfg(test)]
mod tests;
