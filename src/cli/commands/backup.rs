//! `raftmap backup`: a copy of a running cluster's map in one file, and whether such a file is sound.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmap::backup::{self, Backup, BackupError};
use serde_json::json;

use super::calls::Cluster;
use crate::cli::args::size;
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::output::Style;
use crate::cli::terminal::progress;

const HELP: &str = "\
Everything that was acknowledged before the command began is in the file, all as of one place in the log. The file gets
its name when it is whole and on the disk; what had the name before is replaced. The command prints the cluster id, and
passes over servers of another cluster than the one that answers first.

It needs a member's identity, or a client's whose name is `operator` or begins with `operator-`:
  raftmap cert client --cluster authority --name operator --out operator

Exit codes: 0 done, or sound; 1 --check found damage, 4 the cluster gave no backup, 5 the file cannot be written or read.

Examples:
  raftmap backup --out map.backup
  raftmap backup --check map.backup
  raftmap export --from map.backup";

/// Copy the map of a running cluster into one file, or check such a file
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
#[command(group = clap::ArgGroup::new("what").required(true))]
pub(crate) struct Args {
    /// Where the backup goes
    #[arg(long, value_name = "FILE", group = "what")]
    out: Option<PathBuf>,
    /// Read this backup from end to end, and ask no server
    #[arg(long, value_name = "FILE", group = "what")]
    check: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Takes one, or checks one.
pub(crate) async fn run(args: Args, style: Style) -> Outcome {
    let backup = match (args.out, args.check) {
        (Some(out), _) => {
            let (here, cluster) = (AtomicU64::new(0), args.cluster);
            let (servers, options) = (cluster.addresses().await?, cluster.options());
            let has_come = |bytes| here.store(bytes, Ordering::Relaxed);
            let doing = async || match here.load(Ordering::Relaxed) {
                0 => "waiting for a member to give its map".into(),
                bytes => format!("{} have come", size::show(bytes)),
            };
            progress::during(
                backup::create_with_id(&servers, &options, cluster.timeout, &out, has_come),
                doing,
            )
            .await
        }
        (None, Some(file)) => {
            let bytes = file.metadata().map_or(0, |file| file.len());
            let check = move || backup::check(&file).map(|backup| (backup, backup.cluster_id));
            progress::blocking(&format!("checking {}", size::show(bytes)), check).await
        }
        (None, None) => return Err(Failure::usage("say --out FILE or --check FILE")),
    };
    let (Backup { index, pairs, bytes, .. }, id) = backup.map_err(refused)?;
    let id = id.map(|id| id.to_string());
    let of = id.as_ref().map_or(String::new(), |id| format!("; cluster id {id}"));
    let words = || format!("everything up to entry {index}: {pairs} pairs, {}{of}", size::show(bytes));
    style.print(words, || json!({ "index": index, "pairs": pairs, "bytes": bytes, "cluster_id": id }))?;
    Ok(Exit::Done)
}

/// Damage is what --check looks for; a disk that does not work has a code of its own.
pub(in crate::cli) fn refused(error: BackupError) -> Failure {
    let exit = match error {
        BackupError::Cluster(error) => return error.into(),
        BackupError::Damaged(_) | BackupError::Content { .. } => Exit::No,
        _ => Exit::Storage,
    };
    Failure::new(exit, chain(&error))
}
