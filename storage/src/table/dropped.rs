//! The `DROPPED` marker: a member has unlinked tables that its recorded snapshot needs, to make room for its leader's map. Their
//! absence is then no damage, and the log and the vote stay in use. The file is empty, so that it fits on a full disk.

use super::directory::TableDir;
use super::name::TableName;
use super::read::Table;
use crate::fs::{File, Fs};
use crate::snapshot::SnapshotError;

pub(crate) const NAME: &str = "DROPPED";

impl<F: Fs> TableDir<F> {
    /// Marks the directory, and unlinks the tables that end at or below `recorded`. `false`: some of that is left, for lack of space.
    ///
    /// # Errors
    /// A call has failed.
    pub fn drop_tables(&self, recorded: u64) -> Result<bool, SnapshotError> {
        let is_marked = match self.write_dropped_marker() {
            Ok(()) => true,
            // Even an empty file may need the space of the tables.
            Err(SnapshotError::NoSpace { .. }) => false,
            Err(error) => return Err(error),
        };
        Ok(self.unlink_all_but(&[], self.list()?, recorded)? && is_marked)
    }

    /// Whether missing tables may have been [dropped](Self::drop_tables).
    pub fn has_dropped_tables(&self) -> bool {
        self.fs.open(&self.path.join(NAME), false).is_ok()
    }

    /// What stands in for tables that are gone, whose pairs have `record_bytes`.
    pub fn placeholder(&self, name: TableName, record_bytes: u64) -> Table {
        Table::placeholder(&self.path_of(name), name, self.disk, record_bytes, &self.cache)
    }

    fn write_dropped_marker(&self) -> Result<(), SnapshotError> {
        if self.has_dropped_tables() {
            return Ok(());
        }
        let path = self.path.join(NAME);
        let failed = |error| SnapshotError::io("create", &path, error);
        let temp = self.fs.temp(&self.path).map_err(failed)?;
        temp.sync_data().map_err(failed)?;
        self.persist(temp, &path, super::TableFormat::First).map(drop)
    }

    /// The recorded snapshot has all that it needs. If this fails, a later call tries again.
    pub(super) fn remove_dropped_marker(&self) {
        if self.has_dropped_tables() {
            let _ = self.fs.remove(&self.path.join(NAME));
        }
    }
}
