//! Restores a large snapshot without loading it.
//!
//! If no log entry follows a snapshot, nothing has to be replayed, and its pairs can be streamed from its file straight
//! to the restored directory. They need neither memory nor a temporary copy. Only the snapshot's *outline* is loaded:
//! the map without its pairs.
//!
//! The restore moves the map to a new log position. The position is stored in the *head*, the first bytes of the
//! snapshot's content, so the new snapshot is a new head followed by the old bytes:
//!
//! ```text
//! backup    | old head | pairs and all other records |
//! restored  | new head | the same bytes              |
//! ```

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::TableRecord;

use super::RestoreError;
use super::snapshot::SourceSnapshot;
use crate::kv::{SnapshotWithoutPairs, StateMachine};

/// A snapshot whose pairs stay in its file.
pub(super) struct FileBackedSnapshot {
    /// The snapshot file.
    reader: SnapshotFileReader,
    /// The snapshot's map without its pairs.
    outline: SnapshotWithoutPairs,
    /// The same snapshot, for callers that need lookups. The first lookup copies the pairs to a temporary
    /// [table](crate::replica::tables), which is why this needs a lock.
    snapshot: Mutex<SourceSnapshot>,
}

impl FileBackedSnapshot {
    pub(super) fn new(snapshot: SourceSnapshot, outline: SnapshotWithoutPairs) -> Self {
        Self { reader: snapshot.reader.clone(), outline, snapshot: snapshot.into() }
    }

    /// Returns the whole map, which can be scanned. The first call copies the pairs to a temporary table.
    pub(super) fn to_state_machine(&self) -> Result<StateMachine, RestoreError> {
        self.snapshot
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .load_state_machine()?
            .ok_or(RestoreError::NoBeginning)
    }

    /// Returns the snapshot's content in chunks, with the head replaced by that of `outline`. `outline` must be this
    /// snapshot's map without its pairs, and may be at any log position.
    pub(super) fn content_with_replaced_head(
        &self,
        outline: &StateMachine,
    ) -> impl Iterator<Item = Result<Bytes, SnapshotError>> {
        let head = Bytes::from(outline.snapshot_image().encoded_head());

        // The first chunk holds the whole old head. Cut it off, and leave later chunks as they are.
        let mut bytes_to_skip = self.outline.to_map().snapshot_image().encoded_head().len();
        let rest = self.reader.content().map(move |chunk| {
            let rest_of_chunk = chunk?.slice(bytes_to_skip..);
            bytes_to_skip = 0;
            Ok(rest_of_chunk)
        });

        std::iter::once(Ok(head)).chain(rest)
    }

    /// Returns the size of the snapshot's content in bytes.
    pub(super) fn content_bytes(&self) -> u64 {
        self.reader.content_len()
    }

    /// Passes each pair and its remaining TTL to `visit`. The outer error means that the file cannot be read, and the
    /// inner error is the first error of `visit`.
    pub(super) fn for_each<E>(
        &self,
        visit: impl FnMut(TableRecord<'_>, Option<Duration>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        let content_from =
            |offset| self.reader.content_from(offset).map(|chunk| chunk.map_err(RestoreError::Snapshot));
        // Content that cannot be decoded leaves no snapshot to begin with. No progress is reported.
        self.outline.for_each_pair(content_from, |_| RestoreError::NoBeginning, drop, visit)
    }
}
