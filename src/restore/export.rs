//! Lists the recovered pairs in key order, as an alternative to restoring them into a new data directory.
//!
//! An export has only pairs that are certain. It leaves out those that damage may have made outdated, which a restore
//! keeps, and names the keys and key ranges that it may lack.

use std::path::Path;
use std::time::Duration;

use raftmap_storage::table::TableRecord;

use super::snapshot::table_read_error;
use super::{Found, Loss, RestoreError};
use crate::kv::{Pair, Scan, is_internal};
use crate::restore::progress::Progress;

/// One item of an export: a pair, or keys that damage has made uncertain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExportedItem<'a> {
    /// A pair that is certain.
    #[non_exhaustive]
    Pair {
        /// The pair's key.
        key: &'a [u8],
        /// The pair's value.
        value: &'a [u8],
        /// The pair's version: the log index of its last change.
        version: u64,
        /// The pair's remaining TTL, if it has a TTL.
        ttl: Option<Duration>,
    },
    /// A key whose pair may be missing from the export.
    LostKey(&'a [u8]),
    /// The name of a work queue whose jobs may be missing from the export.
    LostJobs(&'a [u8]),
    /// A range of keys whose pairs may be missing from the export. A pair that is exported from within the range is
    /// still certain.
    #[non_exhaustive]
    LostKeys {
        /// The lowest key of the range.
        from: &'a [u8],
        /// The exclusive upper bound of the range, or `None` if the range has no end.
        below: Option<&'a [u8]>,
    },
}

impl ExportedItem<'_> {
    /// Returns whether the item covers any key that starts with `prefix`. Only an internal prefix has internal keys.
    fn may_have_prefix(self, prefix: &[u8]) -> bool {
        match self {
            Self::Pair { key, .. } | Self::LostKey(key) => {
                key.starts_with(prefix) && is_internal(key) == is_internal(prefix)
            }
            Self::LostJobs(name) => name.starts_with(prefix),
            Self::LostKeys { from, below } => {
                below.is_none_or(|below| prefix < below) && (from <= prefix || from.starts_with(prefix))
            }
        }
    }
}

/// The certain pairs of a damaged data directory. The directory stays locked until this value is
/// dropped.
#[derive(Debug)]
pub struct Remains(Found);

/// Reads a stopped node's data directory as [`look`](super::look) does, in order to list its certain pairs. Changes
/// nothing.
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
/// The same as for [`look`](super::look).
#[doc(alias("salvage", "skip_damaged"))]
pub fn look_past_damage(dir: impl AsRef<Path>) -> Result<Remains, RestoreError> {
    look_past_damage_with_progress(dir.as_ref(), drop)
}

/// Like [`look_past_damage`], but calls `progress` often.
///
/// # Errors
/// The same as for [`look_past_damage`].
pub fn look_past_damage_with_progress(
    dir: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Remains, RestoreError> {
    super::look_with_progress(&[dir.into()], progress).map(Remains)
}

impl Remains {
    /// Passes the pairs with this prefix to `visit` in key order, after the keys that may be missing. Every pair
    /// that is passed has its latest value, and no deleted pair comes back.
    ///
    /// # Errors
    /// The outer error means that the directory can no longer be read. The inner error is the first error of `visit`.
    pub fn for_each<E>(
        &self,
        prefix: &[u8],
        visit: impl FnMut(ExportedItem<'_>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        self.0.for_each(prefix, visit)
    }

    /// Returns the index of the last log entry that was read.
    pub fn index(&self) -> u64 {
        self.0.index()
    }

    /// Describes the damage if it has cost the end of the log. The pairs may then be older than those that the node had.
    pub fn other_damage(&self) -> Option<&str> {
        self.0.damage_of_lost_end()
    }
}

impl Found {
    /// Releases the locks on the sources, so that nodes can start from them while a slow reader consumes the export.
    #[doc(hidden)]
    #[must_use]
    pub fn unlocked(mut self) -> Self {
        self.0.unlock_sources();
        self
    }

    /// Describes the damage if the result ends too early because of it, or if a source is known to be a stale copy. No pair
    /// is certain then.
    #[doc(hidden)]
    pub fn damage_of_lost_end(&self) -> Option<&str> {
        let ends_early =
            self.0.missing.is_some_and(|entry| entry.0 > self.index()) || !self.ends_below().is_empty();
        let damage = self.sources().iter().find_map(|source| source.damage.as_deref());
        self.0.staleness.as_deref().or(damage.filter(|_| ends_early))
    }

    /// Passes the keys that may be missing to `visit`, and then the certain pairs in key order, but for those that have
    /// expired by now. Both are limited to `prefix`. The outer error means that a source can no longer be read, and the
    /// inner error is the first error of `visit`.
    #[doc(hidden)]
    pub fn for_each<E>(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(ExportedItem<'_>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        let state = &self.0;
        let age = state.age();
        let mut visit = |item: ExportedItem<'_>| match item {
            _ if !item.may_have_prefix(prefix) => Ok(()),
            ExportedItem::Pair { ttl: Some(ttl), .. } if ttl <= age => Ok(()),
            ExportedItem::Pair { key, ttl: Some(_), .. } if state.has_lost_age => {
                visit(ExportedItem::LostKey(key))
            }
            ExportedItem::Pair { key, value, version, ttl } => {
                visit(ExportedItem::Pair { key, value, version, ttl: ttl.map(|ttl| ttl - age) })
            }
            _ => visit(item),
        };

        // The pairs of a large snapshot are streamed from its file.
        if let Some(file) = &state.in_file {
            return file.for_each(|TableRecord { key, value, version, .. }, ttl| {
                visit(ExportedItem::Pair { key, value, version, ttl })
            });
        }

        for loss in self.losses() {
            let visited = match &loss? {
                Loss::Ttls => Ok(()),
                Loss::Entry(_) => visit(ExportedItem::LostKeys { from: b"", below: None }),
                Loss::Keys { from, below } => visit(ExportedItem::LostKeys { from, below: below.as_deref() }),
                Loss::Key(key) if state.doubts.is_in_reported_range(key) => Ok(()),
                Loss::Key(key) => visit(ExportedItem::LostKey(key)),
                Loss::Queue(name) => visit(ExportedItem::LostJobs(name)),
            };
            if visited.is_err() {
                return Ok(visited);
            }
        }

        // Any other map is scanned page by page.
        let mut rest = Some(Scan::prefix(prefix));
        while let Some(scan) = rest {
            let page = self.scan(&scan)?;
            for Pair { key, value, version } in &page.pairs {
                if !state.doubts.is_certain(key).map_err(table_read_error)? {
                    continue;
                }
                let ttl = state.map.remaining_ttl(key).map_err(table_read_error)?;
                if let Err(error) = visit(ExportedItem::Pair { key, value, version: *version, ttl }) {
                    return Ok(Err(error));
                }
            }
            rest = scan.next(&page);
        }
        Ok(Ok(()))
    }
}
