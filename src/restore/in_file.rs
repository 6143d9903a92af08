//! A large snapshot that no log entry follows. Its pairs go from its file straight to the restored directory, through neither
//! memory nor a temporary table.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::TableRecord;

use super::RestoreError;
use super::snapshot::SourceSnapshot;
use crate::kv::{SnapshotWithoutPairs, StateMachine};

pub(super) struct FileBackedSnapshot {
    reader: SnapshotFileReader,
    outline: SnapshotWithoutPairs,
    snapshot: Mutex<SourceSnapshot>,
}

impl FileBackedSnapshot {
    pub(super) fn new(snapshot: SourceSnapshot, outline: SnapshotWithoutPairs) -> Self {
        Self { reader: snapshot.reader.clone(), outline, snapshot: snapshot.into() }
    }

    /// A map that can be scanned. The first call copies the pairs to a table.
    pub(super) fn to_state_machine(&self) -> Result<StateMachine, RestoreError> {
        self.snapshot
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .load_state_machine()?
            .ok_or(RestoreError::NoBeginning)
    }

    /// The content with the head of `outline`, which is this snapshot's map without its pairs, at any position.
    pub(super) fn content_with_replaced_head(
        &self,
        outline: &StateMachine,
    ) -> impl Iterator<Item = Result<Bytes, SnapshotError>> {
        let head = Bytes::from(outline.snapshot_image().encoded_head());
        // The first chunk holds the whole head.
        let mut replaced = head.len();
        let rest = self.reader.content().map(move |chunk| Ok(chunk?.slice(std::mem::take(&mut replaced)..)));
        std::iter::once(Ok(head)).chain(rest)
    }

    pub(super) fn content_bytes(&self) -> u64 {
        self.reader.content_len()
    }

    /// Passes each pair and its remaining TTL to `visit`, until that fails with the inner error.
    pub(super) fn for_each<E>(
        &self,
        visit: impl FnMut(TableRecord<'_>, Option<Duration>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        let content_from =
            |offset| self.reader.content_from(offset).map(|chunk| chunk.map_err(RestoreError::Snapshot));
        self.outline.for_each_pair(content_from, |_| RestoreError::NoBeginning, drop, visit)
    }
}
