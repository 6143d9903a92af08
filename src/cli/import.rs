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
use super::output::Style;
use super::progress::Progress;
use super::stderr::Live;

/// Pairs that are put at once.
const AT_ONCE: usize = 256;
/// Bytes of keys and values that are put at once; a single larger pair goes alone.
const BYTES_AT_ONCE: usize = 4 << 20;

const HELP: &str = "\
FILE is what `raftmap export` or `raftmap scan --json-lines` printed, or written by hand: one pair a line, as in
{\"key\":\"color\",\"value\":\"green\"}. Keys that the map has already are replaced; their versions are new ones. A file is read whole
before the first pair is put, so one with a mistake, or with a pair above the cluster's limits, changes nothing.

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
    let mut progress = Progress::new(Live::new());
    loop {
        // The pairs between this line and a mistake are not put either.
        let first = pairs.lines() + 1;
        let batch = args.next_batch(&mut pairs).map_err(|failure| halfway(failure, &done, Some(first)))?;
        if batch.is_empty() {
            break;
        }
        if let Err((line, error)) = put_all(&clerk, batch, args.if_absent, &mut done).await {
            let failure = Failure::from(error).and(&format!("that is line {line}"));
            return Err(halfway(failure, &done, Some(line)));
        }
        progress.tell(|| format!("{} pairs", done.put + done.kept));
    }
    drop(progress);
    args.check_end(&pairs).map_err(|failure| halfway(failure, &done, None))?;
    // A session that is not given back expires.
    let _expires = clerk.close_session().await;
    let Done { put, kept } = done;
    let words = || match args.if_absent {
        true => format!("{put} pairs put, {kept} were there"),
        false => format!("{put} pairs put"),
    };
    style.print(words, || json!({ "put": put, "kept": kept }))?;
    Ok(Exit::Done)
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
