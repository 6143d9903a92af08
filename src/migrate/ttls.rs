//! Moves the TTLs of an old snapshot with tables from its file into its newest table.
//!
//! Tables of the first format hold only pairs, and the snapshot file beside them lists all TTLs. Today the tables hold both, and a
//! leader sends a member what its tables hold. So the newest table is written again under its own name, with the TTLs.
//!
//! The snapshot file stays, because the log names its digest. Its list is then only counted. A directory that may not be changed
//! keeps its table, and the listed TTLs are [loaded into memory](decoder_above) as the map's latest changes.
//!
//! The new table does not record which TTLs were removed earlier. No member misses that, because a leader sends the changes since an
//! index only if that index is of a leadership with an id, and all those are later.

use std::path::Path;

use bytes::Bytes;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, file_name};
use raftmap_storage::table::{
    BlockCache, KeySorter, MergedTableView, Table, TableDir, TableFormat, TablePart, TableRecord,
    TombstonePolicy,
};
use raftmap_storage::types::{DiskId, SnapshotId};

use crate::kv::{LogTime, SnapshotDecoder, queue_key_of};
use crate::replica::disk::budget::with_margin;

/// A TTL has one record in the snapshot file. It gets two in the table, and one in a temporary sort.
const WRITTEN_RECORDS_PER_TTL: u64 = 3;

/// Returns whether a snapshot's tables have its TTLs, if the newest of them has this format.
pub(crate) fn are_held_by(newest: TableFormat) -> bool {
    newest > TableFormat::First
}

/// Returns the decoder for the snapshot file of `tables`, which are given oldest first.
pub(crate) fn decoder_above(tables: &[Table]) -> SnapshotDecoder {
    match tables.last() {
        Some(newest) if !are_held_by(newest.format()) => SnapshotDecoder::without_keeping_pairs(),
        Some(_) | None => SnapshotDecoder::without_keeping_ttls(),
    }
}

/// Returns the TTLs of a snapshot with tables, in key order. Returns `None` unless its file shows all of them.
pub(crate) fn all_in_file(file: &SnapshotFileReader) -> Option<Vec<(Bytes, LogTime)>> {
    let mut ttls = Vec::new();
    let collect = |record: TableRecord<'_>| {
        let expiry = record.value.try_into().map(u64::from_le_bytes).map(LogTime);
        ttls.extend(expiry.map(|expiry| (Bytes::copy_from_slice(record.key), expiry)));
        Ok(())
    };
    let count = for_each_listed_ttl(file, Path::new(""), collect).ok()?;
    (count == ttls.len() as u64).then_some(ttls)
}

/// Passes each TTL that `file` in the directory `dir` lists to `take`. Returns the number of the snapshot's TTLs, listed or not.
fn for_each_listed_ttl(
    file: &SnapshotFileReader,
    dir: &Path,
    mut take: impl FnMut(TableRecord<'_>) -> Result<(), SnapshotError>,
) -> Result<u64, SnapshotError> {
    let mut decoder = SnapshotDecoder::without_keeping_ttls();
    let mut taken = Ok(());
    for chunk in file.content() {
        let _reported_at_the_end = decoder.feed_and_pass_pairs(&chunk?, |record| {
            if taken.is_ok() && record.part == TablePart::Expiries {
                taken = take(record);
            }
        });
    }
    taken?;

    let path = dir.join(file_name(file.id().position));
    let invalid = |_| SnapshotError::Damaged { path, offset: 0, what: "its content is no map" };
    let (_, _, [_, (count, _), _]) = decoder.summary().map_err(invalid)?;
    Ok(count)
}

/// The newest table of a snapshot, which lacks that snapshot's TTLs.
pub(super) struct TableWithoutTtls<'a, F: Fs> {
    dir: &'a Path,
    tables: TableDir<F>,
    table: Table,
    file: SnapshotFileReader,
}

impl<'a, F: Fs> TableWithoutTtls<'a, F> {
    /// Returns that table of the recorded `snapshot`, or `None` if it has no such table.
    pub(super) fn find(
        fs: &F,
        dir: &'a Path,
        disk: DiskId,
        snapshot: &SnapshotId,
    ) -> Result<Option<Self>, SnapshotError> {
        let file = SnapshotFileReader::open_verified(fs, dir, snapshot)?;
        let start = file.content().next().transpose()?.unwrap_or_default();
        let lists_ttls = SnapshotDecoder::estimate_footprint(&start, snapshot.length).ttl_bytes > 0;
        if !SnapshotDecoder::needs_tables(&start) || !lists_ttls {
            return Ok(None);
        }

        // A member that has dropped its tables gets new ones from its leader.
        let tables = TableDir::new(fs.clone(), dir, disk, BlockCache::new(0));
        let newest = match tables.recover(snapshot.position.index.0) {
            Err(SnapshotError::Missing { .. }) if tables.has_dropped_tables() => None,
            cover => cover?.pop(),
        };
        let Some(table) = newest.filter(|newest| !are_held_by(newest.format())) else { return Ok(None) };

        // Damage must show while the earlier release can still open the directory.
        if let Some(pairs) = MergedTableView::merged(std::slice::from_ref(&table), TombstonePolicy::KeepAll) {
            pairs.for_each(|| false, |_| Ok(()))?;
        }
        Ok(Some(Self { dir, tables, table, file }))
    }

    /// Returns an upper bound of the disk space that [`Self::add_ttls`] needs, in bytes.
    pub(super) fn needed_bytes(&self) -> u64 {
        let ttl_bytes = self.file.id().length.saturating_mul(WRITTEN_RECORDS_PER_TTL);
        with_margin(self.table.file_bytes().saturating_add(with_margin(ttl_bytes)))
    }

    /// Replaces the table durably, and in one step, by one that also has the TTLs.
    pub(super) fn add_ttls(self) -> Result<(), SnapshotError> {
        let Self { dir, tables, table, file } = self;
        let name = table.name();
        let mut writer = tables.create(name, table.tombstone_horizon())?;
        if let Some(pairs) = MergedTableView::merged(&[table], TombstonePolicy::KeepAll) {
            pairs.for_each(|| false, |record| Ok(writer.add(record)?))?;
        }

        let mut expiry_queue = KeySorter::new(&tables, name.through, TablePart::ExpiryQueue);
        for_each_listed_ttl(&file, dir, |record| {
            expiry_queue.add(queue_key_of(record))?;
            writer.add(record)
        })?;
        expiry_queue.finish(&mut writer)?;
        writer.publish().map(drop)
    }
}
