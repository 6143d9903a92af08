//! Lets a member with a full disk give up its tables, to free space for a copy of its leader's map.
//!
//! A map may keep its pairs in [tables](crate::table). The *recorded* snapshot, from which the node would restart,
//! needs the tables up to its log index. Normally, the directory counts as damaged if one of them is missing.
//!
//! A member that drops its tables on purpose therefore first creates the marker file `DROPPED`. With the marker, a
//! start accepts the missing tables, and the member keeps its log and its vote while it waits for the leader's map. The
//! marker is empty, so that it fits on a full disk.

use super::directory::TableDir;
use super::name::TableName;
use super::read::Table;
use crate::fs::{File, Fs};
use crate::snapshot::{CREATE_TEMP_OPERATION_TEXT, SnapshotError};

/// The name of the marker file.
pub(crate) const NAME: &str = "DROPPED";

impl<F: Fs> TableDir<F> {
    /// Creates the marker, and unlinks the tables that end at or below `recorded`, the index of the snapshot that the
    /// log records. Returns `false` if lack of space has left some of this work for a later call.
    ///
    /// # Errors
    /// A file system call has failed.
    pub fn drop_tables(&self, recorded: u64) -> Result<bool, SnapshotError> {
        let is_marked = match self.write_dropped_marker() {
            Ok(()) => true,
            // Even an empty file may fit only after the tables are unlinked.
            Err(SnapshotError::NoSpace { .. }) => false,
            Err(error) => return Err(error),
        };

        // The empty list says that no table is needed.
        let are_unlinked = self.unlink_all_but(&[], self.list()?, recorded)?;
        Ok(are_unlinked && is_marked)
    }

    /// Returns whether the marker exists, so that missing tables may have been [dropped](Self::drop_tables).
    pub fn has_dropped_tables(&self) -> bool {
        self.fs.open(&self.path.join(NAME), false).is_ok()
    }

    /// Returns a stand-in for missing tables, on which lookups fail. `record_bytes` is the size that it reports for its
    /// pairs.
    pub fn placeholder(&self, name: TableName, record_bytes: u64) -> Table {
        Table::placeholder(&self.path_of(name), name, self.disk, record_bytes, &self.cache)
    }

    /// Creates the marker durably, unless it exists.
    fn write_dropped_marker(&self) -> Result<(), SnapshotError> {
        if self.has_dropped_tables() {
            return Ok(());
        }

        let path = self.path.join(NAME);
        let temp = self
            .fs
            .temp(&self.path)
            .map_err(|error| SnapshotError::io(CREATE_TEMP_OPERATION_TEXT, &path, error))?;
        temp.sync_data().map_err(|error| SnapshotError::io("create", &path, error))?;
        self.persist(temp, &path)?;
        Ok(())
    }

    /// Removes the marker. Call this once the recorded snapshot has all its tables again. A failure is ignored, because
    /// a later call tries again.
    pub(super) fn remove_dropped_marker(&self) {
        if self.has_dropped_tables() {
            let _ = self.fs.remove(&self.path.join(NAME));
        }
    }
}
