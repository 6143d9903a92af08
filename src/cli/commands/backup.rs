//! `raftmap backup`: copies a map into one file, or verifies a backup file.
//!
//! The map belongs to a running cluster or, with `--dir`, is a [private map](raftmap::Node::open) in a local directory.
//! The library's `backup` module does the work. This module chooses one of three modes, shows progress and prints a
//! summary:
//!
//! - `--out FILE` writes the backup to a file.
//! - `--out -` writes the backup to a temporary file without a name, verifies it there, and only then copies it to
//!   stdout.
//! - `--check FILE` verifies an existing backup, and contacts no server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use raftmap::Clerk;
use raftmap::backup::{self, Backup, BackupError, Progress, VerifiedBackup};
use raftmap::cluster::ClusterUuid;
use raftmap::errors::SourceError;
use serde_json::json;

use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::args::size;
use crate::cli::args::spool::{self, backup_source_path, is_standard_stream};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::progress::{self, LatestBackupProgress};

const BACKUP_HELP: &str = "\
The backup is a snapshot at one log index, and holds every write acknowledged before the command started. The file is renamed \
into place once it is complete and synced. It replaces an earlier backup of this cluster, or of the one that it was restored \
from, and refuses any other file with content. The command prints the cluster id, and skips servers \
that belong to a different cluster than the first one to respond.

With `-` the backup goes to standard output, and the summary to standard error. It first passes through a nameless file in TMPDIR, \
where it is verified.

For a cluster it requires a member's certificate, or a client certificate named `operator` or `operator-*`:
  raftmap cert client --cluster authority --name operator --out operator

Exit codes: 0 done, or the backup is intact, 1 --check found corruption or no backup, 4 the cluster sent no backup, 5 the file \
cannot be written or read, or is of another format, such as an encrypted one.

A follower sends the backup, and keeps overwritten values in memory meanwhile. An unfinished backup leaves FILE.part-…, which \
the next backup to that name deletes. An old backup from cluster version 1 has no cluster id.

A piped or gzipped backup is verified in a private, unencrypted file in `TMPDIR`. The copy stops at nine tenths of the free \
space there, or 16 MiB after a checksum that fails. The file has no name, so not even a kill leaves it behind.

Examples:
  raftmap backup --out map.backup
  raftmap backup --out map.backup --dir data/map
  raftmap backup --check map.backup
  raftmap backup --out - | gzip > map.backup.gz
  raftmap backup --check map.backup.gz
  raftmap export --from map.backup";

#[derive(Debug, clap::Args)]
#[command(after_help = BACKUP_HELP)]
#[command(group = clap::ArgGroup::new("what").required(true))]
pub(crate) struct BackupArgs {
    /// Write the backup to this file, or with `-` to standard output
    #[arg(long, value_name = "FILE", group = "what")]
    out: Option<PathBuf>,
    /// Verify this backup, which may be gzipped, a pipe or `-` for standard input, without contacting a server
    #[arg(long, value_name = "FILE", group = "what")]
    check: Option<PathBuf>,
    #[command(flatten)]
    cluster: MapArgs,
}

impl BackupArgs {
    /// Returns whether stdout carries the backup, and so must carry nothing else.
    pub(in crate::cli) fn writes_backup_to_stdout(&self) -> bool {
        self.out.as_deref().is_some_and(is_standard_stream)
    }
}

/// The map from which a backup is taken.
enum BackupSource {
    /// A cluster, given by the addresses of its servers.
    Servers(Vec<SocketAddr>),
    /// The private map in `--dir`, given by a client that has opened it.
    PrivateMap(Clerk),
}

impl BackupSource {
    /// Opens the private map in `--dir`, or else resolves the addresses of the servers.
    async fn of(args: &MapArgs) -> Result<Self, CliFailure> {
        Ok(match args.dir {
            Some(_) => Self::PrivateMap(args.open(MapUse::Read).await?),
            None => Self::Servers(args.addresses().await?),
        })
    }

    /// Writes a backup to `file`. Returns its summary, and the cluster id if the cluster has one.
    async fn create(
        &self,
        args: &MapArgs,
        file: &Path,
        reporter: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<(Backup, Option<ClusterUuid>), BackupError> {
        match self {
            Self::Servers(servers) => {
                backup::create_with_id(servers, &args.options(), args.timeout, file, reporter).await
            }
            Self::PrivateMap(clerk) => {
                Ok((clerk.backup_with_progress(file, reporter).await?, clerk.cluster_id()))
            }
        }
    }

    /// Writes a backup to a file without a name in `dir`, which disappears when this process ends. Returns the open,
    /// verified backup, and the cluster id if the cluster has one.
    async fn create_unnamed(
        &self,
        args: &MapArgs,
        dir: &Path,
        reporter: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<(VerifiedBackup, Option<ClusterUuid>), BackupError> {
        match self {
            Self::Servers(servers) => {
                backup::create_unnamed(servers, &args.options(), args.timeout, dir, reporter).await
            }
            Self::PrivateMap(clerk) => Ok((clerk.backup_unnamed(dir, reporter).await?, clerk.cluster_id())),
        }
    }
}

/// Takes or verifies a backup, and prints its summary.
pub(crate) async fn run(args: BackupArgs, style: OutputStyle) -> CliCommandResult {
    let latest_progress = LatestBackupProgress::default();
    let reporter = latest_progress.progress_callback();
    let activity = async || latest_progress.to_text("waiting for a member to send a snapshot");

    let is_for_stdout = args.writes_backup_to_stdout();
    let cluster = args.cluster;
    let backup = match (args.out, args.check) {
        (Some(_), _) if is_for_stdout => {
            spool::check_stdout_takes_backup()?;

            let dir = std::env::temp_dir();
            let source = BackupSource::of(&cluster).await?;
            let create = source.create_unnamed(&cluster, &dir, reporter);
            let (verified, id) =
                progress::show_progress_during(create, activity).await.map_err(|error| match error {
                    BackupError::Disk(_) => spool::temp_file_failure(&error),
                    error => to_failure(error),
                })?;

            let summary = verified.summary();
            spool::copy_to_stdout(verified).await?;
            Ok((summary, id))
        }
        (Some(out), _) => {
            let source = BackupSource::of(&cluster).await?;
            progress::show_progress_during(source.create(&cluster, &out, reporter), activity).await
        }
        (None, Some(file)) => {
            let file = backup_source_path(file);
            let check = move || {
                backup::check_with_progress(&file, reporter).map(|summary| (summary, summary.cluster_id))
            };
            latest_progress.run_blocking("checking the backup", check).await
        }
        (None, None) => return Err(CliFailure::usage("say --out FILE or --check FILE")),
    };
    let (summary, cluster_id) = backup.map_err(to_failure)?;
    print_summary(summary, cluster_id, is_for_stdout, style)
}

/// Prints what a backup holds. If the backup itself `is_for_stdout`, the summary goes to stderr.
fn print_summary(
    Backup { index, pairs, bytes, .. }: Backup,
    cluster_id: Option<ClusterUuid>,
    is_for_stdout: bool,
    style: OutputStyle,
) -> CliCommandResult {
    let id = cluster_id.map(|id| id.to_string());
    let of = id.as_ref().map_or(String::new(), |id| format!("; cluster id {id}"));
    let message =
        || format!("everything up to entry {index}: {pairs} pairs, {}{of}", size::format_bytes(bytes));
    let object = || json!({ "index": index, "pairs": pairs, "bytes": bytes, "cluster_id": id });

    match (is_for_stdout, style) {
        (true, OutputStyle::Json) => output::print_note(&object().to_string()),
        (true, OutputStyle::Human) => output::print_note(&format!("raftmap: {}", message())),
        (false, _) => style.print(message, object)?,
    }
    Ok(CliExitCode::Done)
}

/// Gives a backup error its exit code. An invalid backup is a negative result (exit code 1), whereas a file that could
/// not be read or written is a storage error (exit code 5).
pub(in crate::cli) fn to_failure(error: BackupError) -> CliFailure {
    let exit = match error {
        BackupError::Cluster(error) => return error.into(),
        BackupError::Source(SourceError::Terminal { .. }) => CliExitCode::Usage,
        _ if error.is_invalid() => CliExitCode::No,
        _ => CliExitCode::Storage,
    };
    CliFailure::new(exit, chain(&error))
}
