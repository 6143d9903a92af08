//! `raftmap export`: every pair as a JSON line, of a running cluster or of a backup.

use std::path::PathBuf;

use raftmap::backup::Contents;
use raftmap::lines::pairs;
use raftmap::{Clerk, Page, Pair, Scan, WithTtl};
use serde_json::Value;

use super::backup;
use super::calls::{Cluster, cut_short};
use crate::cli::args::size;
use crate::cli::exit::{Exit, Outcome};
use crate::cli::terminal::output::{List, ListStyle};
use crate::cli::terminal::progress::{self, Progress};
use crate::cli::terminal::stderr::Live;

const HELP: &str = "\
One line a pair, keys in order: {\"key\":\"color\",\"value\":\"green\",\"version\":812}. Where bytes are not UTF-8, key_base64 or
value_base64 has them instead, and for_ms is what is left of a TTL. The last line, {\"index\":I,\"pairs\":N}, says that none is missing: everything written up to
log index I, so before the command began, is there, unless it was changed since.

Pairs of a cluster are read page by page, not at one point in time; a backup has one.

Exit codes: 0 all pairs were read, 4 the servers left off; then there is no last line.

Examples:
  raftmap export > map.jsonl
  raftmap export --from map.backup > map.jsonl
  raftmap export | raftmap import - --servers 10.0.0.8:7001";

/// Print all pairs as JSON lines
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The pairs of this backup instead, and ask no server
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Where pairs come from.
enum Source {
    Cluster(Clerk),
    Backup(Contents),
}

impl Source {
    /// A place in the log: everything up to there is in the pages that follow, unless it was changed since.
    async fn index(&self) -> raftmap::Result<u64> {
        match self {
            // Of any key, which need not be there.
            Self::Cluster(clerk) => Ok(clerk.get_with_index("index").await?.0),
            Self::Backup(contents) => Ok(contents.backup().index),
        }
    }

    /// A page, and its pairs as lines.
    async fn scan(&self, scan: &Scan) -> raftmap::Result<(Page, Vec<Value>)> {
        match self {
            Self::Cluster(clerk) => {
                let page = clerk.scan(scan.clone()).await?;
                lines_of(clerk, &page).await.map(|lines| (page, lines))
            }
            Self::Backup(contents) => {
                let page = contents.scan(scan);
                let line =
                    |pair: &Pair| pairs::pair(&pair.key, &pair.value, pair.version, contents.ttl(&pair.key));
                let lines = page.pairs.iter().map(line).collect();
                Ok((page, lines))
            }
        }
    }
}

/// The pairs of a page with their TTLs, which takes another read. A key that has gone since is left out.
pub(in crate::cli) async fn lines_of(clerk: &Clerk, page: &Page) -> raftmap::Result<Vec<Value>> {
    let found = match clerk.ttls_of(&page.pairs).await {
        // Version 0.1.0 has no TTLs.
        Err(raftmap::Error::Unsupported(_)) => {
            return Ok(page
                .pairs
                .iter()
                .map(|pair| pairs::pair(&pair.key, &pair.value, pair.version, None))
                .collect());
        }
        found => found?,
    };
    let line = |(pair, now): (&Pair, Option<WithTtl>)| {
        now.map(|now| pairs::pair(&pair.key, &now.found.value, now.found.version, now.left))
    };
    Ok(page.pairs.iter().zip(found).filter_map(line).collect())
}

/// Reads page by page and prints.
pub(crate) async fn run(args: Args) -> Outcome {
    let source = match args.from {
        Some(file) => {
            let contents = progress::blocking("reading the backup", move || Contents::open(&file)).await;
            Source::Backup(contents.map_err(backup::refused)?)
        }
        None => Source::Cluster(args.cluster.connect()?),
    };
    let mut list = List::new(ListStyle::JsonLines, "pairs");
    let mut scan = Scan::prefix("");
    let index = source.index().await?;
    let mut progress = Progress::new(Live::unless_printing());
    let (mut count, mut bytes) = (0, 0);
    loop {
        let (page, lines) = match source.scan(&scan).await {
            Ok(page) => page,
            Err(error) => {
                list.break_off();
                return Err(cut_short(error, scan.after.as_deref()));
            }
        };
        count += lines.len() as u64;
        bytes += page.pairs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum::<u64>();
        lines.into_iter().try_for_each(|line| list.push(String::new, || line))?;
        progress.tell(|| format!("{count} pairs, {}", size::show(bytes)));
        match scan.next(&page) {
            Some(next) => scan = next,
            None => break,
        }
    }
    list.push(String::new, || pairs::end(count, index))?;
    list.end(&[])?;
    Ok(Exit::Done)
}
