//! `raftmap import`: puts the pairs of a file into a running map.
//!
//! 1. Detect the file's format (`formats`), and read the whole file once to validate it (`validate`), so that an
//!    invalid file changes nothing.
//! 2. Advance this cluster's log to the log index of the exporting cluster, so that no version repeats (`versions`).
//! 3. Read the file again on a thread of its own, which collects the pairs and the jobs in batches.
//! 4. Write one batch after another (`batches`, `jobs`).
//!
//! An import is not atomic. But each of its transactions also stores how far the file has come (`bookmarks`), so the same
//! command goes on where an earlier one has ended. In a JSON document, a "line" is the number of a pair.

mod batches;
mod bookmarks;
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

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use raftmap::lines::pairs::ImportedPair;
use raftmap::settings::Limits;
use raftmap::{Clerk, InternalSpace};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use self::batches::{BatchFailure, IfPresent, NumberedPair, PairError, find_cluster_change};
use self::bookmarks::Bookmarks;
use self::formats::{ImportFormat, ImportOptions};
use self::jobs::{ImportedJob, JobChoice, JobReader};
use self::validate::ValidFile;
use crate::cli::args::files::TextReader;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::progress::{StatusLine, ThrottledProgressPrinter};
use crate::cli::terminal::signals;

/// The most pairs in a batch.
const IMPORT_BATCH_PAIRS_MAX: usize = 500;
/// The total size of keys and values at which a batch is full, in bytes.
const IMPORT_BATCH_BYTES: usize = 4 << 20;

/// What to do about an import that has ended early.
const REPEAT_ADVICE: &str = "an import of the same file goes on from there";

const IMPORT_HELP: &str = "\
FILE is the output of `raftmap export` or `raftmap scan --json-lines`, or one of the other formats, optionally gzipped. The whole \
file is validated before the first put, so a file with an error, or with a pair above the map's limits, changes nothing. A pipe \
goes through a temporary file in TMPDIR.

An export or a scan is refused if one of its keys has another value in the map, which may be newer. Say with --if-absent or \
--overwrite which value counts. The other formats overwrite existing keys, as `raftmap put` does. A key expires at its \
until_ms by this machine's clock, and is left out if that time has passed. Without until_ms, for_ms counts from the import.

The map remembers how far each of the last 1,000 files has come, by its content. So after an interruption, run the same command \
again, and it goes on. It stores no pair a second time, except to renew a for_ms that is not from an export. If such a pair has \
been changed or deleted since, it stays so, and the exit code is 1. --if-absent and --overwrite go through all pairs again.

Keys created by `insert`, and fencing tokens, contain log indexes. The import therefore advances this cluster's log past the \
exporting cluster's, with no-op entries. If that would take more entries than --max-advance allows, the import is refused. \
--max-advance 0 imports without advancing, for data that relies on neither. With --json, the field `log_behind` then has the \
distance that is left.

The jobs of an export may have been finished since. So a queue gets each job of a file once, whatever the flags, and only if the \
queue cannot have run it. Otherwise the import stops and asks for --jobs. With --if-absent or --overwrite, it leaves those jobs \
out. A job that was running at the export waits again.

Exit codes: 0 all pairs were imported, 1 some that were imported before have changed since, 2 the file is invalid or lacks its \
last line, 3 some pairs were imported, 4 none were.

The format is detected from the file's name and first bytes. Input may be gzipped, have CRLF line endings, and be UTF-8, or \
UTF-16 with a byte order mark. Spreadsheets, archives, backups, and YAML, TOML or INI with more than `KEY=VALUE` lines are \
refused. `KEY=VALUE` lines under another name than `.env` are read as `env`; a backslash, quotes or a comment that Java, \
INI or TOML would read otherwise then need `--format`.

Of two values for one key, the last wins in `env`, `properties` and JSON lines, with a warning. The other formats refuse \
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
rows needs `--format csv`, because its quotes may be stray. So does a first row that begins with `#`, which may be a comment.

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
    /// Let an export, or a file that was imported before, replace the values that its keys have now
    #[arg(long, conflicts_with = "if_absent")]
    overwrite: bool,
    /// What becomes of the jobs of an export. Default: only queues that have never had other jobs get them
    #[arg(long, value_enum)]
    jobs: Option<JobChoice>,
    /// Accept a file whose last line has no pair count, or a wrong one
    #[arg(long)]
    partial: bool,
    /// Maximum number of no-op log entries, beyond one per pair, to write so that new versions exceed those of the exporting cluster
    #[arg(long, value_name = "ENTRIES", default_value_t = 1_000_000)]
    max_advance: u64,
    #[command(flatten)]
    cluster: MapArgs,
}

/// The pairs and the jobs of some consecutive lines.
#[derive(Default)]
struct ImportBatch {
    pairs: Vec<NumberedPair>,
    jobs: Vec<ImportedJob>,
}

/// The pairs and the jobs that the import has dealt with so far.
#[derive(Clone, Default)]
struct ImportCounts {
    /// The number of pairs that were stored.
    put: u64,
    /// The number of pairs that were skipped because their keys were there.
    kept: u64,
    /// The number of pairs that were skipped because their TTLs had passed.
    expired: u64,
    /// The number of pairs that an earlier import has dealt with.
    known: u64,
    /// How many of those the map no longer has, and the key of the first.
    changed: Option<(u64, Vec<u8>)>,
    /// The number of jobs that were added.
    jobs_added: u64,
    /// The number of jobs that an earlier import has added.
    jobs_known: u64,
    /// The number of jobs that were not, because they may have run in this map, or by request.
    jobs_left_out: u64,
}

/// The import of a valid file into a map.
struct Import<'a> {
    args: &'a ImportArgs,
    /// A client that may use internal keys.
    clerk: Clerk,
    limits: Limits,
    bookmarks: Bookmarks,
    /// Whether the map's log had not reached the export's when the import began. Such a map has run none of the export's jobs.
    is_map_younger: bool,
    /// Whether this pass only looks for pairs that would be refused.
    is_trial: bool,
    done: ImportCounts,
}

/// Validates the file, and then writes it batch by batch until it ends or a stop signal arrives.
pub(crate) async fn run(args: ImportArgs, style: OutputStyle) -> CliCommandResult {
    let clerk = args.cluster.open(MapUse::Write).await?;
    let file = args.validate(&clerk).await?;

    let stop_signal = signals::stop_signal_future().map_err(CliFailure::not_done)?;
    tokio::select! {
        result = import(&args, &clerk, file, style) => result,
        signal = stop_signal => {
            let message = format!("interrupted by {signal}; some pairs may be in, and {REPEAT_ADVICE}");
            Err(CliFailure::new(CliExitCode::Unknown, message))
        }
    }
}

/// Imports `file`, unless the map refuses it, and prints the result.
async fn import(
    args: &ImportArgs,
    clerk: &Clerk,
    mut file: ValidFile,
    style: OutputStyle,
) -> CliCommandResult {
    let (reached, own_key) = (clerk.read_index().await?, args.cluster.key_within_write_rights());
    file.log.check_reachable(reached, args)?;

    let mut import = Import {
        args,
        clerk: clerk.with_whole_keys(),
        limits: file.limits,
        bookmarks: Bookmarks::new(&own_key, std::mem::take(&mut file.fingerprints)),
        is_map_younger: reached < file.log.index,
        is_trial: true,
        done: ImportCounts::default(),
    };
    // Only the pairs of an export have versions.
    if file.log.index > 0 && args.if_present() == IfPresent::RefuseOldCopy {
        import.pass(&file).await?;
    }
    for note in &file.notes {
        args.print_note_about_input(note);
    }

    if args.max_advance > 0 {
        file.log.advance(clerk, &own_key, reached).await?;
    }
    (import.is_trial, import.done) = (false, ImportCounts::default());
    import.pass(&file).await?;

    // The import is complete even if these fail. The next one forgets old files too, and the session expires.
    let missing = clerk.read_index().await.ok().and_then(|reached| file.log.warn_if_behind(reached, args));
    let _stay = import.bookmarks.forget_oldest(&import.clerk).await;
    let _expires = clerk.close_session().await;

    if import.done.jobs_left_out > 0 && args.jobs.is_none() {
        args.print_note_about_input(&format!(
            "{} jobs were left out, because they may have run in this map: `--jobs add` adds them",
            import.done.jobs_left_out
        ));
    }
    print_result(import.done, args.if_absent, missing, style)
}

impl Import<'_> {
    /// Reads `file` from its start, and deals with each batch.
    async fn pass(&mut self, file: &ValidFile) -> Result<(), CliFailure> {
        let input = file.reopen(self.args)?;
        let (mut batches, read) = self.args.read_in_batches(file.format, input, file.replaced.clone());
        let mut progress = ThrottledProgressPrinter::new(StatusLine::new());

        while let Some(ImportBatch { pairs, jobs }) = batches.recv().await {
            let written = async {
                self.put_pairs(&pairs).await?;
                if self.is_trial { Ok(()) } else { self.put_jobs(&jobs).await }
            };
            if let Err(failed) = written.await {
                return Err(self.batch_failure(failed, file.format).await);
            }

            let ImportCounts { put, kept, expired, known, .. } = self.done;
            let activity = if self.is_trial { "compared " } else { "" };
            progress.report_if_due(|| format!("{activity}{} pairs", put + kept + expired + known));
        }

        // The channel of batches has closed, so the reader has either finished the file or failed.
        let read = read.await.unwrap_or_else(|_| Err("cannot be read: its reader has ended".into()));
        read.map_err(|why| self.with_progress(self.args.invalid_input(why)))
    }

    /// Returns the failure to report for a batch that `failed`.
    async fn batch_failure(&self, failed: BatchFailure, format: ImportFormat) -> CliFailure {
        let BatchFailure { line, error } = failed;
        self.with_progress(match error {
            PairError::QueueUsed(name) => CliFailure::not_done(format!(
                "line {line}: the jobs of the queue `{}` may have run in this map: `--jobs add` adds them all the same, \
                 and `--jobs skip` leaves them out",
                output::escape_for_terminal(&name)
            )),
            PairError::OtherValue(key) => CliFailure::not_done(format!(
                "line {line}: {} has another value in the map, which may be newer: --if-absent keeps such values, and \
                 --overwrite replaces them",
                describe_key(&key)
            )),
            PairError::Call(error) => match find_cluster_change(&self.clerk, &error).await {
                Some(cause) => cause.into(),
                None => CliFailure::from(error).append_message(&format!("that is {} {line}", format.position_unit())),
            },
        })
    }

    /// Adds to `failure` how many pairs are already stored. The exit code becomes 3 (`Unknown`), because "not done" would be
    /// untrue. Leaves `failure` unchanged if no pair is stored yet.
    fn with_progress(&self, failure: CliFailure) -> CliFailure {
        let ImportCounts { put, kept, known, jobs_added, .. } = self.done;
        let there = put + kept + known + jobs_added;
        if there == 0 || self.is_trial {
            return failure;
        }

        let what = if jobs_added > 0 { "pairs and jobs" } else { "pairs" };
        failure
            .append_message(&format!("{there} {what} are in, and {REPEAT_ADVICE}"))
            .with_exit(CliExitCode::Unknown)
    }
}

/// Returns `key` as a message shows it.
fn describe_key(key: &[u8]) -> String {
    match InternalSpace::exported_name_in(key) {
        Some(name) => format!("the internal key `{}`", output::escape_for_terminal(name)),
        None => format!("`{}`", output::escape_for_terminal(key)),
    }
}

/// Prints the counts of a finished import. `missing` is the number of entries by which the log is still behind.
fn print_result(
    done: ImportCounts,
    if_absent: bool,
    missing: Option<u64>,
    style: OutputStyle,
) -> CliCommandResult {
    let ImportCounts { put, kept, expired, known, changed, jobs_added, jobs_known, jobs_left_out } = done;
    let mut message = format!("{put} pairs put");
    let mut object = json!({ "put": put, "kept": kept });
    if if_absent || kept > 0 {
        message += &format!(", {kept} were there");
    }
    if expired > 0 {
        message += &format!(", {expired} had expired");
        object["expired"] = expired.into();
    }
    if known > 0 {
        message += &format!(", {known} were imported before");
        object["imported_before"] = known.into();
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

    if let Some((count, first)) = changed {
        let changes = format!(
            "{message}; {count} keys that were imported before have another value or none by now, first {}, and stay so: \
             --if-absent brings back the missing ones, and --overwrite all",
            describe_key(&first)
        );
        return Err(CliFailure::new(CliExitCode::No, changes));
    }
    exit_after_effect(style.print(|| message, || object), CliExitCode::Done)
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

    /// Starts a thread that reads `input`, one batch ahead of the writes. It skips the `replaced` lines.
    ///
    /// Returns a channel of the batches, and one for the reader's final result.
    fn read_in_batches(
        &self,
        format: ImportFormat,
        input: TextReader,
        replaced: BTreeSet<usize>,
    ) -> (mpsc::Receiver<ImportBatch>, oneshot::Receiver<Result<(), String>>) {
        let (sender, batches) = mpsc::channel(1);
        let (result_sender, result) = oneshot::channel();
        let options = self.options();

        // If the thread cannot start, `result_sender` is dropped, which the receiver reports as an error.
        let _detached = std::thread::Builder::new().name("raftmap-import".into()).spawn(move || {
            let mut batcher = Batcher {
                sender,
                batch: ImportBatch::default(),
                bytes: 0,
                pairs: 0,
                jobs: JobReader::default(),
            };
            let read = format.read(input, &options, &mut |pair| {
                if replaced.contains(&pair.line) { Ok(()) } else { batcher.add(pair) }
            });
            let _command_has_ended = result_sender.send(read.and_then(|_| batcher.send()));
        });
        (batches, result)
    }
}

/// Collects pairs and jobs in batches on the reading thread, and sends each full batch to the task that writes it.
struct Batcher {
    sender: mpsc::Sender<ImportBatch>,
    /// The batch that is being filled.
    batch: ImportBatch,
    /// The size of the keys and values that were added to `batch`, in bytes.
    bytes: usize,
    /// The number of pairs in all batches so far.
    pairs: u64,
    jobs: JobReader,
}

impl Batcher {
    fn add(&mut self, pair: ImportedPair) -> Result<(), String> {
        self.bytes += pair.key.len() + pair.value.len();
        if jobs::queue_with_key(&pair.key).is_some() {
            self.batch.jobs.extend(self.jobs.read(&pair)?);
        } else {
            self.pairs += 1;
            self.batch.pairs.push(NumberedPair { number: self.pairs, pair });
        }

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
