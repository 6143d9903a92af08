//! Rebuilds one state of a map from the files of a directory in which another process writes.
//!
//! Snapshots and tables never change, and an open file stays readable after it is unlinked. So the state needs no lock
//! and no writer once it is built. The writer may unlink a file before it is opened, and the caller then gets an error.

use std::error::Error;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotFileReader, file_name, parse_file_name};
use raftmap_storage::types::{Entry, Position};
use raftmap_storage::{disk_of, read_live_log};

use super::snapshot::{SourceReadOptions, SourceSnapshot, map_bytes_in_memory_max, table_dir};
use super::source::apply_entry;
use crate::kv::{Limits, SnapshotImage, StateMachine};
use crate::raft::entry::BootstrapEntry;
use crate::restore::progress::ProgressReporter;
use crate::server::io::snapshot::tables::{load_map_with_tables, snapshot_needs_tables};

/// The errors are only logged, because the caller has another way to get the state.
type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Returns the map in `dir` as it was after the committed entry at `position`. Waits for the disk. Fails if a node
/// with the option `memory` would not keep as much in memory as that takes.
pub(crate) fn image_of_live_map<F: Fs>(
    fs: &F,
    dir: &Path,
    position: Position,
    memory: Option<u64>,
) -> Result<SnapshotImage> {
    let bytes_max = map_bytes_in_memory_max(memory);
    let (mut map, entries) = open_start(fs, dir, position, bytes_max)?;

    for entry in entries {
        apply_entry(&mut map, &entry)?;
        let bytes = if map.has_tables() { map.active_tree_memory_bytes() } else { map.footprint() };
        if bytes > bytes_max {
            return Err("the map's latest changes do not fit into the memory of this process".into());
        }
    }
    Ok(map.backup_image())
}

/// Returns the newest stored state up to `position`, and the entries that lead from there to `position`.
fn open_start<F: Fs>(
    fs: &F,
    dir: &Path,
    position: Position,
    bytes_max: u64,
) -> Result<(StateMachine, Vec<Entry>)> {
    let names = fs.list(dir)?;
    let snapshots = names.iter().filter_map(|name| parse_file_name(name));
    let Some(start) = snapshots.filter(|start| start.index <= position.index).max_by_key(|start| start.index)
    else {
        // Without a snapshot, the log's first entry has the map's limits.
        let entries = read_live_log(fs, dir, Position::ZERO, position, bytes_max)?;
        let bootstrap = BootstrapEntry::decode(&entries.first().ok_or("the log is empty")?.payload)?;
        return Ok((StateMachine::new(Limits::decode(&bootstrap.limits)?), entries));
    };

    // Open every file before the snapshot is read, which may take long.
    let path = dir.join(file_name(start));
    let file = fs.open(&path, false)?;
    let tables = table_dir(fs, dir, disk_of(fs, dir)).open_snapshot_tables(start.index.0);
    let entries = read_live_log(fs, dir, start, position, bytes_max)?;

    let reader = SnapshotFileReader::of_file(file, &path)?;
    let map = if snapshot_needs_tables(&reader)? {
        load_map_with_tables(&reader, tables?)?.clone_allowing_blocking_reads()
    } else if reader.id().length > bytes_max {
        return Err("the map does not fit into the memory of this process".into());
    } else {
        let options = SourceReadOptions { is_loaded: |_| true, progress: ProgressReporter::default() };
        SourceSnapshot::from_backup(reader, dir, &options)?
            .load_state_machine()?
            .ok_or("the snapshot is damaged")?
    };
    Ok((map, entries))
}
