//! Reads and writes the state file `CLOCK`, which lets TTLs run on while a map is closed or a member is down.
//!
//! If the file is missing, or both its records are corrupt, the time for which the map was closed does not count, and nothing else is lost.
//!
//! For example, a key has 60 seconds left when its map is closed. The file says what the machine's clocks showed at a
//! known moment of the map's own clock. If the map is opened 45 seconds later, it computes that from the file, and the
//! key has 15 seconds left.
//!
//! This module only stores the data. [`wall_clock`](crate::replica::wall_clock) computes with it.
//!
//! - [Log time](crate::kv::LogTime) is the clock of the map's TTLs.
//! - The *anchor* is the file's content: a log time, and what the machine's clocks showed at that moment.

use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::LOG_CLOCK_FILE;
use raftmap_storage::types::{Index, Term};

use super::state_files::StateFiles;
use crate::replica::machine::{BootId, ClockReading, WallClockAnchor, WallClockMapping};
use crate::replica::membership::clock_file::{CLOCK_FILE_BYTES, decode_clock_file, encode_clock_file};
use crate::replica::membership::files::StateFileError;

impl<F: Fs> StateFiles<F> {
    /// Returns the mapping from the machine's clocks to log time for the private map that will lead in `term`. `last` is
    /// the index of the log's last entry. `boot` and `reading` are the machine's current boot id and clocks.
    ///
    /// # Errors
    /// The disk has failed.
    pub(crate) fn load_wall_clock(
        &self,
        last: Index,
        term: Term,
        boot: Option<BootId>,
        reading: ClockReading,
    ) -> Result<WallClockMapping, String> {
        let stored = self.read_clock_anchor();
        let mut mapping = WallClockMapping::begin_run(stored.clone(), (term, last), boot, reading);

        // A first anchor is stored later, because it needs the log time, which only the replica finds out.
        if let Some(stored) = stored {
            mapping.skip_needless_store(&stored);
            mapping.store_if_due(Duration::ZERO, |anchor| self.store_clock_anchor(anchor))?;
        }
        Ok(mapping)
    }

    /// Returns the stored anchor, if there is one.
    pub(crate) fn read_clock_anchor(&self) -> Option<WallClockAnchor> {
        self.read_optional(LOG_CLOCK_FILE, CLOCK_FILE_BYTES, decode_clock_file)
    }

    /// Writes `anchor` to `CLOCK` and syncs the file. Returns `Ok(true)` if the anchor is stored, and `Ok(false)` if
    /// the disk is full.
    ///
    /// # Errors
    /// The disk has failed. The error gives the reason.
    pub fn store_clock_anchor(&self, anchor: &WallClockAnchor) -> Result<bool, String> {
        match self.overwrite_durably(LOG_CLOCK_FILE, &encode_clock_file(self.disk_id(), anchor)) {
            Ok(()) => Ok(true),
            Err(StateFileError::NoSpace) => Ok(false),
            Err(StateFileError::Failed(why)) => Err(why),
        }
    }
}
