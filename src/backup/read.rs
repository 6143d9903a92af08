//! Verifies a backup file, and reads its pairs.
//!
//! A backup is a snapshot file: checksummed chunks whose content lists all pairs of the map, and after them the TTLs.
//! There are two ways to read one:
//!
//! - [`VerifiedBackup`] checks the whole file but leaves the pairs in it, so it works for a map that is larger than
//!   memory. [`check`] uses it, and so does every new backup before it gets its final name.
//! - [`Contents`] loads the pairs into memory, for scans.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::table::TableRecord;

use super::image::cluster_id_in;
use super::{Backup, BackupError};
use crate::kv::{Page, Scan, SnapshotDecodeError, SnapshotDecoder, SnapshotWithoutPairs, StateMachine};
use crate::migrate::backup_age;
use crate::raft::membership::configuration::Configuration;
use crate::replica::machine::time::anchors;
use crate::restore::input;
use crate::restore::progress::{Progress, ProgressReporter, Step};
use crate::server::io::snapshot::fields::SnapshotFields;

/// Verifies a whole backup, and returns its summary. The backup's pairs need not fit in memory.
///
/// `file` may be gzipped or a pipe. Its content is then copied to an unnamed file in the directory for temporary files.
///
/// # Errors
/// See [`BackupError`].
pub fn check(file: &Path) -> Result<Backup, BackupError> {
    VerifiedBackup::read(file, &ProgressReporter::default()).map(|checked| checked.summary())
}

/// Verifies a backup as [`check`] does, and calls `progress` often along the way.
///
/// # Errors
/// See [`BackupError`].
pub fn check_with_progress(
    file: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Backup, BackupError> {
    VerifiedBackup::open(file, progress).map(|checked| checked.summary())
}

/// An open backup that has been verified. Its pairs stay in the file, and are read again on demand.
#[derive(Debug)]
#[doc(hidden)]
pub struct VerifiedBackup {
    /// The path that error messages name.
    path: PathBuf,
    reader: SnapshotFileReader,
    /// Everything in the backup but the pairs themselves, including the numbers of pairs and of TTLs.
    outline: SnapshotWithoutPairs,
    fields: SnapshotFields,
}

impl VerifiedBackup {
    /// Reads and checks a backup, as [`check`] does.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn open(
        file: &Path,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Self, BackupError> {
        Self::read(file, &ProgressReporter::from_callback(progress))
    }

    /// Opens `file`, which may be gzipped or a pipe, and verifies it.
    pub(super) fn read(file: &Path, progress: &ProgressReporter) -> Result<Self, BackupError> {
        Self::of_reader(input::open_backup(file, progress)?, file, progress)
    }

    /// Verifies the backup that `reader` has opened. `file` is only for error messages.
    pub(super) fn of_reader(
        reader: SnapshotFileReader,
        file: &Path,
        progress: &ProgressReporter,
    ) -> Result<Self, BackupError> {
        // The pairs can be read without a configuration.
        let mut configuration = Configuration::decode(reader.roster())
            .unwrap_or_else(|_| Configuration::from_bootstrap_voters(&[].into()));
        let fields = SnapshotFields::decode(reader.fields(), &mut configuration, file)?;

        // First pass: check every chunk's checksum and decode every record, without keeping the pairs.
        let mut decoder = SnapshotDecoder::without_keeping_ttls();
        let mut report_read = progress.byte_counter(Step::Reading, reader.content_len());
        for chunk in reader.content() {
            let chunk = chunk?;
            report_read(chunk.len());
            decoder.feed(&chunk).map_err(backup_content_error(file))?;
        }
        let outline = decoder.finish_without_pairs().map_err(backup_content_error(file))?;
        let checked = Self { path: file.into(), reader, outline, fields };

        // Second pass: check that every TTL belongs to a pair. The TTLs come after the pairs, so the first pass could
        // not match them.
        let mut pairs_with_ttl = 0;
        if checked.has_ttls() {
            let count = |_: TableRecord<'_>, ttl: Option<Duration>| {
                pairs_with_ttl += u64::from(ttl.is_some());
                Ok::<_, std::convert::Infallible>(())
            };
            checked.visit_pairs(progress, count)?.unwrap_or_else(|never| match never {});
        }

        checked.outline.check_ttls(pairs_with_ttl).map_err(backup_content_error(file))?;
        Ok(checked)
    }

    /// Returns the reader of the backup's file.
    pub fn file(&self) -> &SnapshotFileReader {
        &self.reader
    }

    /// Returns the backup's summary.
    pub fn summary(&self) -> Backup {
        summarize_backup(&self.reader, self.outline.pair_count())
    }

    /// Returns whether any pair has a TTL.
    fn has_ttls(&self) -> bool {
        self.outline.ttl_count() > 0
    }

    /// Passes each pair that has not expired by the Unix time `now_ms`, and its remaining TTL, to `visit` in key order. Stops at the first
    /// error of `visit`.
    ///
    /// # Errors
    /// The outer error means that the file can no longer be read. The inner error is the error of `visit`.
    pub fn for_each<E>(
        &self,
        now_ms: u64,
        mut visit: impl FnMut(TableRecord<'_>, Option<Duration>) -> Result<(), E>,
    ) -> Result<Result<(), E>, BackupError> {
        let mut map = self.outline.to_map();
        backup_age::date(&mut map, self.fields.clock_offset_ms, std::iter::empty());
        let age = anchors::age(&map, now_ms);

        self.visit_pairs(&ProgressReporter::default(), |pair, ttl| match ttl {
            Some(ttl) if ttl <= age => Ok(()),
            _ => visit(pair, ttl.map(|ttl| ttl - age)),
        })
    }

    /// Passes each pair and its TTL at the backup's last entry to `visit`, and reports the bytes that it reads to `progress`.
    fn visit_pairs<E>(
        &self,
        progress: &ProgressReporter,
        visit: impl FnMut(TableRecord<'_>, Option<Duration>) -> Result<(), E>,
    ) -> Result<Result<(), E>, BackupError> {
        let report_read = progress.byte_counter(Step::Reading, self.reader.content_len());
        let content_from = |offset| self.reader.content_from(offset).map(|chunk| Ok(chunk?));
        self.outline.for_each_pair(content_from, backup_content_error(&self.path), report_read, visit)
    }
}

/// Returns a function that turns a decoding error into an error that names `file`.
fn backup_content_error(file: &Path) -> impl Fn(SnapshotDecodeError) -> BackupError {
    |source| BackupError::Content { path: file.to_path_buf(), source }
}

/// Builds the summary of the backup in `reader`, which holds `pairs` pairs.
fn summarize_backup(reader: &SnapshotFileReader, pairs: u64) -> Backup {
    let id = reader.id();
    // The file's roster is the encoded configuration of the cluster.
    let cluster_id = cluster_id_in(reader.roster());
    Backup { index: id.position.index.0, pairs, bytes: id.length, cluster_id }
}

/// A backup's pairs, loaded into memory. For a backup that does not fit in memory, use
/// [`restore::look`](crate::restore::look).
#[derive(Debug)]
pub struct Contents {
    backup: Backup,
    map: StateMachine,
}

impl Contents {
    /// Verifies a backup as [`check`] does, and loads its pairs.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn open(file: &Path) -> Result<Self, BackupError> {
        let reader = input::open_backup(file, &ProgressReporter::default())?;

        let mut decoder = SnapshotDecoder::new();
        for chunk in reader.content() {
            decoder.feed(&chunk?).map_err(backup_content_error(file))?;
        }
        let map = decoder.finish().map_err(backup_content_error(file))?;

        Ok(Self { backup: summarize_backup(&reader, map.exported_len()), map })
    }

    /// Returns the backup's summary.
    pub fn backup(&self) -> Backup {
        self.backup
    }

    /// Returns a page of pairs, as [`Clerk::scan`](crate::Clerk::scan) returns it.
    pub fn scan(&self, scan: &Scan) -> Page {
        // Only a read of a table can fail, and `SnapshotDecoder::new` builds no map with tables.
        self.map.scan(scan).unwrap_or_default()
    }

    /// Returns the TTL that `key` had left when the backup was taken, or `None` if the key has no TTL or is absent.
    pub fn ttl(&self, key: &[u8]) -> Option<Duration> {
        self.map.remaining_ttl(key).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::os::OsFs;
    use raftmap_storage::snapshot::{SnapshotFileWriter, file_name};

    use super::*;

    #[tokio::test]
    async fn a_backup_with_a_ttl_for_an_absent_key_fails_its_check() {
        let dir = tempfile::tempdir().unwrap();
        let map = crate::Node::open(dir.path().join("map")).await.unwrap();
        let file = dir.path().join("backup");
        map.put_for("key", "value", Duration::from_secs(3_600)).await.unwrap();
        map.backup(&file).await.unwrap();
        let reader = SnapshotFileReader::open_file(&OsFs, &file).unwrap();
        let mut content: Vec<u8> = reader.content().flat_map(Result::unwrap).collect();
        // The last record is the TTL, and ends with its key.
        *content.last_mut().unwrap() ^= 1;
        let mut writer =
            SnapshotFileWriter::with_roster(OsFs, dir.path(), reader.header().clone(), reader.roster())
                .unwrap();
        writer.write(&content).unwrap();
        let refused = check(&dir.path().join(file_name(writer.publish().unwrap().position))).unwrap_err();
        assert!(
            matches!(refused, BackupError::Content { source: SnapshotDecodeError::Damaged { .. }, .. }),
            "{refused:?}"
        );
    }
}
