//! The intact parts of a damaged snapshot, which a source keeps for a [salvage](super::salvage).

use raftmap_storage::snapshot::{SalvagedSnapshotFile, SnapshotFileReader};
use raftmap_storage::table::SalvagedTable;
use raftmap_storage::types::Position;

use super::RestoreError;
use crate::kv::{ContentSalvage, SalvagedRecord, StateMachine};

/// What is left of a data directory's newest snapshot, whose file or tables are damaged or missing.
pub(super) struct DamagedSnapshot {
    pub(super) position: Position,
    /// The snapshot file, if it is intact.
    pub(super) file: Option<SnapshotFileReader>,
    /// What is left of a damaged file that has pairs.
    pub(super) content: Option<DamagedContent>,
    pub(super) tables: Vec<SalvagedTable>,
    /// An empty map with the limits and the log time in the directory's copy of its settings, if that is readable.
    pub(super) copied_head: Option<StateMachine>,
}

impl DamagedSnapshot {
    /// Returns whether the map's limits are known.
    pub(super) fn has_head(&self) -> bool {
        self.file.is_some()
            || self.copied_head.is_some()
            || self.content.as_ref().is_some_and(|content| content.head.is_some())
    }
}

/// A damaged snapshot file with at least one intact pair.
pub(super) struct DamagedContent {
    pub(super) file: SalvagedSnapshotFile,
    /// The last log index of the snapshot.
    pub(super) index: u64,
    /// The map without its pairs, unless the start of the content is lost.
    pub(super) head: Option<StateMachine>,
    /// Whether `head` has all its sessions.
    pub(super) has_sessions: bool,
    /// Whether every TTL is known to be intact.
    pub(super) has_ttls: bool,
}

impl DamagedContent {
    /// Reads `file` once. Returns `None` if it has no intact pair.
    pub(super) fn survey(file: SalvagedSnapshotFile, index: u64) -> Result<Option<Self>, RestoreError> {
        let mut head = None;
        let mut has_pair = false;
        let mut ttls_found = 0;
        for record in ContentSalvage::new(file.chunks(), index) {
            match record.map_err(RestoreError::Snapshot)? {
                SalvagedRecord::Head { map, sessions, ttls } => head = Some((*map, sessions, ttls)),
                SalvagedRecord::Pair(_) => has_pair = true,
                SalvagedRecord::Session(session) => {
                    head.iter_mut().for_each(|(map, ..)| map.add_salvaged_session(&session))
                }
                SalvagedRecord::Ttl(..) => ttls_found += 1,
                SalvagedRecord::Gap => {}
            }
        }

        let head = head.filter(|(map, ..)| map.applied_index().0 == index);
        let has_sessions =
            head.as_ref().is_some_and(|(map, sessions, _)| map.sessions_len() as u64 == *sessions);
        let has_ttls = head.as_ref().is_some_and(|(.., ttls)| *ttls == ttls_found);
        Ok(has_pair.then(|| Self { file, index, head: head.map(|(map, ..)| map), has_sessions, has_ttls }))
    }
}
