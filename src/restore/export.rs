//! All pairs that were found, in key order, and what damaged tables have left of them.

use std::path::Path;
use std::time::Duration;

use raftmap_storage::os::OsFs;
use raftmap_storage::table::TableRecord;

use super::snapshot::{SourceReadOptions, table_read_error};
use super::{Found, RestoreError, recovered};
use crate::kv::{Limits, Pair, Scan};
use crate::progress::{Progress, ProgressReporter};

/// A pair, or keys that damage has made uncertain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExportedItem<'a> {
    /// A pair that is certain.
    #[non_exhaustive]
    Pair {
        /// Its key.
        key: &'a [u8],
        /// Its value.
        value: &'a [u8],
        /// Its version.
        version: u64,
        /// Its remaining TTL, if it has one.
        ttl: Option<Duration>,
    },
    /// This key may be left out.
    LostKey(&'a [u8]),
    /// So may each key of a range that is not passed as a pair.
    #[non_exhaustive]
    LostKeys {
        /// The lowest.
        from: &'a [u8],
        /// All are below this. `None`: the range has no end.
        below: Option<&'a [u8]>,
    },
}

impl<'a> ExportedItem<'a> {
    pub(super) fn lost_keys(from: &'a [u8], below: &'a [u8]) -> Self {
        let is_key = below.len() <= Limits::WIDEST.key_bytes as usize + 1;
        Self::LostKeys { from, below: is_key.then_some(below) }
    }

    fn may_have_prefix(self, prefix: &[u8]) -> bool {
        match self {
            Self::Pair { key, .. } | Self::LostKey(key) => key.starts_with(prefix),
            Self::LostKeys { from, below } => {
                below.is_none_or(|below| prefix < below) && (from <= prefix || from.starts_with(prefix))
            }
        }
    }
}

/// What a data directory with damaged or missing tables has left. The directory stays locked until this value is dropped.
#[derive(Debug)]
pub struct Remains(Found);

/// Reads a stopped node's data directory whose tables [`look`](super::look) refuses. Changes nothing.
///
/// ```
/// # fn main() -> raftmap::Result<()> { let temp = tempfile::tempdir()?; let home = temp.path();
/// use raftmap::blocking::Map;
/// use raftmap::restore::{self, ExportedItem};
///
/// # Map::open(home.join("damaged"))?.put("color", "green")?;
/// let salvaged = Map::open(home.join("salvaged"))?;
/// restore::look_past_damage(home.join("damaged"))?.for_each(b"", |item| {
///     match item {
///         ExportedItem::Pair { key, value, ttl: None, .. } => _ = salvaged.put(key, value)?,
///         ExportedItem::Pair { key, value, ttl: Some(ttl), .. } => _ = salvaged.put_for(key, value, ttl)?,
///         lost => eprintln!("take from a backup: {lost:?}"),
///     }
///     Ok::<_, raftmap::Error>(())
/// })??;
/// # assert_eq!(salvaged.len()?, 1);
/// # Ok(()) }
/// ```
///
/// # Errors
/// As [`look`](super::look). [`RestoreError::Snapshot`]: the log clears a range after an entry that needs a damaged block.
#[doc(alias("salvage", "skip_damaged"))]
pub fn look_past_damage(dir: impl AsRef<Path>) -> Result<Remains, RestoreError> {
    look_past_damage_with_progress(dir.as_ref(), drop)
}

/// As [`look_past_damage`], and calls `progress` often.
///
/// # Errors
/// As [`look_past_damage`].
pub fn look_past_damage_with_progress(
    dir: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Remains, RestoreError> {
    let reading = SourceReadOptions {
        passes_damage: true,
        ..SourceReadOptions::new(ProgressReporter::from_callback(progress))
    };
    Ok(Remains(Found(recovered::recover_from_sources(&OsFs, &[dir.into()], &reading)?, OsFs)))
}

impl Remains {
    /// As [`Found::unlocked`].
    #[doc(hidden)]
    #[must_use]
    pub fn unlocked(self) -> Self {
        Self(self.0.unlocked())
    }

    /// Passes the pairs with this prefix to `visit` in key order, and the keys that may be left out. No pair has an older value,
    /// and none was deleted.
    ///
    /// # Errors
    /// The directory can no longer be read. The inner error is the first of `visit`.
    pub fn for_each<E>(
        &self,
        prefix: &[u8],
        visit: impl FnMut(ExportedItem<'_>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        self.0.for_each(prefix, visit)
    }

    /// The last entry of the log that was read.
    pub fn index(&self) -> u64 {
        self.0.index()
    }

    /// The damage outside the tables, such as in the log. The pairs may then be older than the node's.
    pub fn other_damage(&self) -> Option<&str> {
        self.0.sources().iter().find_map(|source| source.damage.as_deref())
    }
}

impl Found {
    /// For an export, whose reader may be slow: lets nodes start from the sources.
    #[doc(hidden)]
    #[must_use]
    pub fn unlocked(mut self) -> Self {
        self.0.unlock_sources();
        self
    }

    /// Passes the pairs with this prefix to `visit`, until that fails with the inner error.
    #[doc(hidden)]
    pub fn for_each<E>(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(ExportedItem<'_>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        let left = &self.0;
        let mut visit =
            |item: ExportedItem<'_>| if item.may_have_prefix(prefix) { visit(item) } else { Ok(()) };
        if let Some(file) = &left.in_file {
            return file.for_each(|TableRecord { key, value, version, .. }, ttl| {
                visit(ExportedItem::Pair { key, value, version, ttl })
            });
        }
        if let Some(past_damage) = left.past_damage.as_ref()
            && left.map.has_tables()
        {
            return past_damage.for_each(&left.map, visit);
        }
        let mut rest = Some(Scan::prefix(prefix));
        while let Some(scan) = rest {
            let page = self.scan(&scan)?;
            for Pair { key, value, version } in &page.pairs {
                let ttl = left.map.remaining_ttl(key).map_err(table_read_error)?;
                if let Err(error) = visit(ExportedItem::Pair { key, value, version: *version, ttl }) {
                    return Ok(Err(error));
                }
            }
            rest = scan.next(&page);
        }
        Ok(Ok(()))
    }
}
