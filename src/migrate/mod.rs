//! Brings the data of earlier releases into the present formats, so that the rest of the engine knows only those.
//!
//! [`migrate`] runs when a data directory is opened, after storage has recovered its log. It leaves the log and the snapshot
//! file alone: an entry never changes its meaning, so old ones are applied like new ones. It takes these steps:
//!
//! 1. Check the table to convert, and that the disk has room. After a refusal, the earlier release still opens the directory.
//! 2. Give `NODE` the present format, with a note of the earlier one. No earlier release opens the directory from here on.
//! 3. Convert `peers` and `ttls`. Each replaces one file in one step, and skips a file that is converted. Remove the files of
//!    `lease_marks`, and a `clock` that is out of date.
//! 4. Remove the note from `NODE`.
//!
//! So a crash leaves either the old directory, or one whose next open repeats steps 3 and 4. `lineage` needs the map's limits and
//! its configuration, so the open calls it later.
//!
//! A restore must not change its sources, and reads their old files through the same modules. The writes of a read-only open stay
//! in memory.
//!
//! A change of the *replicated* state cannot be a step here, because each member's snapshot ends at another entry. It must be an
//! entry in the log, such as those that give static voters their disk ids, convert jobs, or take over a `clock`.

pub(crate) mod backup_age;
pub(crate) mod clock;
pub(crate) mod lease_marks;
pub(crate) mod lineage;
mod peers;
mod small_files;
pub(crate) mod ttls;

use std::io;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::{OpenError, RecoveredLog, Wal, free_space_for};

use self::ttls::TableWithoutTtls;

/// The disk space for replacing the small files, in bytes. Each takes a block, which may have up to 16 KiB.
const SMALL_FILES_BYTES: u64 = 64 << 10;

/// Why a directory was not migrated. A later open tries again.
#[derive(Debug)]
pub enum MigrationError {
    /// The disk of `dir` has too little free space.
    NoSpace {
        /// The data directory.
        dir: PathBuf,
        /// The free space that the migration needs.
        needed_bytes: u64,
        /// The free space that the disk has.
        free_bytes: u64,
    },
    /// A file is damaged, or the disk has failed.
    Storage(OpenError),
}

/// Converts the directory `dir` if it has an earlier format. `wal` and `log` are what storage has just recovered from it.
///
/// # Errors
/// See [`MigrationError`].
pub fn migrate<F: Fs>(
    fs: &F,
    dir: &Path,
    wal: &mut Wal<F>,
    log: &RecoveredLog,
    is_read_only: bool,
) -> Result<(), MigrationError> {
    let Some(format) = wal.earlier_format() else { return Ok(()) };

    // A read-only open would keep a new table in memory.
    let table = match log.snapshot.filter(|_| !is_read_only) {
        Some(snapshot) => TableWithoutTtls::find(fs, dir, wal.disk_id(), &snapshot).map_err(|error| {
            MigrationError::Storage(OpenError::from_snapshot_error(error, dir, snapshot.position))
        })?,
        None => None,
    };

    let needed_bytes = SMALL_FILES_BYTES + table.as_ref().map_or(0, TableWithoutTtls::needed_bytes);
    let free_bytes = || free_space_for(fs, dir, needed_bytes);
    let no_space = |free_bytes| MigrationError::NoSpace { dir: dir.into(), needed_bytes, free_bytes };
    if !is_read_only
        && let Ok(free_bytes) = free_bytes()
        && free_bytes < needed_bytes
    {
        return Err(no_space(free_bytes));
    }

    match convert(fs, dir, wal, log, format, table) {
        Ok(()) if is_read_only => Ok(()),
        Ok(()) => {
            tracing::info!(dir = %dir.display(), format, "converted the data of an earlier release, which cannot open it any more");
            Ok(())
        }
        Err(OpenError::NoSpace { .. }) => Err(no_space(free_bytes().unwrap_or(0))),
        Err(error) => Err(MigrationError::Storage(error)),
    }
}

/// Takes steps 2 to 4 in a directory of the earlier format `format`.
fn convert<F: Fs>(
    fs: &F,
    dir: &Path,
    wal: &mut Wal<F>,
    log: &RecoveredLog,
    format: u32,
    table: Option<TableWithoutTtls<'_, F>>,
) -> Result<(), OpenError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => OpenError::NoSpace { path: dir.into() },
        _ => OpenError::Io { op: "convert the files in", path: dir.into(), source },
    };
    wal.begin_migration()?;

    clock::remove_if_useless(fs, dir, wal.disk_id(), format, log.last.term).map_err(failed)?;
    peers::convert(fs, dir).map_err(failed)?;
    lease_marks::remove_files(fs, dir).map_err(failed)?;
    if let Some((table, snapshot)) = table.zip(log.snapshot) {
        table.add_ttls().map_err(|error| OpenError::from_snapshot_error(error, dir, snapshot.position))?;
    }

    // A power cut could otherwise keep the next rename, and lose the earlier ones.
    fs.sync_dir(dir).map_err(failed)?;
    wal.finish_migration()
}
