//! `raftmap import`: the pairs of a file of JSON lines into a running cluster, many at once.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::{Path, PathBuf};

use raftmap::lines::pairs::{Pair, Pairs};
use raftmap::{Clerk, Compared, Limits};
use serde_json::json;
use tokio::task::JoinSet;

use super::calls::Cluster;
use super::exit::{Exit, Failure, Outcome};
use super::files;
use super::output::{self, Style};
use super::progress::Progress;
use super::stderr::Live;
use super::versions::{Versions, inserted_at};

/// Pairs that are put at once.
const AT_ONCE: usize = 256;
/// Bytes of keys and values that are put at once; a single larger pair goes alone.
const BYTES_AT_ONCE: usize = 4 << 20;

const HELP: &str = "\
FILE is what `raftmap export` or `raftmap scan --json-lines` printed, or written by hand: one pair a line, as in
{\"key\":\"color\",\"value\":\"green\"}. Keys that the map has already are replaced; their versions are new ones. A file is read whole
before the first pair is put, so one with a mistake, or with a pair above the cluster's limits, changes nothing.

Keys made by `insert`, and fencing tokens, hold log indexes. So the import advances this cluster's log past those of the
exporting cluster, with entries that change no key. It warns if that would take more entries than --max-advance allows.

What ends halfway names the line to go on from, for --from-line. To begin again does no harm either.

Exit codes: 0 all pairs are in, 2 the file has a mistake or no last line, 3 some pairs are in, 4 none is.

Examples:
  raftmap import map.jsonl
  raftmap scan user/ --json-lines | raftmap import - --partial --servers 10.0.0.8:7001";

/// Put the pairs of a file of JSON lines
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The file; `-` is standard input
    file: PathBuf,
    /// Leave keys as they are that the map has already
    #[arg(long)]
    if_absent: bool,
    /// Also take a file whose last line does not say how many pairs there are, or says another number
    #[arg(long)]
    partial: bool,
    /// Begin with the pair on this line
    #[arg(long, value_name = "N", default_value_t = 1)]
    from_line: usize,
    /// Most log entries to write so that new versions lie above those of the exporting cluster
    #[arg(long, value_name = "ENTRIES", default_value_t = 1_000_000)]
    max_advance: u64,
    #[command(flatten)]
    cluster: Cluster,
}

/// By key: the pair's line and value.
type Batch = BTreeMap<Vec<u8>, (usize, Vec<u8>)>;

/// What has been put so far.
#[derive(Default)]
struct Done {
    put: u64,
    /// Keys that were left as they are.
    kept: u64,
}

/// Checks the file, then puts it batch by batch.
pub(crate) async fn run(args: Args, style: Style) -> Outcome {
    let clerk = args.cluster.connect()?;
    // A pipe can be read once.
    if args.file.is_file() && args.file != Path::new("-") {
        match clerk.limits().await {
            Ok(limits) => args.check(&limits)?,
            // Those of version 0.1.0 show when a pair is put.
            Err(raftmap::Error::Unsupported(_)) => args.check(&Limits::WIDEST)?,
            Err(error) => return args.check(&Limits::WIDEST).and(Err(error.into())),
        }
    }
    let mut pairs = args.open()?;
    let mut done = Done::default();
    let mut versions = Versions::new(&clerk, args.max_advance);
    let mut progress = Progress::new(Live::new());
    loop {
        // The pairs between this line and a mistake are not put either.
        let first = pairs.lines() + 1;
        let batch = args.next_batch(&mut pairs).map_err(|failure| halfway(failure, &done, Some(first)))?;
        if batch.is_empty() {
            break;
        }
        // Before the pairs are put, so that no concurrent `insert` can replace one of them.
        let passed =
            versions.pass(batch.keys().filter_map(|key| inserted_at(key)).collect(), &mut progress).await;
        passed.map_err(|error| halfway(not_put(error), &done, Some(first)))?;
        if let Err((line, error)) = put_all(&clerk, batch, args.if_absent, &mut done).await {
            if has_changed_cluster(&clerk, &error).await {
                // No `--from-line`: the earlier lines went into the old cluster.
                let failure = Failure::from(raftmap::Error::ClusterChanged);
                return Err(failure.and("import the whole file again").with_exit(Exit::Unknown));
            }
            let failure = Failure::from(error).and(&format!("that is line {line}"));
            return Err(halfway(failure, &done, Some(line)));
        }
        progress.tell(|| format!("{} pairs", done.put + done.kept));
    }
    args.check_end(&pairs).map_err(|failure| halfway(failure, &done, None))?;
    let inserts_behind = versions.is_behind();
    let passed = versions.pass(vec![pairs.index()], &mut progress).await;
    passed.map_err(|error| halfway(not_put(error), &done, None))?;
    drop(progress);
    let missing = versions.missing();
    if let Some(entries) = missing {
        let risk = match inserts_behind {
            true => "`insert` may sort before imported keys and replace them, and fencing tokens may repeat",
            false => "versions and fencing tokens may repeat",
        };
        output::note(&format!(
            "raftmap: this cluster's log is {entries} entries behind the exporting cluster's, so {risk}: import again with \
             --max-advance {entries}, or use `raftmap backup` and `raftmap restore`, which keep versions"
        ));
    }
    // A session that is not given back expires.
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

/// The entries that advance the log change no key, whatever became of them.
fn not_put(error: raftmap::Error) -> Failure {
    match error {
        raftmap::Error::Unknown(_) => Failure::not_done("the log was not advanced: no answer came in time"),
        error => Failure::from(error).and("the log was not advanced").with_exit(Exit::NotDone),
    }
}

impl Args {
    fn open(&self) -> Result<Pairs<Box<dyn BufRead>>, Failure> {
        files::open(&self.file)
            .map(Pairs::new)
            .map(|pairs| if self.partial { pairs.partial() } else { pairs })
            .map_err(|error| self.refused(format!("cannot be opened: {error}")))
    }

    /// Reads the whole file, so that a mistake in it is found before anything is put.
    fn check(&self, limits: &Limits) -> Result<(), Failure> {
        let (mut pairs, mut progress) = (self.open()?, Progress::new(Live::new()));
        for pair in &mut pairs {
            let Pair { line, key, value } = pair.map_err(|error| self.refused(error))?;
            progress.tell(|| format!("checking line {line}"));
            if line < self.from_line {
                continue;
            }
            let fits = limits.check_key(&key).and(limits.check_value(value.len() as u64));
            fits.map_err(|error| self.refused(format!("line {line}: {error}")))?;
        }
        if self.from_line > pairs.lines() + 1 {
            return Err(self.refused(format!("has no line {}", self.from_line)));
        }
        self.check_end(&pairs)
    }

    fn check_end<R: BufRead>(&self, pairs: &Pairs<R>) -> Result<(), Failure> {
        if pairs.is_whole() || self.partial {
            return Ok(());
        }
        Err(self.refused(
            "has no last line that says how many pairs there are, so some may be missing; --partial takes it as it is",
        ))
    }

    fn refused(&self, what: impl std::fmt::Display) -> Failure {
        let name = if self.file == Path::new("-") {
            "standard input".into()
        } else {
            self.file.display().to_string()
        };
        Failure::usage(format!("{name}: {what}"))
    }

    /// The next pairs by their keys. Of two with one key in a batch only that one is put which would be there
    /// in the end.
    fn next_batch<R: BufRead>(&self, pairs: &mut Pairs<R>) -> Result<Batch, Failure> {
        let (mut batch, mut bytes) = (Batch::new(), 0);
        while batch.len() < AT_ONCE && bytes < BYTES_AT_ONCE {
            let Some(next) = pairs.next() else { break };
            let Pair { line, key, value } = next.map_err(|error| self.refused(error))?;
            if line < self.from_line {
                continue;
            }
            bytes += key.len() + value.len();
            match self.if_absent {
                true => _ = batch.entry(key).or_insert((line, value)),
                false => _ = batch.insert(key, (line, value)),
            }
        }
        Ok(batch)
    }
}

/// Puts them all at once. Otherwise: the first line whose pair may not be in, and why.
async fn put_all(
    clerk: &Clerk,
    batch: Batch,
    if_absent: bool,
    done: &mut Done,
) -> Result<(), (usize, raftmap::Error)> {
    let mut puts = JoinSet::new();
    for (key, (line, value)) in batch {
        let clerk = clerk.clone();
        puts.spawn(async move { (line, put(&clerk, &key, &value, if_absent).await) });
    }
    let mut failed: Option<(usize, raftmap::Error)> = None;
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

/// A put that was in flight at a change of cluster says only that its session is gone. The next call says why.
async fn has_changed_cluster(clerk: &Clerk, error: &raftmap::Error) -> bool {
    use raftmap::Error::{ClusterChanged, SessionExpired};
    matches!(error, ClusterChanged | SessionExpired) && matches!(clerk.len().await, Err(ClusterChanged))
}

/// `false`: the key was there, and stays as it is.
async fn put(clerk: &Clerk, key: &[u8], value: &[u8], if_absent: bool) -> raftmap::Result<bool> {
    if if_absent {
        let compared = clerk.compare_and_put(key, 0, value).await?;
        return Ok(matches!(compared, Compared::Swapped { .. }));
    }
    clerk.put(key, value).await.map(|_| true)
}

/// An end before the last pair. `line` is where to go on.
fn halfway(failure: Failure, done: &Done, line: Option<usize>) -> Failure {
    let there = done.put + done.kept;
    if there == 0 {
        return failure;
    }
    let go_on = line.map(|line| format!(", go on with --from-line {line}")).unwrap_or_default();
    failure.and(&format!("{there} pairs are in{go_on}")).with_exit(Exit::Unknown)
}
