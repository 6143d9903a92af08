//! `raftmap export`: prints every pair of a map as a line of JSON, in the format that `raftmap import` reads.
//!
//! The pairs come from an [`ExportSource`]:
//!
//! | flags | source |
//! |---|---|
//! | none, or `--servers` | a read snapshot of a running cluster |
//! | `--dir` | a temporary backup of a [private map](raftmap::Node::open), or else a read snapshot of it |
//! | `--from FILE` | a backup |
//! | `--from DIR…` | the data directory of a stopped node, with any other sources of a restore |
//!
//! The last line, the *trailer*, holds the number of pairs and a log index. It is printed only if the export is
//! complete, which lets `import` recognize a file that was cut short:
//!
//! ```text
//! {"key":"color","value":"green","version":812}
//! {"index":815,"pairs":1}
//! ```
//!
//! With `--skip-damaged`, damaged sources still give the pairs that are *certain*: those that nothing unreadable can
//! have overwritten or deleted.
//!
//! # Library calls
//!
//! `restore::look_with_progress` reads the sources as a restore does, and returns the recovered map as a [`Found`].
//! `library` and `restore` are modules of the library. `backup` and `super::restore` are the sibling commands, whose
//! `to_failure` turns a library error into a message and an exit code.
//!
//! Backups and directories are read through a method `for_each`, which calls a closure for each pair:
//!
//! | result of `for_each` | meaning                                               |
//! |----------------------|-------------------------------------------------------|
//! | `Ok(Ok(()))`         | the closure has seen every pair                       |
//! | `Ok(Err(value))`     | the closure has stopped early by returning that error |
//! | `Err(error)`         | the source is unreadable                              |

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use raftmap::backup::{self as library, BackupError, VerifiedBackup};
use raftmap::lines::pairs;
use raftmap::restore::{self, ExportedItem, Found, RestoreError};
use raftmap::results::{Bytes, Page, Scan};
use raftmap::storage::fs::Fs;
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, InternalSpace, Keys, Pair, is_internal};
use serde_json::Value;

use super::backup;
use super::scan::scan_failure;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::args::size;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::{self, ListOutputStyle, ListPrinter};
use crate::cli::terminal::progress::{self, LatestBackupProgress, StatusLine, ThrottledProgressPrinter};

/// The size of the largest private map that is copied for an export with `--prefix`. The copy holds the whole map, of
/// which the prefix may be a tiny part.
const COPIED_FOR_PREFIX_BYTES_MAX: u64 = 256 << 20;

const EXPORT_HELP: &str = "\
One line per pair, in key order: {\"key\":\"color\",\"value\":\"green\",\"version\":812}. Bytes that are not UTF-8 are in \
key_base64 or value_base64 instead. for_ms is the remaining TTL, and until_ms the Unix time at which it ends. The last line, {\"index\":I,\"pairs\":N}, marks the export \
as complete: it holds everything written up to log index I, so before the command started, unless that was changed since.

An export is of one point in time, with its TTLs. That of a stopped node's data directory goes up to its last entry, which may \
be behind the cluster's or not yet committed.

The map's internal keys follow the other pairs, under binary keys: the jobs of work queues, the types of typed maps, and what \
Python keeps for Django, rate limits and `memoize`. With --prefix, only those whose names begin with it do. Locks are left out, and \
so are the map's settings, such as its quota.

A cluster is read from a read snapshot. If that expires and the pairs have changed, the export fails: run it again, or export a \
backup.

With --dir the map is first copied to a nameless file in TMPDIR, so the export ends whoever hosts the map meanwhile. If that \
copy fails, a note says so, and the map is read as a cluster is. So is a --prefix of a map of over 256 MiB.

With --skip-damaged, a damaged directory gives every pair that is still certain: never an older value, or a deleted key. The keys \
that may be left out are named on standard error. The last line is then missing, and the exit code is 1. List the latest backup \
after the directory, and it supplies what it can. `raftmap restore` also keeps the pairs that may be outdated.

Exit codes: 0 all pairs were read, 1 the source is damaged or no backup, 4 the servers failed part way, and the last line is \
missing, 5 the source cannot be read.

`raftmap restore --help` lists what a source may be.

Examples:
  raftmap export > map.jsonl
  raftmap export --from map.backup > map.jsonl
  raftmap export | raftmap import - --servers 10.0.0.8:7001";

#[derive(Debug, clap::Args)]
#[command(after_help = EXPORT_HELP)]
pub(crate) struct ExportArgs {
    /// Export this backup (also gzipped, a pipe or `-`) or stopped node's data directory instead, without contacting a server.
    /// Several are combined as by `restore`
    #[arg(long, value_name = "SOURCE", num_args = 1..)]
    from: Vec<PathBuf>,
    /// Leave out the keys that damage has made uncertain, and name them
    #[arg(long, requires = "from")]
    skip_damaged: bool,
    /// Export only the keys with this prefix
    #[arg(long)]
    prefix: Option<std::ffi::OsString>,
    #[command(flatten)]
    cluster: MapArgs,
}

/// Where the exported pairs come from.
enum ExportSource {
    /// A running map, which is read page by page through the library's client.
    Cluster(Clerk),
    /// A backup file, or the temporary copy of a private map.
    Backup(Box<VerifiedBackup>),
    /// The map that the library has recovered from data directories and backups.
    Recovered(Box<Found>),
}

/// One item that an [`ExportSource`] yields.
enum ExportItem {
    /// A pair as a JSON object, and the size of its key and value in bytes, for the progress report.
    Line { json: Value, bytes: usize },
    /// A pair that lacks the requested prefix. It is not printed, but gives the progress report a chance to run.
    Skipped,
    /// A description of keys that may be missing from the export because of damage.
    Lost(String),
}

impl ExportItem {
    fn of_pair(key: &[u8], value: &[u8], version: u64, ttl: Option<Duration>, read_at: SystemTime) -> Self {
        Self::Line {
            json: pairs::pair_to_json(key, value, version, ttl, read_at),
            bytes: key.len() + value.len(),
        }
    }

    fn of_recovered(item: ExportedItem<'_>, read_at: SystemTime) -> Self {
        match item {
            ExportedItem::Pair { key, value, version, ttl, .. } => {
                Self::of_pair(key, value, version, ttl, read_at)
            }
            ExportedItem::LostKey(key) => Self::Lost(match InternalSpace::exported_name_in(key) {
                Some(name) => format!("the internal key \"{}\"", name.escape_ascii()),
                None => format!("the key \"{}\"", key.escape_ascii()),
            }),
            ExportedItem::LostJobs(queue) => {
                Self::Lost(format!("jobs of the queue \"{}\"", queue.escape_ascii()))
            }
            ExportedItem::LostKeys { from, below: Some(below), .. } => Self::Lost(format!(
                "the keys from \"{}\" to before \"{}\"",
                from.escape_ascii(),
                below.escape_ascii()
            )),
            ExportedItem::LostKeys { from, .. } if !from.is_empty() => {
                Self::Lost(format!("the keys from \"{}\" on", from.escape_ascii()))
            }
            _ => Self::Lost("any key".into()),
        }
    }
}

/// Returns the failure for sources that cannot be read. Damage gets `CliExitCode::No`, which is exit code 1.
fn recovery_failure(error: RestoreError) -> CliFailure {
    match error {
        RestoreError::Damaged { what, .. } => CliFailure::new(CliExitCode::No, what)
            .append_message("no pair in it is certain: use a backup, or another member's directory"),
        error => super::restore::to_failure(error),
    }
}

impl ExportSource {
    /// Opens the backups and data directories at `paths`. An export claims to be complete, so damage that has made any key
    /// uncertain is refused, unless `skip_damaged` is set.
    fn read(
        paths: &[PathBuf],
        skip_damaged: bool,
        progress: impl Fn(library::Progress) + Send + Sync + 'static,
    ) -> Result<Self, CliFailure> {
        if let [path] = paths
            && !skip_damaged
            && !OsFs.path_kind(path).is_ok_and(|kind| kind.is_some_and(|kind| kind.is_directory()))
        {
            return VerifiedBackup::open(path, progress)
                .map(|file| Self::Backup(file.into()))
                .map_err(backup::to_failure);
        }

        // `unlocked` gives up the directories' locks, so that a slow reader of the export does not keep a node from
        // starting.
        let found = restore::look_with_progress(paths, progress).map_err(recovery_failure)?.unlocked();
        if let Some(damage) = found.damage_of_lost_end() {
            return Err(CliFailure::new(CliExitCode::No, damage).append_message(
                "the latest writes may be lost, so no pair is certain: keep the directory; raftmap restore copies what is intact, with \
                 any outdated pairs, and the copy can be exported",
            ));
        }

        let damage =
            Vec::from_iter(found.sources().iter().filter_map(|source| source.damage.as_deref())).join("; ");
        if !skip_damaged && found.losses().next().is_some() {
            return Err(CliFailure::new(CliExitCode::No, damage)
                .append_message("--skip-damaged exports the pairs that are still certain"));
        }
        if !damage.is_empty() {
            output::print_note(&format!("raftmap: {damage}"));
        }
        Ok(Self::Recovered(found.into()))
    }

    /// Copies a private map to a temporary backup. Falls back to a read snapshot if the copy fails, or would be much work
    /// for a prefix.
    ///
    /// The copy is better, because a read snapshot ends if the process that hosts the map exits. That could cut off an
    /// export whose first lines are already printed.
    async fn copy_private_map(clerk: Clerk, has_prefix: bool) -> Result<Self, CliFailure> {
        if has_prefix && clerk.quota().await?.used > COPIED_FOR_PREFIX_BYTES_MAX {
            return Ok(Self::Cluster(clerk));
        }

        let dir = std::env::temp_dir();
        let latest_progress = LatestBackupProgress::default();
        let copy = clerk.backup_unnamed(&dir, latest_progress.progress_callback());
        match progress::show_progress_during(copy, async || latest_progress.to_text("copying the map")).await
        {
            Ok(copy) => Ok(Self::Backup(copy.into())),
            // A scan would fail in the same way.
            Err(BackupError::Cluster(
                error @ (raftmap::Error::NoAnswer { .. } | raftmap::Error::Damaged { .. }),
            )) => Err(error.into()),
            Err(error) => {
                output::print_note(&format!(
                    "raftmap: the export is read page by page, and fails if the map's host changes beside writes, because the \
                     map cannot be copied to TMPDIR ({}): {}",
                    dir.display(),
                    chain(&error)
                ));
                Ok(Self::Cluster(clerk))
            }
        }
    }

    /// Returns the log index for the trailer. The export holds every write up to this index, unless a later write has
    /// replaced it.
    async fn read_log_index(&self) -> raftmap::Result<u64> {
        match self {
            Self::Cluster(clerk) => Ok(clerk.read_index().await?),
            Self::Backup(file) => Ok(file.summary().index),
            Self::Recovered(found) => Ok(found.index()),
        }
    }

    /// Passes each item of the source under `prefix` to `take`, in key order. Stops at the first error from the source
    /// or from `take`.
    async fn export(
        &self,
        prefix: &[u8],
        mut take: impl FnMut(ExportItem) -> Result<(), CliFailure>,
    ) -> Result<(), CliFailure> {
        // A file's TTLs do not run on while a slow reader holds up the export, so they all count from now.
        let read_at = SystemTime::now();
        // In each `??`, the first `?` returns an error of the source, and the second an error of `take`.
        match self {
            Self::Cluster(clerk) => export_by_scan(clerk, prefix, take).await?,
            Self::Backup(file) => {
                let now_ms =
                    read_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
                let read = file.for_each(now_ms, |pair, ttl| {
                    let is_listed =
                        pair.key.starts_with(prefix) && is_internal(pair.key) == is_internal(prefix);
                    if !is_listed
                        && !InternalSpace::exported_name_in(pair.key)
                            .is_some_and(|name| name.starts_with(prefix))
                    {
                        return take(ExportItem::Skipped);
                    }
                    take(ExportItem::of_pair(pair.key, pair.value, pair.version, ttl, read_at))
                });
                read.map_err(backup::to_failure)??
            }
            Self::Recovered(found) => {
                for prefix in std::iter::once(Bytes::copy_from_slice(prefix)).chain(internal_prefixes(prefix))
                {
                    let read = found.for_each(&prefix, |item| take(ExportItem::of_recovered(item, read_at)));
                    read.map_err(super::restore::to_failure)??;
                }
            }
        }
        Ok(())
    }
}

/// Scans the keys under `prefix` page by page, and passes each pair to `take`.
async fn export_by_scan(
    clerk: &Clerk,
    prefix: &[u8],
    mut take: impl FnMut(ExportItem) -> Result<(), CliFailure>,
) -> Result<(), CliFailure> {
    let mut pages = clerk.pages(Scan::prefix(prefix), true);
    for internal in internal_prefixes(prefix) {
        pages = pages.followed_by(Keys::Prefix(internal));
    }
    let mut after = None;
    loop {
        let (page, ttls) =
            pages.next(usize::MAX).await.map_err(|error| scan_failure(error, after.as_deref()))?;

        // The bytes of the whole page are reported with its first line.
        let mut bytes = page.pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        for json in page_lines(&page, ttls.unwrap_or_default()) {
            pages.note_use();
            take(ExportItem::Line { json, bytes: std::mem::take(&mut bytes) })?;
        }

        if !page.more {
            return Ok(());
        }
        after = page.pairs.last().map(|last| last.key.clone()).filter(|key| !is_internal(key)).or(after);
    }
}

/// Returns the starts of the exported internal keys whose names begin with `prefix`.
fn internal_prefixes(prefix: &[u8]) -> impl Iterator<Item = Bytes> {
    InternalSpace::EXPORTED.iter().map(|space| space.key(prefix))
}

/// Returns the JSON lines for the pairs of `page`, of whose TTLs `left` is left by now.
pub(in crate::cli) fn page_lines(page: &Page, left: Vec<Option<Duration>>) -> Vec<Value> {
    let at = SystemTime::now();
    let line = |(pair, left): (&Pair, _)| pairs::pair_to_json(&pair.key, &pair.value, pair.version, left, at);
    page.pairs.iter().zip(left).map(line).collect()
}

/// Prints the export on stdout, and its progress on stderr.
pub(crate) async fn run(args: ExportArgs) -> CliCommandResult {
    let prefix = args.prefix.unwrap_or_default();
    let source = if args.from.is_empty() {
        let clerk = args.cluster.open(MapUse::Read).await?;
        match args.cluster.dir {
            Some(_) => ExportSource::copy_private_map(clerk, !prefix.is_empty()).await?,
            None => ExportSource::Cluster(clerk),
        }
    } else {
        let latest_progress = LatestBackupProgress::default();
        let reporter = latest_progress.progress_callback();
        let paths = super::restore::source_paths(args.from)?;
        let read = move || ExportSource::read(&paths, args.skip_damaged, reporter);
        latest_progress.run_blocking("reading the source", read).await?
    };

    let mut list = ListPrinter::new(ListOutputStyle::JsonLines, "pairs");
    let index = source.read_log_index().await?;
    let mut progress = ThrottledProgressPrinter::new(StatusLine::unless_stdout_is_terminal());
    let mut count = 0;
    let mut bytes = 0;
    let mut losses = BTreeSet::new();

    let take = |item| {
        match item {
            ExportItem::Line { json, bytes: pair_bytes } => {
                count += 1;
                bytes += pair_bytes as u64;
                // `push` takes one closure for human-readable text and one for JSON. This list prints only JSON, so the
                // first is never called.
                list.push(String::new, || json)?;
            }
            ExportItem::Skipped => {}
            ExportItem::Lost(keys) => {
                // A range may concern both the pairs and the internal keys.
                let note = format!("raftmap: damage may have left out {keys}");
                if losses.insert(note.clone()) {
                    output::print_note(&note);
                }
            }
        }
        progress.report_if_due(|| format!("{count} pairs, {}", size::format_bytes(bytes)));
        Ok(())
    };
    let exported = source.export(prefix.as_encoded_bytes(), take).await;

    // An incomplete export gets no trailer.
    if let Err(failure) = exported {
        list.abandon();
        return Err(failure);
    }
    if !losses.is_empty() {
        list.abandon();
        return Err(CliFailure::new(
            CliExitCode::No,
            format!("the export has {count} pairs, and is incomplete"),
        )
        .append_message("import it with --partial, and take the keys named above from a backup; raftmap restore also keeps the pairs that may be outdated"));
    }

    // The trailer marks the export as complete.
    list.push(String::new, || pairs::export_trailer_json(count, index))?;
    list.end(&[])?;
    Ok(CliExitCode::Done)
}
