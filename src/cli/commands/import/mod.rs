//! `raftmap import`: puts the pairs of a file into a running map.
//!
//! 1. Detect the file's format (`formats`), and read the whole file once to validate it (`validate`), so that an
//!    invalid file changes nothing. Only an export that arrives through a pipe skips this pass.
//! 2. Read the file again on a thread of its own, which collects the pairs in batches.
//! 3. Write one batch after another, and the pairs within a batch concurrently (`batches`). Any jobs follow in their order (`jobs`).
//! 4. Advance this cluster's log to the log index of the exporting cluster, by writing entries that change nothing
//!    (`versions`).
//!
//! The last step is needed because three kinds of numbers are log indexes, and must not repeat after an import:
//!
//! - The *version* of a key, which is the index of its last change.
//! - The *fencing token* of a lock, which must be higher than that of every earlier holder.
//! - The suffix of an *inserted key*: a key that the transaction step `insert` has made from a prefix and its own
//!   index. A later `insert` at the same index would overwrite that key, so the log is advanced even before a batch
//!   with such keys is written.
//!
//! An import is not atomic. If it fails or is interrupted after some pairs are written, it exits with code 3, and names
//! the line from which `--from-line` can resume. In a JSON document, a "line" is the number of a pair.

mod batches;
mod csv;
mod duplicates;
mod env;
mod formats;
mod jobs;
mod json;
mod properties;
mod rows;
mod spool;
mod text;
mod validate;
mod versions;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use raftmap::Clerk;
use raftmap::lines::pairs::ImportedPair;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use self::batches::{BatchFailure, IfPresent, PairError, find_cluster_change, put_batch};
use self::formats::{ImportFileSummary, ImportFormat, ImportOptions};
use self::jobs::{ImportedJob, JobChoice, JobSpool, put_jobs};
use self::versions::{LogIndexAdvancer, inserted_key_version};
use crate::cli::args::files::TextReader;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::progress::{StatusLine, ThrottledProgressPrinter};
use crate::cli::terminal::signals;

/// The most pairs in a batch.
const IMPORT_BATCH_PAIRS_MAX: usize = 256;
/// The total size of keys and values at which a batch is full, in bytes.
const IMPORT_BATCH_BYTES: usize = 4 << 20;

const IMPORT_HELP: &str = "\
FILE is the output of `raftmap export` or `raftmap scan --json-lines`, or one of the other formats, optionally gzipped. The whole file is validated before the first put, so a file with an error, or with a \
pair above the map's limits, changes nothing. A piped export, or piped JSON lines with --partial, are imported as they arrive; any other pipe \
goes through a temporary file. If the pipe breaks, repeat the import.

An export or a scan is refused if one of its keys has another value in the map, which may be newer. Say with --if-absent or \
--overwrite which value counts. The other formats overwrite existing keys, as `raftmap put` does. A key expires at its \
until_ms by this machine's clock, and is left out if that time has passed. Without until_ms, for_ms counts from the import.

Keys created by `insert`, and fencing tokens, contain log indexes. The import therefore advances this cluster's log past the \
exporting cluster's, with no-op entries. If that would take more entries than --max-advance allows, the import is refused; a \
piped export may fail only at its end, when its keys are already stored. --max-advance 0 imports without advancing, \
for data that relies on neither. With --json, the field `log_behind` then has the distance that is left.

The jobs of an export may have been finished since. So a queue gets each job of a file once, however often that is imported, and \
only if the queue has never had other jobs. If it has, the import stops and asks for --jobs. With --if-absent or --overwrite, it \
leaves those jobs out. A job that was running at the export waits again.

An import that fails or is interrupted part way prints the line to resume from with --from-line. Starting over is also safe.

Exit codes: 0 all pairs were imported, 2 the file is invalid or lacks its last line, 3 some pairs were imported, 4 none were.

The format is detected from the file's name and first bytes. Input may be gzipped, have CRLF line endings, and be UTF-8, or \
UTF-16 with a byte order mark. Spreadsheets, archives, backups, and YAML, TOML or INI with more than `KEY=VALUE` lines are \
refused. `KEY=VALUE` lines under another name than `.env` are read as `env`; a backslash, quotes or a comment that Java, \
INI or TOML would read otherwise then need `--format`.

Of two values for one key, the last wins in `env` and `properties`, with a warning, and in JSON lines. The other formats refuse \
the second.

A value is stored as its text, without quotes. Python reads values as JSON, and would take `1.10` for a number, so import for it \
with --json-values. Each value of a JSON object then stays the JSON that it is, and any other becomes a JSON string. An export of \
a Python map needs no flag.

json: numbers and booleans are stored as written; without --json-values, `null`, lists and objects are refused.

properties: escapes and continued lines are read as in Java. `C:\\temp` and `\\d`, which Java would read against their intent, \
are refused.

env: a line is read as Docker Compose, python-dotenv and Node's dotenv all read it. These lines give these values:
  `NAME=My App  # don't change`  ->  `My App`
  `export log-level = info`  ->  `info`
  `HOSTS=[\"a\",\"b\"]`, `OWNER=O'Brien`, `LOGIN=CORP\\nancy`  ->  as written
  `HASH='$2b$10$x#y'`  ->  all between the quotes, which may span lines
  `TEXT=\"one\\ntwo\"`  ->  the same, but `\\n` and `\\r` are line ends

Where those programs differ, the line is refused. Write it this way instead:
  `COLOR=#ff0000`, `A=pa$word`  ->  `COLOR='#ff0000'`, `A='pa$word'`
  `A=${B}`, in any quotes  ->  the value of `B`: nothing is expanded
  `A=\"say \\\"hi\\\"\"`, `A=\"C:\\temp\"`  ->  `A='say \"hi\"'`, `A='C:\\temp'`
  `A='\\\\host\\share'`  ->  no quotes
  a key with characters other than ASCII letters, digits, `_`, `.` and `-`  ->  CSV or JSON

csv: the header names the columns `key`, `value` and optionally `for_ms`, a TTL in milliseconds, in any order and case. A title \
or Excel's `sep=;` may stand above it. Empty rows are skipped. Other columns, such as an index or a comment, are left out with a \
warning. One whose name suggests a TTL or base64 is refused, unless flags name the columns.

Quotes follow RFC 4180, in TSV too. A quote inside an unquoted cell (`5\" disk`) is kept. So are blanks around a cell, with a \
warning; but after a header like `key, value`, spaces at the start of a cell are padding. A quoted cell whose lines look like \
rows needs `--format csv`, because its quotes may be stray.

These are refused: an unclosed quote, text after a closing quote, a blank before an opening quote, a second header, a cell \
beyond the header's columns, and a short row whose pair may have moved.

etcd and consul: Consul's folders become keys with an empty value, and its namespace and partition are not part of a key. Some \
exports need a flag:
  etcd's leases: `--lossy`, because it has no TTLs, so those keys never expire
  no value at all: `--empty-values`, because etcd omits empty values, so `--keys-only` gives the same file
  fewer pairs than it counts: `--partial`, because `--limit` or `--count-only` left some out
  Consul's flags: `--lossy`, because they are dropped
  several namespaces or partitions: `--lossy`, because they are merged

Examples:
  raftmap import map.jsonl
  raftmap import .env
  raftmap import users.csv --key-column email --value-column role
  etcdctl get --prefix '' -w json | raftmap import -
  raftmap scan user/ --json-lines | raftmap import - --partial --servers 10.0.0.8:7001";

#[derive(Debug, clap::Args)]
#[command(after_help = IMPORT_HELP)]
pub(crate) struct ImportArgs {
    /// The file; `-` is standard input
    file: PathBuf,
    /// The file's format. Default: detected from its name and first bytes
    #[arg(long, value_enum)]
    format: Option<ImportFormat>,
    #[command(flatten)]
    layout: csv::CsvLayoutArgs,
    /// Accept keys with an etcd lease, with Consul flags or from several Consul namespaces, dropping those
    #[arg(long)]
    lossy: bool,
    /// Accept an etcd export in which all values are empty; one made with --keys-only looks the same
    #[arg(long)]
    empty_values: bool,
    /// Store each value as JSON, which is how Python and typed maps read them
    #[arg(long)]
    json_values: bool,
    /// Do not overwrite existing keys
    #[arg(long)]
    if_absent: bool,
    /// Let an export replace the values that its keys have now, even newer ones
    #[arg(long, conflicts_with = "if_absent")]
    overwrite: bool,
    /// What becomes of the jobs of an export. Default: only queues that have never had other jobs get them
    #[arg(long, value_enum)]
    jobs: Option<JobChoice>,
    /// Accept a file whose last line has no pair count, or a wrong one
    #[arg(long)]
    partial: bool,
    /// Start at this line; in a JSON document, at the Nth pair
    #[arg(long, value_name = "N", default_value_t = 1)]
    from_line: usize,
    /// Maximum number of no-op log entries to write so that new versions exceed those of the exporting cluster
    #[arg(long, value_name = "ENTRIES", default_value_t = 1_000_000)]
    max_advance: u64,
    #[command(flatten)]
    cluster: MapArgs,
}

/// The pairs that are written concurrently, by key. Each key occurs once, so the order of the writes does not matter.
type PairsByKey = BTreeMap<Vec<u8>, ImportedPair>;

/// The pairs and the jobs of some consecutive lines.
#[derive(Default)]
struct ImportBatch {
    pairs: PairsByKey,
    jobs: Vec<ImportedJob>,
    last_line: usize,
}

/// The input after validation, positioned at its start.
struct ImportInput {
    format: ImportFormat,
    input: TextReader,
    /// The lines to skip, because a later line sets their key again.
    replaced: BTreeSet<usize>,
}

/// The pairs that the import has dealt with so far.
#[derive(Default)]
struct ImportCounts {
    /// The number of pairs that were stored.
    put: u64,
    /// The number of pairs that were skipped because their keys were there.
    kept: u64,
    /// The number of pairs that were skipped because their TTLs had passed.
    expired: u64,
    /// The number of jobs that were added.
    jobs_added: u64,
    /// The number of jobs that an earlier import has added.
    jobs_known: u64,
    /// The number of jobs that were not, because they may have run in this map, or by request.
    jobs_left_out: u64,
}

/// Validates the file, and then writes it batch by batch until it ends or a stop signal arrives.
pub(crate) async fn run(args: ImportArgs, style: OutputStyle) -> CliCommandResult {
    let clerk = args.cluster.open(MapUse::Write).await?;
    let mut versions =
        LogIndexAdvancer::new(&clerk, args.cluster.key_within_write_rights(), args.max_advance);
    let source = args.validate_and_reopen(&clerk, &mut versions).await?;

    let stop_signal = signals::stop_signal_future().map_err(CliFailure::not_done)?;
    let next_line = Cell::new(args.from_line);
    tokio::select! {
        result = put_pairs(&args, &clerk, source, versions, &next_line, style) => result,
        signal = stop_signal => {
            let message = format!("interrupted by {signal}; some pairs may be in, go on with --from-line {}", next_line.get());
            Err(CliFailure::new(CliExitCode::Unknown, message))
        }
    }
}

/// Writes all pairs of `source`, and prints the result. Keeps `next_line` at the first line whose pair may not be
/// stored yet, so that the caller can report it after a signal.
async fn put_pairs(
    args: &ImportArgs,
    clerk: &Clerk,
    source: ImportInput,
    mut versions: LogIndexAdvancer<'_>,
    next_line: &Cell<usize>,
    style: OutputStyle,
) -> CliCommandResult {
    let format = source.format;
    let (mut batches, summary) = args.read_in_batches(source, true);
    let mut done = ImportCounts::default();
    let mut progress = ThrottledProgressPrinter::new(StatusLine::new());
    let mut index = 0;

    while let Some(batch) = batches.recv().await {
        // Advance the log past the batch's inserted keys before they are written, so that no concurrent `insert` can
        // replace one of them.
        let inserted: Vec<u64> = batch.pairs.values().filter_map(inserted_key_version).collect();
        let advanced = async {
            versions.reject_unreachable_insert_version(inserted.iter().copied().max()).await?;
            versions.advance_past(inserted, &mut progress).await.map_err(log_advance_failure)
        };
        advanced.await.map_err(|failure| with_resume_hint(failure, &done, Some(next_line.get())))?;

        index = batch.pairs.values().map(|pair| pair.version).fold(index, u64::max);
        let ImportBatch { pairs, jobs, last_line } = batch;
        let written = async {
            put_batch(clerk, pairs, args.if_present(), &mut done).await?;
            put_jobs(clerk, &jobs, args.jobs, args.if_present(), &mut done).await
        };
        if let Err(failed) = written.await {
            return Err(batch_failure(clerk, failed, format, &done).await);
        }

        next_line.set(next_line.get().max(last_line + 1));
        progress.report_if_due(|| format!("{} pairs", done.put + done.kept + done.expired));
    }

    // The channel of batches has closed, so the reader has either finished the file or failed.
    let summary = summary.await.unwrap_or_else(|_| Err("cannot be read: its reader has ended".into()));
    let summary =
        summary.map_err(|why| with_resume_hint(args.invalid_input(why), &done, Some(next_line.get())))?;

    // Advance the log to the exporting cluster's index, which only the end of the file states. Until then, `versions`
    // has seen only inserted keys, so a log that is behind is behind one of those.
    let inserts_behind = versions.is_log_behind();
    let index = index.max(summary.index);
    let reachable = versions.reject_unreachable_index(index, 0).await;
    reachable.map_err(|failure| with_resume_hint(failure, &done, None))?;
    let advanced = versions.advance_past(vec![index], &mut progress).await;
    advanced.map_err(|error| with_resume_hint(log_advance_failure(error), &done, None))?;
    drop(progress);

    let missing = versions.missing_entries();
    if let Some(entries) = missing {
        warn_of_log_behind(entries, inserts_behind);
    }

    // If closing fails, the session expires.
    let _expires = clerk.close_session().await;

    if done.jobs_left_out > 0 && args.jobs.is_none() {
        args.print_note_about_input(&format!(
            "{} jobs were left out, because they may have run in this map: `--jobs add` adds them",
            done.jobs_left_out
        ));
    }
    print_result(done, args.if_absent, missing, style)
}

/// Returns the failure to report for a batch that `failed`, after the pairs in `done` were written.
async fn batch_failure(
    clerk: &Clerk,
    failed: BatchFailure,
    format: ImportFormat,
    done: &ImportCounts,
) -> CliFailure {
    let BatchFailure { line, error } = failed;
    let error = match error {
        PairError::Call(error) => error,
        PairError::QueueUsed(name) => {
            let failure = CliFailure::not_done(format!(
                "line {line}: the queue `{}` has had other jobs, so those of the file may have run here: `--jobs add` adds \
                 them all the same, and `--jobs skip` leaves them out",
                output::escape_for_terminal(&name)
            ));
            return with_resume_hint(failure, done, Some(line));
        }
        PairError::OtherValue(key) => {
            let failure = CliFailure::not_done(format!(
                "line {line}: `{}` has another value in the map, which may be newer: --if-absent keeps such values, and \
                 --overwrite replaces them",
                output::escape_for_terminal(&key)
            ));
            return with_resume_hint(failure, done, Some(line));
        }
    };

    if let Some(cause) = find_cluster_change(clerk, &error).await {
        // Resuming would not help, because the earlier lines went into the old cluster.
        return CliFailure::from(cause)
            .append_message("import the whole file again")
            .with_exit(CliExitCode::Unknown);
    }

    let failure =
        CliFailure::from(error).append_message(&format!("that is {} {line}", format.position_unit()));
    with_resume_hint(failure, done, Some(line))
}

/// Warns, after `--max-advance 0`, that the log is still `entries` behind the exporting cluster's. `inserts_behind` means that the log has not
/// even reached the index in one of the imported inserted keys.
fn warn_of_log_behind(entries: u64, inserts_behind: bool) {
    let risk = match inserts_behind {
        true => "`push` may sort before imported keys and replace them, and fencing tokens may repeat",
        false => "versions and fencing tokens may repeat",
    };
    output::print_note(&format!(
        "raftmap: this cluster's log is {entries} entries behind the exporting cluster's, so {risk}: {}",
        versions::lag_advice(entries)
    ));
}

/// Prints the counts of a finished import. `missing` is the number of entries by which the log is still behind.
fn print_result(
    done: ImportCounts,
    if_absent: bool,
    missing: Option<u64>,
    style: OutputStyle,
) -> CliCommandResult {
    let ImportCounts { put, kept, expired, jobs_added, jobs_known, jobs_left_out } = done;
    let mut message = format!("{put} pairs put");
    let mut object = json!({ "put": put, "kept": kept });
    if if_absent || kept > 0 {
        message += &format!(", {kept} were there");
    }
    if expired > 0 {
        message += &format!(", {expired} had expired");
        object["expired"] = expired.into();
    }
    if jobs_added + jobs_known + jobs_left_out > 0 {
        message += &format!(", {jobs_added} jobs added");
        (object["jobs_added"], object["jobs_left_out"]) = (jobs_added.into(), jobs_left_out.into());
    }
    if jobs_known > 0 {
        message += &format!(", {jobs_known} jobs were imported before");
        object["jobs_imported_before"] = jobs_known.into();
    }
    if jobs_left_out > 0 {
        message += &format!(", {jobs_left_out} jobs left out");
    }
    if let Some(entries) = missing {
        object["log_behind"] = entries.into();
    }
    exit_after_effect(style.print(|| message, || object), CliExitCode::Done)
}

/// Returns the failure for an error in advancing the log. The entries that advance it change no key, so even an unknown
/// outcome counts as not done.
fn log_advance_failure(error: raftmap::Error) -> CliFailure {
    match error {
        raftmap::Error::Unknown(_) => {
            CliFailure::not_done("the log was not advanced: no answer came in time")
        }
        error => {
            CliFailure::from(error).append_message("the log was not advanced").with_exit(CliExitCode::NotDone)
        }
    }
}

impl ImportArgs {
    /// Returns the flags that the format readers need.
    fn options(&self) -> ImportOptions {
        let Self { partial, lossy, empty_values, json_values, .. } = *self;
        let is_format_named = self.format.is_some();
        ImportOptions {
            partial,
            lossy,
            empty_values,
            json_values,
            is_format_named,
            layout: self.layout.clone(),
        }
    }

    fn if_present(&self) -> IfPresent {
        match (self.if_absent, self.overwrite) {
            (true, _) => IfPresent::Keep,
            (false, true) => IfPresent::Overwrite,
            (false, false) => IfPresent::RefuseOldCopy,
        }
    }

    /// Returns the format that the flags state or imply, or `None` if it must be detected.
    fn given_format(&self) -> Result<Option<ImportFormat>, CliFailure> {
        match self.format {
            format if !self.layout.is_given() => Ok(format),
            None | Some(ImportFormat::Csv) => Ok(Some(ImportFormat::Csv)),
            Some(_) => Err(CliFailure::usage(
                "--key-column, --value-column, --no-header and --delimiter need --format csv",
            )),
        }
    }

    fn input_display_name(&self) -> String {
        if self.file == Path::new("-") { "standard input".into() } else { self.file.display().to_string() }
    }

    /// Returns a usage error that says `what` is wrong with the input, after the input's name.
    fn invalid_input(&self, what: impl std::fmt::Display) -> CliFailure {
        CliFailure::usage(format!("{}: {what}", self.input_display_name()))
    }

    fn print_note_about_input(&self, what: &str) {
        output::print_note(&format!("raftmap: {}: {what}", self.input_display_name()));
    }

    /// Starts a thread that reads the input, one batch ahead of the writes. The batches have its jobs if `has_jobs`.
    ///
    /// Returns a channel of the batches, and one for the reader's final result. After a read error, the pairs since the
    /// last full batch are dropped.
    fn read_in_batches(
        &self,
        ImportInput { format, input, replaced }: ImportInput,
        has_jobs: bool,
    ) -> (mpsc::Receiver<ImportBatch>, oneshot::Receiver<Result<ImportFileSummary, String>>) {
        let (sender, batches) = mpsc::channel(1);
        let (summary_sender, summary) = oneshot::channel();
        let options = self.options();
        let from_line = self.from_line;
        let if_absent = self.if_absent;

        // The thread is never joined, because it may still be blocked on a pipe when the command ends. If it cannot
        // start, `summary_sender` is dropped, which the receiver reports as an error.
        let _detached = std::thread::Builder::new().name("raftmap-import".into()).spawn(move || {
            let mut batcher = Batcher { sender, batch: ImportBatch::default(), bytes: 0, if_absent };
            let mut spool = JobSpool::default();
            let read = format.read(input, &options, &mut |pair| match jobs::queue_with_key(&pair.key) {
                Some(queue) if has_jobs => spool.add(queue, &pair).map_err(|error| error.to_string()),
                None if pair.line >= from_line && !replaced.contains(&pair.line) => batcher.add(pair),
                Some(_) | None => Ok(()),
            });
            let read = read.and_then(|summary| spool.replay(|job| batcher.add_job(job)).map(|()| summary));

            // After a successful read, the last batch is sent even though it is not full.
            let read = read.and_then(|summary| batcher.send().map(|()| summary));
            let _command_has_ended = summary_sender.send(read);
        });
        (batches, summary)
    }
}

/// Collects pairs in batches on the reading thread, and sends each full batch to the task that writes it.
struct Batcher {
    sender: mpsc::Sender<ImportBatch>,
    /// The batch that is being filled.
    batch: ImportBatch,
    /// The size of the keys and values that were added to `batch`, in bytes.
    bytes: usize,
    /// Whether `--if-absent` was given.
    if_absent: bool,
}

impl Batcher {
    fn add(&mut self, pair: ImportedPair) -> Result<(), String> {
        // Of two pairs with one key, keep the one that sequential puts would leave in the map: the last, or with
        // `--if-absent` the first.
        if self.if_absent && self.batch.pairs.contains_key(&pair.key) {
            return Ok(());
        }
        self.bytes += pair.key.len() + pair.value.len();
        self.batch.last_line = pair.line;
        self.batch.pairs.insert(pair.key.clone(), pair);
        self.send_if_full()
    }

    fn add_job(&mut self, job: ImportedJob) -> Result<(), String> {
        self.bytes += job.bytes();
        self.batch.jobs.push(job);
        self.send_if_full()
    }

    fn send_if_full(&mut self) -> Result<(), String> {
        let length = self.batch.pairs.len() + self.batch.jobs.len();
        let is_full = length >= IMPORT_BATCH_PAIRS_MAX || self.bytes >= IMPORT_BATCH_BYTES;
        if is_full { self.send() } else { Ok(()) }
    }

    /// Sends the batch, and begins an empty one. Blocks while the previous batch still waits to be written.
    fn send(&mut self) -> Result<(), String> {
        self.bytes = 0;
        let batch = std::mem::take(&mut self.batch);
        self.sender.blocking_send(batch).map_err(|_| "the import has stopped".to_owned())
    }
}

/// Adds to `failure` how many pairs are already stored and the `line` from which to resume. The exit code becomes 3
/// (`Unknown`), because "not done" would be untrue. Leaves `failure` unchanged if no pair is stored yet.
fn with_resume_hint(failure: CliFailure, done: &ImportCounts, line: Option<usize>) -> CliFailure {
    let there = done.put + done.kept + done.jobs_added;
    if there == 0 {
        return failure;
    }

    let what = if done.jobs_added > 0 { "pairs and jobs" } else { "pairs" };
    let go_on = line.map(|line| format!(", go on with --from-line {line}")).unwrap_or_default();
    failure.append_message(&format!("{there} {what} are in{go_on}")).with_exit(CliExitCode::Unknown)
}
