//! Keeps a second copy of the map's settings in the file `RAFTMAP-SETTINGS`, for a salvage that has lost the snapshot.
//!
//! The file has the layout of a snapshot file, and the header of the latest snapshot that this node has written. That
//! header has the members, the quota, the revoked keys and the leaderships. The content is a zero, which keeps the
//! file from passing for a backup, and then the content of the map without its pairs and sessions: its limits and its time.
//! A running node depends on none of it.

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::SETTINGS_FILE;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};

use super::save::SnapshotWriteDestination;
use crate::kv::{SnapshotDecoder, StateMachine};
use crate::raft::membership::configuration::Configuration;

/// Writes the copy for a snapshot with this [`head`](crate::kv::SnapshotImage::head).
///
/// # Errors
/// Only a [final](SnapshotError::is_final) error is returned. After any other, the earlier copy stays.
pub(crate) fn write_copy<F: Fs>(
    target: &SnapshotWriteDestination<'_, F>,
    configuration: &Configuration,
    head: &StateMachine,
) -> Result<(), SnapshotError> {
    let written = target.begin_file(head.applied(), configuration).and_then(|mut writer| {
        writer.write(&[0])?;
        for chunk in head.snapshot_image().into_chunks() {
            writer.write(&chunk?)?;
        }
        writer.publish_as(SETTINGS_FILE)
    });
    written.or_else(|error| if error.is_final() { Err(error) } else { Ok(()) })
}

/// Returns the copy in the directory `dir`, and an empty map with its limits, log time and anchors. Returns `None` if the
/// copy is missing or unreadable.
pub(crate) fn read_copy(fs: &impl Fs, dir: &Path) -> Option<(SnapshotFileReader, StateMachine)> {
    let copy = SnapshotFileReader::open_file(fs, &dir.join(SETTINGS_FILE)).ok()?;
    let content = copy.content().next()?.ok()?;
    let mut decoder = SnapshotDecoder::new();
    decoder.feed(content.strip_prefix(&[0])?).ok()?;
    let head = decoder.finish().ok()?;
    Some((copy, head))
}
