//! `raftmap import`: puts the pairs of a file into a running cluster, in concurrent batches.

mod csv;
mod duplicates;
mod env;
mod formats;
mod json;
mod properties;
mod rows;
mod text;
mod unsupported;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use raftmap::lines::pairs::Pair;
use raftmap::{Clerk, Compared, Condition, Limits, PutManyError, Transacted, Transaction};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use self::duplicates::Duplicates;
use self::formats::{End, Format, Options};
use self::versions::{Versions, inserted_at};
use super::calls::Cluster;
use crate::cli::args::files::{self, Text};
use crate::cli::exit::{Exit, Failure, Outcome};
use crate::cli::terminal::output::{self, Style};
use crate::cli::terminal::progress::Progress;
use crate::cli::terminal::stderr::Live;

/// Maximum pairs per batch.
const AT_ONCE: usize = 256;
/// Bytes of keys and values at which a batch is sent.
const BYTES_AT_ONCE: usize = 4 << 20;

const HELP: &str = "\
FILE is the output of `raftmap export` or `raftmap scan --json-lines`, or one of the other formats, optionally gzipped. Existing \
keys are overwritten, and get new versions. The whole file is validated before the first put, so a file with an error, or with a \
pair above the cluster's limits, changes nothing. Piped JSON lines are instead imported as they arrive; any other pipe \
goes through a temporary file.

Keys created by `insert`, and fencing tokens, contain log indexes. The import therefore advances this cluster's log past the \
exporting cluster's, with no-op entries. If that would take more entries than --max-advance allows, it refuses keys created by \
`insert`, and warns about tokens; --max-advance 0 accepts both.

An import that fails part way prints the line to resume from with --from-line. Starting over is also safe.

Exit codes: 0 all pairs were imported, 2 the file is invalid or lacks its last line, 3 some pairs were imported, 4 none were.

Examples:
  raftmap import map.jsonl
  raftmap import .env
  raftmap import users.csv --key-column email --value-column role
  etcdctl get --prefix '' -w json | raftmap import -
  raftmap scan user/ --json-lines | raftmap import - --partial --servers 10.0.0.8:7001";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The file; `-` is standard input
    file: PathBuf,
    /// The file's format. Default: detected from its name and first bytes
    #[arg(long, value_enum)]
    format: Option<Format>,
    #[command(flatten)]
    layout: csv::Layout,
    /// Accept keys with an etcd lease, with Consul flags or from several Consul namespaces, dropping those
    #[arg(long)]
    lossy: bool,
    /// Accept an etcd export in which all values are empty; one made with --keys-only looks the same
    #[arg(long)]
    empty_values: bool,
    /// Do not overwrite existing keys
    #[arg(long)]
    if_absent: bool,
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
    cluster: Cluster,
}

type Batch = BTreeMap<Vec<u8>, Pair>;

/// The input, ready to be put.
struct Source {
    format: Format,
    input: Text,
    /// See [`Duplicates::replaced`].
    replaced: BTreeSet<usize>,
}

#[derive(Default)]
struct Done {
    put: u64,
    /// Existing keys skipped because of `--if-absent`.
    kept: u64,
}

/// Checks the file, then puts it batch by batch.
pub(crate) async fn run(args: Args, style: Style) -> Outcome {
    let clerk = args.cluster.connect()?;
    let mut versions = Versions::new(&clerk, args.cluster.writable_key(), args.max_advance);
    let source = args.checked(&clerk, &mut versions).await?;
    let format = source.format;
    let (mut batches, end) = args.read_in_batches(source);
    let mut done = Done::default();
    let mut progress = Progress::new(Live::new());
    let mut first = 1;
    while let Some(batch) = batches.recv().await {
        // Before the pairs are put, so that no concurrent `insert` can replace one of them.
        let inserted: Vec<u64> = batch.values().filter_map(inserted_at).collect();
        let passed = async {
            versions.check_reach(inserted.iter().copied().max()).await?;
            versions.pass(inserted, &mut progress).await.map_err(not_put)
        };
        passed.await.map_err(|failure| halfway(failure, &done, Some(first)))?;
        let last = batch.values().map(|pair| pair.line).max().unwrap_or(0);
        if let Err((line, error)) = put_all(&clerk, batch, args.if_absent, &mut done).await {
            if has_changed_cluster(&clerk, &error).await {
                // No `--from-line`: the earlier lines went into the old cluster.
                let failure = Failure::from(raftmap::Error::ClusterChanged);
                return Err(failure.and("import the whole file again").with_exit(Exit::Unknown));
            }
            let failure = Failure::from(error).and(&format!("that is {} {line}", format.unit()));
            return Err(halfway(failure, &done, Some(line)));
        }
        first = last + 1;
        progress.tell(|| format!("{} pairs", done.put + done.kept));
    }
    let end = end.await.unwrap_or_else(|_| Err("cannot be read: its reader has ended".into()));
    let end = end.map_err(|why| halfway(args.refused(why), &done, Some(first)))?;
    let inserts_behind = versions.is_behind();
    let passed = versions.pass(vec![end.index], &mut progress).await;
    passed.map_err(|error| halfway(not_put(error), &done, None))?;
    drop(progress);
    let missing = versions.missing();
    if let Some(entries) = missing {
        let risk = match inserts_behind {
            true => "`insert` may sort before imported keys and replace them, and fencing tokens may repeat",
            false => "versions and fencing tokens may repeat",
        };
        output::note(&format!(
            "raftmap: this cluster's log is {entries} entries behind the exporting cluster's, so {risk}: {}",
            versions::remedy(entries)
        ));
    }
    // If closing fails, the session expires.
    let _expires = clerk.close_session().await;
    let Done { put, kept } = done;
    let words = || match args.if_absent {
        true => format!("{put} pairs put, {kept} were there"),
        false => format!("{put} pairs put"),
    };
    let object = || match missing {
        Some(entries) => json!({ "put": put, "kept": kept, "log_behind": entries }),
        None => json!({ "put": put, "kept": kept }),
    };
    style.print(words, object)?;
    Ok(Exit::Done)
}

/// The entries that advance the log change no key, so even an unknown outcome counts as not done.
fn not_put(error: raftmap::Error) -> Failure {
    match error {
        raftmap::Error::Unknown(_) => Failure::not_done("the log was not advanced: no answer came in time"),
        error => Failure::from(error).and("the log was not advanced").with_exit(Exit::NotDone),
    }
}

impl Args {
    fn options(&self) -> Options {
        let Self { partial, lossy, empty_values, .. } = *self;
        Options { partial, lossy, empty_values, layout: self.layout.clone() }
    }

    fn given_format(&self) -> Result<Option<Format>, Failure> {
        match self.format {
            format if !self.layout.is_given() => Ok(format),
            None | Some(Format::Csv) => Ok(Some(Format::Csv)),
            Some(_) => Err(Failure::usage(
                "--key-column, --value-column, --no-header and --delimiter need --format csv",
            )),
        }
    }

    /// Copies a pipe to a temporary file. `None`: its pairs are to be put as they arrive.
    fn spool(&self, format: Format, head: &[u8], rest: &mut Text) -> Result<Option<File>, Failure> {
        if format == Format::Jsonl && (self.empty_values || !formats::may_have_only_keys(head)) {
            return Ok(None);
        }
        let copy = tempfile::tempfile()
            .and_then(|mut file| io::copy(&mut head.chain(rest), &mut file).map(|_| Some(file)));
        copy.map_err(|error| {
            self.refused(format!(
                "cannot be read into a temporary file in {}: {error}",
                std::env::temp_dir().display()
            ))
        })
    }

    /// Validates the whole input, then reopens it.
    async fn checked(&self, clerk: &Clerk, versions: &mut Versions<'_>) -> Result<Source, Failure> {
        let given = self.given_format()?;
        let unreadable = |error: io::Error| self.refused(format!("cannot be opened: {error}"));
        let mut input = files::open(&self.file).map_err(unreadable)?;
        let head = formats::head(&mut input).map_err(unreadable)?;
        let format = Format::of(given, &self.file, &head).map_err(|why| self.refused(why))?;
        let is_pipe = !self.file.is_file() || self.file == Path::new("-");
        let copy = if is_pipe { self.spool(format, &head, &mut input)? } else { None };
        if is_pipe && copy.is_none() {
            let input = Box::new(io::Cursor::new(head).chain(input));
            return Ok(Source { format, input, replaced: BTreeSet::new() });
        }
        let again = || match &copy {
            Some(file) => file
                .try_clone()
                .and_then(|mut file| file.rewind().map(|()| Box::new(BufReader::new(file)) as Text)),
            None => files::open(&self.file),
        };
        let limits = match clerk.limits().await {
            // Version 0.1.0 does not report its limits: a violation shows only when the pair is put.
            Err(raftmap::Error::Unsupported(_)) => Ok(Limits::WIDEST),
            limits => limits,
        };
        let (input, mut duplicates) = (again().map_err(unreadable)?, Duplicates::default());
        let checked = self.check(format, input, limits.as_ref().unwrap_or(&Limits::WIDEST), &mut duplicates);
        let (end, inserted) = checked?;
        limits?;
        versions.check_reach(inserted).await?;
        end.notes.iter().chain(&duplicates.note()).for_each(|note| self.note(note));
        Ok(Source { format, input: again().map_err(unreadable)?, replaced: duplicates.replaced })
    }

    /// Reads the whole file. Also returns the highest version in a key that was made by `insert`.
    fn check(
        &self,
        format: Format,
        input: impl BufRead,
        limits: &Limits,
        duplicates: &mut Duplicates,
    ) -> Result<(End, Option<u64>), Failure> {
        let (unit, mut progress, mut inserted) = (format.unit(), Progress::new(Live::new()), None);
        let (rights, mut exit) = (self.cluster.rights(), Exit::Usage);
        let end = format.read(input, &self.options(), &mut |pair| {
            let Pair { line, ref key, ref value, .. } = pair;
            progress.tell(|| format!("checking {unit} {line}"));
            if line < self.from_line {
                return Ok(());
            }
            duplicates.check(format, &pair)?;
            if rights.as_ref().is_some_and(|rights| !rights.writable().any(|prefix| key.starts_with(prefix))) {
                exit = Exit::NotDone;
                let key = String::from_utf8_lossy(key);
                return Err(format!("{unit} {line}: permission denied: this certificate does not allow writing the key {key:?}"));
            }
            inserted = inserted.max(inserted_at(&pair));
            let fits = limits.check_key(key).and(limits.check_value(value.len() as u64));
            fits.map_err(|error| format!("{unit} {line}: {error}"))
        });
        let end = end.map_err(|why| self.refused(why).with_exit(exit))?;
        if self.from_line > end.lines + 1 {
            Err(self.refused(format!("has no {unit} {}", self.from_line)))
        } else {
            Ok((end, inserted))
        }
    }

    fn name(&self) -> String {
        if self.file == Path::new("-") { "standard input".into() } else { self.file.display().to_string() }
    }

    fn refused(&self, what: impl std::fmt::Display) -> Failure {
        Failure::usage(format!("{}: {what}", self.name()))
    }

    fn note(&self, what: &str) {
        output::note(&format!("raftmap: {}: {what}", self.name()));
    }

    /// Reads on a separate thread, one batch ahead. Pairs between the last full batch and an error are dropped. If a batch has a
    /// key twice, it keeps only the pair that sequential puts would leave in the map.
    fn read_in_batches(
        &self,
        Source { format, input, replaced }: Source,
    ) -> (mpsc::Receiver<Batch>, oneshot::Receiver<Result<End, String>>) {
        let ((sender, batches), (ended, end)) = (mpsc::channel(1), oneshot::channel());
        let (options, from_line, if_absent) = (self.options(), self.from_line, self.if_absent);
        // Detached: the thread may still be blocked on a pipe when the command ends.
        std::thread::spawn(move || {
            let (mut batch, mut bytes) = (Batch::new(), 0);
            let send = |batch| sender.blocking_send(batch).map_err(|_| "the import has stopped".to_owned());
            let end = format.read(input, &options, &mut |pair| {
                let is_wanted = pair.line >= from_line && !replaced.contains(&pair.line);
                if is_wanted && !(if_absent && batch.contains_key(&pair.key)) {
                    bytes += pair.key.len() + pair.value.len();
                    batch.insert(pair.key.clone(), pair);
                }
                if batch.len() < AT_ONCE && bytes < BYTES_AT_ONCE {
                    return Ok(());
                }
                bytes = 0;
                send(std::mem::take(&mut batch))
            });
            let _command_has_ended = ended.send(end.and_then(|end| send(batch).map(|()| end)));
        });
        (batches, end)
    }
}

/// Puts a batch concurrently. On failure, returns the first line whose pair may be missing, and the error.
async fn put_all(
    clerk: &Clerk,
    batch: Batch,
    if_absent: bool,
    done: &mut Done,
) -> Result<(), (usize, raftmap::Error)> {
    let (mut plain, others): (Vec<Pair>, Vec<Pair>) =
        batch.into_values().partition(|pair| pair.ttl.is_none() && !if_absent);
    plain.sort_unstable_by_key(|pair| pair.line);
    let mut puts = JoinSet::new();
    for pair in others {
        let clerk = clerk.clone();
        puts.spawn(async move { (pair.line, put(&clerk, &pair, if_absent).await) });
    }
    let mut failed: Option<(usize, raftmap::Error)> = None;
    match clerk.put_many(plain.iter().map(|pair| (&pair.key, &pair.value))).await {
        Ok(versions) => done.put += versions.len() as u64,
        Err(PutManyError { results, .. }) => {
            done.put += results.iter().flatten().count() as u64;
            failed = plain.iter().zip(results).find_map(|(pair, result)| Some((pair.line, result.err()?)));
        }
    }
    while let Some(ended) = puts.join_next().await {
        match ended {
            Ok((_, Ok(true))) => done.put += 1,
            Ok((_, Ok(false))) => done.kept += 1,
            Ok((line, Err(error))) if failed.as_ref().is_none_or(|(first, _)| line < *first) => {
                failed = Some((line, error));
            }
            Ok((_, Err(_))) => {}
            Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
        }
    }
    failed.map_or(Ok(()), Err)
}

/// A put that was in flight when the cluster changed reports only an expired session. The next call reveals the cause.
async fn has_changed_cluster(clerk: &Clerk, error: &raftmap::Error) -> bool {
    use raftmap::Error::{ClusterChanged, SessionExpired};
    matches!(error, ClusterChanged | SessionExpired) && matches!(clerk.len().await, Err(ClusterChanged))
}

/// Puts a pair that has a TTL, or must be absent. Returns `false` if `if_absent` is set and the key exists.
async fn put(clerk: &Clerk, Pair { key, value, ttl, .. }: &Pair, if_absent: bool) -> raftmap::Result<bool> {
    if let Some(ttl) = ttl {
        let condition = if_absent.then(|| Condition::absent(key));
        let put = condition.into_iter().fold(Transaction::new().put_for(key, value, *ttl), Transaction::when);
        return Ok(matches!(clerk.commit(put).await?, Transacted::Done { .. }));
    }
    Ok(matches!(clerk.compare_and_put(key, 0, value).await?, Compared::Swapped { .. }))
}

/// Adds the progress so far to the failure of a partial import. `line` is where to resume.
fn halfway(failure: Failure, done: &Done, line: Option<usize>) -> Failure {
    let there = done.put + done.kept;
    if there == 0 {
        return failure;
    }
    let go_on = line.map(|line| format!(", go on with --from-line {line}")).unwrap_or_default();
    failure.and(&format!("{there} pairs are in{go_on}")).with_exit(Exit::Unknown)
}
