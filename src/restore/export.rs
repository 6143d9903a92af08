//! All pairs that were found, in key order, for `raftmap export`.

use std::path::Path;
use std::time::Duration;

use raftmap_storage::os::OsFs;
use raftmap_storage::table::{PairsOrTombstonesPart, TableRecord};

use super::snapshot::SourceReadOptions;
use super::{Found, RestoreError, recovered};
use crate::kv::{Pair, Scan};
use crate::progress::{BackupOrRestoreProgressReporter, Progress};

/// A pair, or keys that damage has made uncertain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum ExportedItem<'a> {
    /// A pair, and its remaining TTL.
    Pair(TableRecord<'a>, Option<Duration>),
    /// This key may be left out.
    LostKey(&'a [u8]),
    /// So may the keys from the first on that are below the second.
    LostKeys(&'a [u8], &'a [u8]),
}

/// As [`look`](super::look) at one data directory, whose tables may have damaged blocks. The result is only for
/// [`Found::for_each`].
#[doc(hidden)]
pub fn read_damaged_directory_for_export(
    dir: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Found, RestoreError> {
    let reading = SourceReadOptions {
        passes_damage: true,
        ..SourceReadOptions::new(BackupOrRestoreProgressReporter::from_callback(progress))
    };
    Ok(Found(recovered::recover_from_sources(&OsFs, &[dir.into()], &reading)?, OsFs))
}

impl Found {
    /// Passes the pairs with this prefix to `visit`, and any keys that are left out, until that fails with the inner error.
    #[doc(hidden)]
    pub fn for_each<E>(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(ExportedItem<'_>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        let (left, has_prefix) = (&self.0, |key: &[u8]| key.starts_with(prefix));
        let mut visit = |item: ExportedItem<'_>| match item {
            ExportedItem::Pair(TableRecord { key, .. }, _) | ExportedItem::LostKey(key)
                if !has_prefix(key) =>
            {
                Ok(())
            }
            ExportedItem::LostKeys(from, below) if below <= prefix || from > prefix && !has_prefix(from) => {
                Ok(())
            }
            item => visit(item),
        };
        if let Some(file) = &left.in_file {
            return file.for_each(|pair| visit(ExportedItem::Pair(pair, self.ttl(pair.key))));
        }
        if let Some(past_damage) = left.past_damage.as_ref().filter(|_| left.map.has_tables()) {
            return past_damage.for_each(&left.map, visit);
        }
        let mut rest = Some(Scan::prefix(prefix));
        while let Some(scan) = rest {
            let page = self.scan(&scan)?;
            for Pair { key, value, version } in &page.pairs {
                let pair = TableRecord { part: PairsOrTombstonesPart::Pairs, key, value, version: *version };
                if let Err(error) = visit(ExportedItem::Pair(pair, self.ttl(key))) {
                    return Ok(Err(error));
                }
            }
            rest = scan.next(&page);
        }
        Ok(Ok(()))
    }
}
