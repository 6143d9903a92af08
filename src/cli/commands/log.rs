//! `raftmap log`: verifies or dumps the data directory of a stopped node, without changing it.
//!
//! A data directory holds the write-ahead log, snapshots and, for a large map, LSM tables. The log is a series of
//! *segment* files, each a series of checksummed records called *frames*. A snapshot or table is *in force* if the node
//! would load it at its next start. A file is *superfluous* if the node no longer needs it.
//!
//! The library reads the files, and this module formats what it finds. The subcommand does not lock the directory, so
//! that it never keeps the node from starting. It reports an error instead if a node starts while it reads.

use std::path::{Path, PathBuf};

use raftmap::storage::os::PinnedDirFs;
use raftmap::storage::{
    self, Damage, DumpLine, OpenError, SegmentRole, VerifiedDirectorySummary, VerifiedLogFile,
};
use serde_json::{Map, Value, json};

use crate::cli::args::occupied::files_in_use_failure;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::{ListPrinter, OutputStyle};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum LogSubcommand {
    /// Check segments and snapshots as `serve` would, read all tables, and change nothing
    #[command(
        after_help = "Exit codes: 0 intact (unacknowledged bytes after the end of the log are not damage), 1 damaged (the location \
                            is printed), 5 in use, unreadable or no data directory.\nExample: raftmap log verify --dir data/1"
    )]
    Verify {
        /// The node's data directory
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Print every frame of every segment
    #[command(
        after_help = "One line per frame: segment:offset, kind, index@term, payload bytes, durable position when written.\n\
                            Example: raftmap log dump --dir data/1"
    )]
    Dump {
        /// The node's data directory
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

/// Runs a `log` subcommand.
pub(crate) fn run(command: LogSubcommand, style: OutputStyle) -> CliCommandResult {
    match command {
        LogSubcommand::Verify { dir } => verify_data_directory(&dir, style),
        LogSubcommand::Dump { dir } => dump_log(&dir, style),
    }
}

/// Verifies every file in `dir`, and lists the files if all are intact.
fn verify_data_directory(dir: &Path, style: OutputStyle) -> CliCommandResult {
    let mut findings = Vec::new();
    let mut tables = Vec::new();

    let summary = read_without_lock(dir, |fs| {
        raftmap::verify_directory(
            fs,
            dir,
            |finding| findings.push(describe_intact_file(finding)),
            |table| {
                tables.push((table.path, if table.in_force { "table in force" } else { "superfluous table" }))
            },
        )
    })?;

    findings.append(&mut tables);
    style.print(|| intact_files_text(&findings, &summary), || intact_files_json(&findings, &summary))?;
    Ok(CliExitCode::Done)
}

/// Calls `read` on the files of `dir`, without locking the directory. Fails if a program has opened the directory
/// meanwhile, because what looks like damage may be that program's writes.
fn read_without_lock<T>(
    dir: &Path,
    read: impl FnOnce(PinnedDirFs) -> Result<T, OpenError>,
) -> Result<T, CliFailure> {
    let fs = PinnedDirFs::new(dir).unlocked();
    let result = read(fs.clone());

    if fs.was_overtaken() {
        let message = format!(
            "a program has opened {} while it was read: stop that program, and try again",
            dir.display()
        );
        return Err(CliFailure::new(CliExitCode::Storage, message));
    }
    result.map_err(to_failure)
}

/// Gives an error its exit code. Corruption is a negative result (exit code 1). Any other error has prevented the check
/// (exit code 5).
fn to_failure(error: OpenError) -> CliFailure {
    if let OpenError::InUse { path, .. } = &error
        && let Some(failure) = files_in_use_failure(path)
    {
        return failure;
    }

    let message = crate::cli::exit::chain(&error);
    let exit = match error {
        OpenError::Damaged(damage) => {
            return CliFailure::new(CliExitCode::No, message).with_details(damage_json_fields(&damage));
        }
        OpenError::InUse { .. }
        | OpenError::WrongIdentity { .. }
        | OpenError::Version { .. }
        | OpenError::Unsupported { .. }
        | OpenError::Empty { .. }
        | OpenError::NoSpace { .. }
        | OpenError::Options { .. }
        | OpenError::Io { .. } => CliExitCode::Storage,
    };
    CliFailure::new(exit, message)
}

/// Returns the JSON fields that locate the corruption. `index` and `term` are `null` if the damaged entry cannot be
/// identified.
fn damage_json_fields(damage: &Damage) -> Map<String, Value> {
    let fields = [
        ("sound", false.into()),
        ("path", json!(damage.path)),
        ("offset", damage.offset.into()),
        ("index", json!(damage.entry.map(|entry| entry.index.0))),
        ("term", json!(damage.entry.map(|entry| entry.term.0))),
        ("what", damage.what.as_str().into()),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The path of an intact file, and a description of its role in the directory.
type IntactFile = (PathBuf, &'static str);

fn describe_intact_file(finding: VerifiedLogFile) -> IntactFile {
    match finding {
        VerifiedLogFile::Segment { path, part: SegmentRole::Sealed } => (path, "sealed segment"),
        VerifiedLogFile::Segment { path, part: SegmentRole::Tail } => (path, "segment in use"),
        VerifiedLogFile::Segment { path, part: SegmentRole::Spare } => (path, "spare segment"),
        VerifiedLogFile::Segment { path, part: SegmentRole::Superfluous } => (path, "superfluous segment"),
        VerifiedLogFile::Snapshot { path, in_force: true } => (path, "snapshot in force"),
        VerifiedLogFile::Snapshot { path, in_force: false } => (path, "superfluous snapshot"),
    }
}

/// Formats a line for each file, and a last line that summarizes the log.
fn intact_files_text(findings: &[IntactFile], summary: &VerifiedDirectorySummary) -> String {
    let mut lines: Vec<String> =
        findings.iter().map(|(path, what)| format!("{}: {what}, sound", path.display())).collect();

    let snapshot = summary.snapshot.map_or("none".into(), |snapshot| snapshot.position.to_string());
    lines.push(format!(
        "sound: node {}, {} frames, last entry {}, term {}, snapshot {snapshot}, {} bytes never acknowledged",
        summary.identity.node, summary.frames, summary.last, summary.hard_state.term, summary.tail_bytes
    ));
    lines.join("\n")
}

fn intact_files_json(findings: &[IntactFile], summary: &VerifiedDirectorySummary) -> Value {
    let files: Vec<Value> =
        findings.iter().map(|(path, what)| json!({ "path": path, "what": what })).collect();

    json!({
        "sound": true,
        "node": summary.identity.node.0,
        "cluster": summary.identity.cluster.to_string(),
        "frames": summary.frames,
        "last_index": summary.last.index.0,
        "last_term": summary.last.term.0,
        "term": summary.hard_state.term.0,
        "vote": summary.hard_state.vote.map(|vote| vote.0),
        "snapshot_index": summary.snapshot.map(|snapshot| snapshot.position.index.0),
        "tail_bytes": summary.tail_bytes,
        "files": files,
    })
}

/// Prints every frame of the log. Frames are printed as they are read, because a log may be larger than memory.
fn dump_log(dir: &Path, style: OutputStyle) -> CliCommandResult {
    let mut list = ListPrinter::new(style.into(), "lines");

    // The callback cannot stop the dump, so it keeps the first error in printing, and prints nothing after it.
    let mut printed = Ok(());
    let read = read_without_lock(dir, |fs| {
        raftmap::check_not_restoring(&fs, dir)?;
        storage::dump(fs, dir, |line| {
            if printed.is_ok() {
                printed = list.push(|| dump_line_text(&line), || dump_line_json(&line));
            }
        })
    });

    if let Err(failure) = read {
        list.abandon();
        return Err(failure);
    }

    printed.and_then(|()| list.end(&[]))?;
    Ok(CliExitCode::Done)
}

fn dump_line_text(line: &DumpLine) -> String {
    match line {
        DumpLine::Segment { path, id, capacity } => {
            format!("segment {id}: {} of {capacity} bytes", path.display())
        }
        DumpLine::Frame { at, kind, position, payload_len, durable } => {
            format!("  {at}  {kind:<10}  {position}  {payload_len} bytes, durable {durable}")
        }
        DumpLine::End { at, what: Some(what) } => format!("  {at}  no frame: {what}"),
        DumpLine::End { at, what: None } => format!("  {at}  end"),
    }
}

fn dump_line_json(line: &DumpLine) -> Value {
    match line {
        DumpLine::Segment { path, id, capacity } => {
            json!({ "segment": id, "path": path, "capacity": capacity })
        }
        DumpLine::Frame { at, kind, position, payload_len, durable } => json!({
            "at": at.to_string(),
            "kind": kind,
            "index": position.index.0,
            "term": position.term.0,
            "payload_bytes": payload_len,
            "durable": durable.to_string(),
        }),
        DumpLine::End { at, what } => json!({ "at": at.to_string(), "kind": "end", "what": what }),
    }
}
