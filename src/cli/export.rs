//! `raftmap export`: every pair as a JSON line, of a running cluster or of a backup.

use std::path::PathBuf;

use raftmap::backup::Contents;
use raftmap::lines::pairs;
use raftmap::{Clerk, Page, Scan};

use super::backup;
use super::calls::{Cluster, cut_short};
use super::exit::{Exit, Outcome};
use super::output::{List, ListStyle};
use super::progress::{self, Progress};
use super::size;
use super::stderr::Live;

const HELP: &str = "\
One line a pair, keys in order: {\"key\":\"color\",\"value\":\"green\",\"version\":812}. Where bytes are not UTF-8, key_base64 or
value_base64 has them instead. The last line, {\"index\":I,\"pairs\":N}, says that none is missing: everything written up to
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

    async fn scan(&self, scan: &Scan) -> raftmap::Result<Page> {
        match self {
            Self::Cluster(clerk) => clerk.scan(scan.clone()).await,
            Self::Backup(contents) => Ok(contents.scan(scan)),
        }
    }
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
        let page = match source.scan(&scan).await {
            Ok(page) => page,
            Err(error) => {
                list.break_off();
                return Err(cut_short(error, scan.after.as_deref()));
            }
        };
        for pair in &page.pairs {
            list.push(String::new, || pairs::pair(&pair.key, &pair.value, pair.version))?;
            (count, bytes) = (count + 1, bytes + (pair.key.len() + pair.value.len()) as u64);
        }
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
