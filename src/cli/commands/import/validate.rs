//! The first pass of `raftmap import`: reads the whole input before anything is written, so that an invalid file
//! changes nothing.
//!
//! Besides the syntax, this pass checks:
//!
//! - Keys that occur twice (`duplicates`).
//! - The cluster's limits on the size of keys and values.
//! - The key prefixes that this client's certificate may write.
//!
//! It also finds the file's fingerprints (`bookmarks`), and what the file needs of the log (`versions`). The input is read again
//! later, so this pass copies a pipe to a temporary file as it goes (`spool`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;
use std::sync::Arc;

use raftmap::lines::pairs::ImportedPair;
use raftmap::settings::Limits;
use raftmap::{Clerk, InternalSpace, Transaction, is_internal};

use super::ImportArgs;
use super::bookmarks::Fingerprints;
use super::duplicates::DuplicateKeyDetector;
use super::formats::{self, ImportFormat};
use super::jobs::{self, JobReader};
use super::spool::SpoolingReader;
use super::versions::LogNeeds;
use crate::cli::args::files::{self, TextReader};
use crate::cli::exit::{CliExitCode, CliFailure};
use crate::cli::terminal::progress::{StatusLine, ThrottledProgressPrinter};

/// What the validation has found out about a file.
pub(super) struct ValidFile {
    pub(super) format: ImportFormat,
    /// The map's limits, within which all pairs are.
    pub(super) limits: Limits,
    /// The lines to skip, because a later line sets their key again.
    pub(super) replaced: BTreeSet<usize>,
    pub(super) fingerprints: Fingerprints,
    pub(super) log: LogNeeds,
    /// The warnings for the user.
    pub(super) notes: Vec<String>,
    /// The temporary copy of a pipe.
    copy: Option<Arc<File>>,
}

impl ValidFile {
    /// Returns a reader of the file from its start.
    pub(super) fn reopen(&self, args: &ImportArgs) -> Result<TextReader, CliFailure> {
        let Some(copy) = &self.copy else { return args.open_input() };
        let rewound = copy.try_clone().and_then(|mut copy| copy.rewind().map(|()| copy));
        Ok(Box::new(BufReader::new(rewound.map_err(|error| args.invalid_input(error))?)))
    }
}

impl ImportArgs {
    fn open_input(&self) -> Result<TextReader, CliFailure> {
        files::open_text_file(&self.file)
            .map_err(|error| self.invalid_input(format!("cannot be opened: {error}")))
    }

    /// Detects the input's format, and validates the whole input.
    pub(super) async fn validate(&self, clerk: &Clerk) -> Result<ValidFile, CliFailure> {
        // Take the format from the command line, or else detect it from the file's name and head.
        let given = self.given_format()?;
        let mut input = self.open_input()?;
        let head = formats::read_file_head(&mut input).map_err(|why| self.invalid_input(why))?;
        let format = ImportFormat::given_or_detected(given, &self.file, &head)
            .map_err(|why| self.invalid_input(why))?;

        let mut input: TextReader = Box::new(io::Cursor::new(head).chain(input));
        let mut copy = None;
        if !self.file.is_file() || self.file == Path::new("-") {
            let spooled = SpoolingReader::new(input).map_err(|error| self.invalid_input(error))?;
            copy = Some(spooled.copy());
            input = Box::new(BufReader::new(spooled));
        }

        // If the cluster does not answer, validate against the widest limits, so that an error in the file is reported
        // first.
        let limits = clerk.limits().await;
        let file = self.validate_pairs(format, input, *limits.as_ref().unwrap_or(&Limits::WIDEST))?;
        limits?;
        Ok(ValidFile { copy, ..file })
    }

    /// Reads and checks every pair.
    fn validate_pairs(
        &self,
        format: ImportFormat,
        input: TextReader,
        limits: Limits,
    ) -> Result<ValidFile, CliFailure> {
        let unit = format.position_unit();
        let mut progress = ThrottledProgressPrinter::new(StatusLine::new());
        let (mut log, mut jobs) = (LogNeeds::default(), JobReader::default());
        let (mut duplicates, mut fingerprints) = (DuplicateKeyDetector::default(), Fingerprints::default());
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
            let queue = jobs::queue_with_key(key);
            let queue_prefix = queue.as_ref().map(|queue| [queue.name(), b"/"].concat());
            fingerprints.add(queue, &pair);
            log.add(&pair);

            let name = match queue_prefix.as_deref().or(InternalSpace::exported_name_in(key)) {
                Some(name) => name,
                None if is_internal(key) => {
                    return Err(format!("{unit} {line}: its key is reserved for raftmap, or is from a later release"));
                }
                None => key,
            };
            let may_write = rights.as_ref().is_none_or(|rights| rights.writable().any(|prefix| name.starts_with(prefix)));
            if !may_write {
                exit = CliExitCode::NotDone;
                let key = String::from_utf8_lossy(name);
                return Err(format!("{unit} {line}: permission denied: this certificate does not allow writing the key {key:?}"));
            }

            if queue_prefix.is_some() {
                let job = jobs.read(&pair)?;
                let fits = job.map_or(Ok(()), |job| job.add_to(Transaction::new(), false, &limits).check(&limits));
                return fits.map_err(|error| format!("{unit} {line}: {error}"));
            }

            duplicates.check(format, &pair)?;
            let fits = limits.check_key(key).and(limits.check_value(value.len() as u64));
            fits.map_err(|error| format!("{unit} {line}: {error}"))
        });
        let summary = summary.map_err(|why| self.invalid_input(why).with_exit(exit))?;
        duplicates.check_spilled_keys(format).map_err(|why| self.invalid_input(why))?;

        log.index = log.index.max(summary.index);
        let notes = summary.notes.into_iter().chain(duplicates.replaced_lines_warning()).collect();
        Ok(ValidFile { format, limits, replaced: duplicates.replaced, fingerprints, log, notes, copy: None })
    }
}
