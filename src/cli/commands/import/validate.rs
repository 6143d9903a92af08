//! The first pass of `raftmap import`: reads the whole input before anything is written, so that an invalid file
//! changes nothing.
//!
//! Besides the syntax, this pass checks everything for which a pair could later be refused:
//!
//! - Keys that occur twice (`duplicates`).
//! - The cluster's limits on the size of keys and values.
//! - Keys of an export that have another value in the map. This takes a pass of its own, and is repeated at each put.
//! - The key prefixes that this client's certificate may write.
//! - Log indexes that are too far ahead of this cluster's log, such as those in inserted keys.
//!
//! # Inserted keys
//!
//! The transaction step `insert` builds a key from a prefix and the current log index, so that later keys sort after
//! earlier ones. Suppose that the file has a key that was inserted at index 5,000, while this cluster's log ends
//! at 100. New keys would sort before the imported key, and one could overwrite it. The import prevents that by writing
//! 4,900 empty log entries (`LogIndexAdvancer`). This pass refuses the file if it would need more such entries than
//! `--max-advance` allows.
//!
//! # Pipes
//!
//! The input is read twice, so this pass copies a pipe to a temporary file as it goes (`spool`). The exception is a piped export
//! of raftmap, or piped JSON lines with `--partial`. Those are *streamed*: imported as they arrive, without this pass.
//! The choice is made from the *head*, the first bytes of the input.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::Path;

use raftmap::lines::pairs::ImportedPair;
use raftmap::settings::Limits;
use raftmap::{Clerk, Transaction};

use super::batches::{IfPresent, check_batch};
use super::duplicates::DuplicateKeyDetector;
use super::formats::{self, ImportFileSummary, ImportFormat};
use super::jobs::{self, JobReader};
use super::spool::SpoolingReader;
use super::versions::{LogIndexAdvancer, inserted_key_version};
use super::{ImportArgs, ImportCounts, ImportInput, batch_failure};
use crate::cli::args::files::{self, TextReader};
use crate::cli::exit::{CliExitCode, CliFailure};
use crate::cli::terminal::progress::{StatusLine, ThrottledProgressPrinter};

/// What the pairs of an input need of this cluster's log.
#[derive(Default)]
struct LogNeeds {
    /// The highest log index in any inserted key.
    inserted: Option<u64>,
    /// The highest version of any pair.
    version: u64,
    /// The number of pairs, each of which takes a log entry.
    puts: u64,
}

impl ImportArgs {
    /// Returns whether a pipe that starts with `head` is streamed instead of spooled.
    ///
    /// Only JSON lines are streamed. Two checks can refuse them at their very end, when streamed pairs would already be
    /// written. A pipe is therefore streamed only if it is expected to pass both:
    ///
    /// - The last line must state the number of pairs. An export of raftmap has that line, and `--partial` waives the
    ///   check.
    /// - An export of etcd must have values, because it may otherwise have been made with `--keys-only`. The head can
    ///   show that it has some, and `--empty-values` waives the check.
    fn may_stream(&self, format: ImportFormat, head: &[u8]) -> bool {
        if format != ImportFormat::Jsonl {
            return false;
        }

        let will_pass_count_check = self.partial || formats::is_own_export(head);
        will_pass_count_check && (self.empty_values || !formats::may_be_keys_only(head))
    }

    /// Detects the input's format, validates the whole input and prints any warnings. Returns the input, ready to be
    /// read from its start.
    pub(super) async fn validate_and_reopen(
        &self,
        clerk: &Clerk,
        versions: &mut LogIndexAdvancer<'_>,
    ) -> Result<ImportInput, CliFailure> {
        // Take the format from the command line, or else detect it from the file's name and head.
        let given = self.given_format()?;
        let unreadable = |error: io::Error| self.invalid_input(format!("cannot be opened: {error}"));
        let mut input = files::open_text_file(&self.file).map_err(unreadable)?;
        let head = formats::read_file_head(&mut input).map_err(|why| self.invalid_input(why))?;
        let format = ImportFormat::given_or_detected(given, &self.file, &head)
            .map_err(|why| self.invalid_input(why))?;

        let is_pipe = !self.file.is_file() || self.file == Path::new("-");

        // A streamed pipe is not validated. Put its head back, and leave it to the import.
        if is_pipe && self.may_stream(format, &head) {
            let input = Box::new(io::Cursor::new(head).chain(input));
            return Ok(ImportInput { format, input, replaced: BTreeSet::new() });
        }

        // From here on the input is read twice. `reopen` starts again at its beginning, in the spooled copy if it is a
        // pipe.
        let mut input: TextReader = Box::new(io::Cursor::new(head).chain(input));
        let mut copy = None;
        if is_pipe {
            let spooled = SpoolingReader::new(input).map_err(|error| self.invalid_input(error))?;
            copy = Some(spooled.copy());
            input = Box::new(BufReader::new(spooled));
        }
        let reopen = || match &copy {
            Some(file) => read_from_start(file),
            None => files::open_text_file(&self.file),
        };

        // Ask the cluster for its size limits. `limits` stays a `Result`, whose error is reported only after the
        // validation.
        let limits = clerk.limits().await;

        // If the cluster did not answer, validate against the widest limits, so that an error in the file is reported
        // first.
        let mut duplicates = DuplicateKeyDetector::default();
        let checked =
            self.validate_pairs(format, input, limits.as_ref().unwrap_or(&Limits::WIDEST), &mut duplicates);
        let (summary, needs) = checked?;

        duplicates.check_spilled_keys(format).map_err(|why| self.invalid_input(why))?;

        // The file is valid. Only now fail if the cluster did not answer above.
        limits?;
        versions.reject_unreachable_insert_version(needs.inserted).await?;
        versions.reject_unreachable_index(summary.index.max(needs.version), needs.puts).await?;

        if format == ImportFormat::Jsonl && self.if_present() == IfPresent::RefuseOldCopy {
            self.reject_other_values(clerk, reopen().map_err(unreadable)?).await?;
        }

        for note in summary.notes.iter().chain(&duplicates.replaced_lines_warning()) {
            self.print_note_about_input(note);
        }
        Ok(ImportInput { format, input: reopen().map_err(unreadable)?, replaced: duplicates.replaced })
    }

    /// Fails if a pair of the export `input` would be refused because its key has another value in the map.
    async fn reject_other_values(&self, clerk: &Clerk, input: TextReader) -> Result<(), CliFailure> {
        let format = ImportFormat::Jsonl;
        // The import itself meets any error of reading again.
        let (mut batches, _summary) =
            self.read_in_batches(ImportInput { format, input, replaced: BTreeSet::new() }, false);
        let mut progress = ThrottledProgressPrinter::new(StatusLine::new());

        while let Some(batch) = batches.recv().await {
            let line = batch.last_line;
            if let Err(failed) = check_batch(clerk, batch.pairs, self.if_present()).await {
                return Err(batch_failure(clerk, failed, format, &ImportCounts::default()).await);
            }
            progress.report_if_due(|| format!("comparing line {line} with the map"));
        }
        Ok(())
    }

    /// Reads and checks every pair from `--from-line` on. Returns the file's summary, and what its pairs need of
    /// the log.
    fn validate_pairs(
        &self,
        format: ImportFormat,
        input: impl BufRead,
        limits: &Limits,
        duplicates: &mut DuplicateKeyDetector,
    ) -> Result<(ImportFileSummary, LogNeeds), CliFailure> {
        let unit = format.position_unit();
        let mut progress = ThrottledProgressPrinter::new(StatusLine::new());
        let (mut needs, mut jobs) = (LogNeeds::default(), JobReader::default());
        // A restricted certificate may write only the keys with certain prefixes. `self.cluster` holds the flags that
        // select the map. With `--dir` they select a local map without a network, which has no certificates.
        let rights = if self.cluster.dir.is_none() { self.cluster.certificate_rights() } else { None };
        // The callback below can fail only with a text. If it refuses a pair for lack of permission, it also changes
        // this exit code.
        let mut exit = CliExitCode::Usage;

        // `read` parses the input, calls the callback for each pair, and stops at the first error.
        let summary = format.read(input, &self.options(), &mut |pair| {
            let ImportedPair { line, ref key, ref value, .. } = pair;
            progress.report_if_due(|| format!("checking {unit} {line}"));
            let job = jobs.read(&pair)?;
            let queue = jobs::queue_with_key(key).map(|queue| [queue.name(), b"/"].concat());
            if line < self.from_line && queue.is_none() {
                return Ok(());
            }

            duplicates.check(format, &pair)?;
            let name = queue.as_ref().unwrap_or(key);
            let may_write = rights.as_ref().is_none_or(|rights| rights.writable().any(|prefix| name.starts_with(prefix)));
            if !may_write {
                exit = CliExitCode::NotDone;
                let key = String::from_utf8_lossy(name);
                return Err(format!("{unit} {line}: permission denied: this certificate does not allow writing the key {key:?}"));
            }

            if queue.is_some() {
                let fits = job.map_or(Ok(()), |job| job.add_to(Transaction::new(), false, limits).check(limits));
                return fits.map_err(|error| format!("{unit} {line}: {error}"));
            }

            // Track the highest log index in an inserted key. An ordinary key gives `None`, which is below every
            // `Some`.
            needs.inserted = needs.inserted.max(inserted_key_version(&pair));
            needs.version = needs.version.max(pair.version);
            needs.puts += 1;

            let fits = limits.check_key(key).and(limits.check_value(value.len() as u64));
            fits.map_err(|error| format!("{unit} {line}: {error}"))
        });
        let summary = summary.map_err(|why| self.invalid_input(why).with_exit(exit))?;

        // Starting just after the last line is valid: an import may have been interrupted after its last pair.
        if self.from_line > summary.lines + 1 {
            Err(self.invalid_input(format!("has no {unit} {}", self.from_line)))
        } else {
            Ok((summary, needs))
        }
    }
}

/// Returns a new reader of the spooled `file`, positioned at its start.
fn read_from_start(file: &File) -> io::Result<TextReader> {
    let mut file = file.try_clone()?;
    file.rewind()?;
    Ok(Box::new(BufReader::new(file)))
}
