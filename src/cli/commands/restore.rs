//! `raftmap restore`: disaster recovery. Builds a private map from its backup or its damaged directory, or the first
//! member of a new cluster from what is left of a cluster that has lost its quorum.
//!
//! The *sources* are backups and the data directories of stopped members, which may be damaged. The library's `restore`
//! module combines them, and this module guides the operator:
//!
//! 1. Read the sources. The result, a [`Found`], describes each source and the most up-to-date log that they yield
//!    together.
//! 2. Without `--accept-lost-writes`, only report what would be restored. The operator must consent, because a write
//!    that reached none of the sources is lost, even if it was acknowledged.
//! 3. Write the new data directory. It gets a new cluster id and a higher *restore epoch*, the number of restores in
//!    the cluster's history, which the library and the JSON output call `era`. Both tell the new cluster from its
//!    predecessor.
//!
//! A node that finds its own directory corrupt or stale *quarantines* the files, by moving them to a folder `damaged`.
//! Such a folder may hold writes that no other source has, so the command points out any that the operator did not
//! list.
//!
//! Suppose that one directory is intact up to entry 900, and another reaches entry 950 but has a corrupt entry 921. The
//! result then ends at entry 920. The report names 921 as `missing`, and warns that the result *ends below* the second
//! source, which should be kept.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use raftmap::cluster::ClusterUuid;
use raftmap::errors::SourceError;
use raftmap::lines::insert_bytes_field;
use raftmap::restore::{self, AcceptLostWrites, Found, Loss, RestoreError, Restored, Source};
use raftmap::storage::OpenError;
use raftmap::storage::os::ChownTargetUser;
use raftmap::{Address, NodeConfig, NodeOptions};
use serde_json::{Value, json};

use crate::cli::args::address::parse_listen_address;
use crate::cli::args::members::parse_server_address;
use crate::cli::args::occupied::files_in_use_failure;
use crate::cli::args::spool::{self, is_standard_stream};
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::progress::LatestBackupProgress;

const RESTORE_HELP: &str = "\
For a private map, give --from and --dir. To undo a mistake, list only the backup. After damage, list the directory and its latest \
backup: each supplies what the other lacks. The keys that may still be missing or outdated are named on standard error.

For a cluster that has permanently lost its quorum, add --id and --listen. If a quorum can still be started, start it instead: nothing is lost then, \
and `raftmap member remove` and `raftmap serve` replace the other members.

List every remaining backup and data directory: the most up-to-date log is restored, each entry from any source that has it \
intact. The sources are not changed. Sources from different clusters are refused: run the command on each alone to see its \
cluster id.

Stop every old member. Start the restored member, and the others with new data directories. Then run `raftmap init` once, with \
all of them. Keep the old data directories until you have checked the restored data.

The command needs no identity, and --id need not be the id of a surviving member. Keys keep their versions. If the command is \
interrupted, run it again: no node starts on an unfinished restore. A member's new directory needs space for two copies of the map, and \
usually 16 MiB for its log.

The restored node has a new cluster id, and serves nothing before `raftmap init`. A node without --join and --peers needs no \
`init` if it listens on loopback, unless its sources had several members and one of them had that port. It then \
checks for 3 s that no cluster uses its address. To test a backup, restore it as a private map.

Exit codes: 0 done, 2 --accept-lost-writes is missing or an argument is invalid, 5 the sources or the new directory are \
unusable.

`backup --check`, `export --from` and `restore --from` find out what a path is before they read it, and name what they cannot \
read:
  a backup that is plain, gzipped or piped: read
  a stopped node's data directory: read, also if it is damaged. Check it with `log verify`
  a data directory's snapshot file: read with a warning, because it lacks the writes in the log. Beside tables it has no pairs, \
and is refused
  a backup that is corrupt, cut short or has converted line endings; an empty file, text, unknown bytes: exit code 1, or 5 from \
`restore`. `restore` corrects one wrong byte in a plain backup. After wider damage it reports the backup, and uses the other sources
  something that may be intact: encrypted, compressed other than by gzip, an archive, an export, a later format, the parent of \
data directories: exit code 5

A snapshot above 16 MiB that a log continues needs room for the map in TMPDIR, for a private, unencrypted file, unless its \
directory has tables. Without room there, it is loaded if memory allows. Damaged tables need that room too.

With --json the report has these fields:
  `source_cluster_id`, `cluster_id`: the old and the new cluster id
  `missing`: the entry from which on writes may be lost to damage
  `losses`, `loss_count`: the first 1,000 doubts, and their number. Each is a `key` that may be outdated, a range (`from`, \
`below`) that may lack keys, a lost `entry`, which may have changed any key, or `ttls` that may have ended
  `ends_below`: sources that extend beyond the restored log: keep them
  `unlisted_damaged`: `damaged` folders that you did not list
  `cluster_id`, `ignored` in `sources`: each source's id, and whether it was skipped because nothing links it to the others

The command exits with 5 if the sources' cluster ids or entries conflict. Beside a source with a cluster id, a backup without \
one is used only if that source yields the same map.

Sources from cluster version 1 may have no id, and `restore` can then compare only entries with the same index and term. Suppose \
that you list a corrupt directory of production with entries 1 to 900, and by mistake one of staging whose log begins at 5,000. \
If both have the same CA, nothing shows that they are two clusters, and staging's map is restored. If the report gives no \
cluster id, check that each path is what you mean.

Examples:
  raftmap restore --from map.backup --dir data/restored --accept-lost-writes
  raftmap restore --from data/1 data/3 map.backup --dir data/new --id 1 --listen 10.0.0.1:7001
  raftmap restore --from data/1 data/3 map.backup --dir data/new --id 1 --listen 10.0.0.1:7001 \\
    --accept-lost-writes
  raftmap serve --id 1 --dir data/new --listen 10.0.0.1:7001 --identity secrets/node-1 \\
    --join 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001
  raftmap init --peers 1=10.0.0.1:7001,2=10.0.0.2:7001,3=10.0.0.3:7001 --identity secrets/node-1";

/// The most uncertain keys and ranges that the JSON report lists. Standard error has them all.
const LOSSES_IN_JSON_MAX: usize = 1_000;

/// The loss to which `--accept-lost-writes` consents.
const LOST_WRITES_WARNING: &str = "revocations of keys and writes acknowledged later, or only by members that are not listed here, are lost";

#[derive(Debug, clap::Args)]
#[command(after_help = RESTORE_HELP)]
pub(crate) struct RestoreArgs {
    /// Backups, and data directories of stopped members, including damaged ones. A whole backup may be gzipped, a pipe or `-`
    #[arg(long, value_name = "SOURCE", num_args = 1.., required = true)]
    from: Vec<PathBuf>,
    /// The new data directory; must be empty or not exist. As root, it gets the owner of the directory that it is in
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The id of the new cluster's first member. Without --id and --listen, the result is a private map
    #[arg(long, requires = "listen", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// The address that the new member will listen on
    #[arg(long, requires = "id", value_name = "IP:PORT", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// The address at which members and clients will reach it. Default: --listen
    #[arg(long, requires = "listen", value_name = "HOST:PORT", value_parser = parse_server_address)]
    advertise: Option<Address>,
    /// Restore, accepting that writes may be lost. Without this flag the command is a dry run
    #[arg(long)]
    accept_lost_writes: bool,
}

/// Inspects the sources, and restores if `--accept-lost-writes` is given.
pub(crate) async fn run(mut args: RestoreArgs, style: OutputStyle) -> CliCommandResult {
    args.from = source_paths(args.from)?;

    // Report quarantined logs before the sources are read, because adding one may also fix a refusal.
    let unlisted = restore::unlisted_damaged(&args.from);
    for folder in &unlisted {
        let folder = folder.display();
        output::print_note(&format!(
            "raftmap: {folder} holds a quarantined log and is not a source: add it to --from"
        ));
    }

    let latest_progress = LatestBackupProgress::default();
    let reporter = latest_progress.progress_callback();
    let look = move || restore::look_with_progress(&args.from, reporter).map_err(to_failure);
    let found = latest_progress.run_blocking("reading the sources", look).await?;

    let member = args.id.zip(args.listen).map(|(id, listen)| {
        let options = NodeOptions::of(NodeConfig::new(id, &args.dir, listen));
        match args.advertise {
            Some(address) => options.advertise(address),
            None => options,
        }
    });

    // The restore consumes `found`, so take what the report needs from it first.
    let mut fields = restore_json_fields(&found, &unlisted);
    let (uncertain, count) = report_uncertain_keys(&found)?;
    fields.insert("losses".into(), uncertain.into());
    fields.insert("loss_count".into(), count.into());

    if !args.accept_lost_writes {
        return match member {
            Some(member) => dry_run(&found, found.check(&member), LOST_WRITES_WARNING, fields, style),
            None => dry_run(
                &found,
                found.check_alone(&args.dir),
                "writes that no source has are lost",
                fields,
                style,
            ),
        };
    }

    let losses = data_loss_warnings(&found);
    // If root restores into another user's directory, that user is to own the new files.
    let owner = ChownTargetUser::of(&args.dir);

    let activity = format!("writing {} pairs to {}", found.pairs(), args.dir.display());
    let dir = args.dir.clone();
    let restore = move || match member {
        Some(member) => found.restore(&member, AcceptLostWrites),
        None => found.restore_alone(dir, AcceptLostWrites),
    };
    let restored = latest_progress.run_blocking(&activity, restore).await.map_err(to_failure)?;
    if let Some(owner) = owner.as_ref() {
        chown_restored_directory(owner, &args.dir);
    }

    fields.insert("id".into(), args.id.into());
    fields.insert("era".into(), restored.era.into());
    fields.insert("index".into(), restored.index.into());
    fields.insert("cluster_id".into(), restored.cluster_id.to_string().into());

    for loss in losses.iter() {
        output::print_note(&format!("raftmap: {loss}"));
    }

    let message = || match args.id {
        Some(id) => restored_text(id, &restored),
        None => format!(
            "{} is a private map with {} pairs; keep the sources until you have checked the data",
            args.dir.display(),
            restored.pairs
        ),
    };
    exit_after_effect(style.print(message, || fields.into()), CliExitCode::Done)
}

/// Returns the paths of the sources that `--from` names.
pub(super) fn source_paths(from: Vec<PathBuf>) -> Result<Vec<PathBuf>, CliFailure> {
    if from.iter().filter(|source| is_standard_stream(source)).count() > 1 {
        return Err(CliFailure::usage("--from names `-` twice, and standard input holds one backup"));
    }
    Ok(from.into_iter().map(spool::backup_source_path).collect())
}

/// Names the keys that damage has made uncertain on standard error. Returns the first of them as JSON, and their number.
fn report_uncertain_keys(found: &Found) -> Result<(Vec<Value>, u64), CliFailure> {
    let mut listed = Vec::new();
    let mut count = 0;
    for loss in found.losses() {
        let loss = loss.map_err(to_failure)?;
        output::print_note(&format!("raftmap: {loss}"));

        count += 1;
        if listed.len() < LOSSES_IN_JSON_MAX {
            listed.push(loss_json(&loss));
        }
    }
    Ok((listed, count))
}

fn loss_json(loss: &Loss) -> Value {
    let mut object = serde_json::Map::new();
    match loss {
        Loss::Key(key) => insert_bytes_field(&mut object, "key", key),
        Loss::Queue(name) => insert_bytes_field(&mut object, "queue", name),
        Loss::Keys { from, below, .. } => {
            insert_bytes_field(&mut object, "from", from);
            below.iter().for_each(|below| insert_bytes_field(&mut object, "below", below));
        }
        Loss::Entry(index) => _ = object.insert("entry".into(), (*index).into()),
        _ => _ = object.insert("ttls".into(), true.into()),
    }
    object.into()
}

/// Formats the result of restoring the node `id`, and what the operator must do next.
fn restored_text(id: u64, restored: &Restored) -> String {
    let era = restored.era;
    let index = restored.index;
    let pairs = restored.pairs;

    format!(
        "node {id} begins restore epoch {era} at entry {index} with {pairs} pairs; keep the old directories until you have checked the data\n\
         stop all old members, start this node and the others with new data directories, and run raftmap init once; a node \
         that was alone and stays alone needs no init\n\
         a key that was revoked after the sources were written has its access back: revoke it again\n\
         cluster id of the sources: {}\nnew cluster id: {}",
        cluster_id_text(restored.source_cluster_id),
        restored.cluster_id
    )
}

/// Reports what would be restored. Always fails: with the reason why the restore would be refused, or else with the
/// request for `--accept-lost-writes`.
fn dry_run(
    found: &Found,
    check: Result<(), RestoreError>,
    lost: &str,
    fields: serde_json::Map<String, Value>,
    style: OutputStyle,
) -> CliCommandResult {
    // With `--json`, the report is part of the error object.
    if style == OutputStyle::Human {
        style.print(|| restore_dry_run_text(found), || Value::Null)?;
    }

    let failure = match check {
        Ok(()) => CliFailure::usage(format!("{lost}: say --accept-lost-writes to restore the rest")),
        Err(error) => to_failure(error),
    };
    Err(failure.with_details(fields))
}

/// Gives the files that root has restored to `owner`, since a service that runs as that user could not open them
/// otherwise. A failure is only reported, because the restore itself is done.
fn chown_restored_directory(owner: &ChownTargetUser, dir: &Path) {
    let dir = dir.display();
    output::print_note(&match owner.chown_created_files() {
        Ok(()) => format!("raftmap: {dir} and its files now belong to {owner}, in whose directory they are"),
        Err(error) => format!(
            "raftmap: cannot give {dir} to {owner}: {error}; if the node runs as that user, chown -R it"
        ),
    });
}

/// Formats the report of a dry run: a line for each source, the warnings, and what would be restored.
fn restore_dry_run_text(found: &Found) -> String {
    let id = format!("cluster id of the sources: {}", cluster_id_text(found.cluster_id()));
    let extent = if found.missing().is_some() { "what is left" } else { "everything" };
    let all = format!("to be restored: {extent} up to entry {}, {} pairs", found.index(), found.pairs());
    let lines: Vec<String> = found
        .sources()
        .iter()
        .map(restore_source_text)
        .chain(restore_warnings(found))
        .chain([id, all])
        .collect();
    lines.join("\n")
}

fn cluster_id_text(id: Option<ClusterUuid>) -> String {
    id.map_or_else(|| "none".into(), |id| id.to_string())
}

/// Returns the warnings that a user who skipped the dry run must still see: about damaged or unused sources, and about
/// lost entries.
fn data_loss_warnings(found: &Found) -> Vec<String> {
    let damaged = found.sources().iter().filter(|source| source.damage.is_some() || source.ignored);
    damaged.map(restore_source_text).chain(restore_warnings(found)).collect()
}

/// Formats how far the log of a source reaches, and whether the source is damaged or unused.
fn restore_source_text(Source { path, index, term, damage, ignored, .. }: &Source) -> String {
    let damage = damage.as_ref().map_or(String::new(), |damage| format!("; damaged: {damage}"));
    let ignored = if *ignored { "; not used: nothing shows that it belongs to this cluster" } else { "" };
    format!("{}: up to entry {index} of term {term}{ignored}{damage}", path.display())
}

/// Returns warnings about log entries that are known to exist but cannot be restored: after a gap, or in a source that
/// reaches further than the result.
fn restore_warnings(found: &Found) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(Ok(Loss::Entry(entry))) = found.losses().next() {
        let cost = if entry > found.index() {
            "it and all later entries are lost"
        } else {
            "the later entries are applied without it"
        };
        warnings.push(format!("entry {entry} is not intact in any source: {cost}"));
    }

    for Source { path, index, .. } in found.ends_below() {
        warnings.push(format!(
            "the result ends at entry {}, below entry {index} of {}: keep that source, it may hold acknowledged writes",
            found.index(),
            path.display()
        ));
    }
    warnings
}

/// Returns the JSON fields that a dry run and a restore have in common. `unlisted` holds the quarantine folders that
/// are not among the sources.
fn restore_json_fields(found: &Found, unlisted: &[PathBuf]) -> serde_json::Map<String, Value> {
    let id = |id: Option<ClusterUuid>| Value::from(id.map(|id| id.to_string()));
    let text = |path: &PathBuf| path.display().to_string();
    let source = |Source { path, index, term, damage, cluster_id, ignored, .. }: &Source| {
        json!({
            "path": text(path), "index": index, "term": term, "damage": damage, "cluster_id": id(*cluster_id),
            "ignored": ignored,
        })
    };

    let fields: [(_, Value); 7] = [
        ("sources", found.sources().iter().map(source).collect()),
        ("index", found.index().into()),
        ("pairs", found.pairs().into()),
        ("missing", found.missing().into()),
        ("source_cluster_id", id(found.cluster_id())),
        ("ends_below", found.ends_below().iter().map(|source| text(&source.path)).collect()),
        ("unlisted_damaged", unlisted.iter().map(text).collect()),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Gives an error of the library's `restore` module its exit code and advice.
pub(super) fn to_failure(error: RestoreError) -> CliFailure {
    let exit = match &error {
        RestoreError::Node(error) if !error.is_storage() => CliExitCode::Usage,
        RestoreError::Source(SourceError::Terminal { .. }) => CliExitCode::Usage,
        _ => CliExitCode::Storage,
    };
    let failure = CliFailure::new(exit, chain(&error));

    match error {
        RestoreError::NoBeginning => {
            failure.append_message("raftmap backup --check and raftmap log verify show what each lacks")
        }
        RestoreError::Directory { path, source: OpenError::InUse { .. } } => {
            files_in_use_failure(&path).unwrap_or(failure)
        }
        _ => failure,
    }
}
