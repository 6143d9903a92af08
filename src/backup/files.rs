//! Lets a [guest](crate::hosting::sharing) of a shared map read a backup from the map's files, so that the backup
//! outlives the host.
//!
//! The guest asks the host for an image, but keeps only its description: the log position and the header. It then
//! rebuilds the state at that position from the files, and gets the very bytes that the host would have sent.

use bytes::Bytes;
use raftmap_storage::types::Position;

use super::{AttemptError, run_blocking_io};
use crate::clerk::connection::link::SharedFiles;
use crate::kv::SnapshotChunks;
use crate::restore::image_of_live_map;
use crate::wire::client::BACKUP_IMAGE_PART_BYTES;

/// The unread content of an image that this process has rebuilt. It holds the map's tables open.
pub(super) struct RebuiltImage(Box<SnapshotChunks>);

impl RebuiltImage {
    /// Rebuilds the state of the map in `files` after the committed entry at `position`.
    pub(super) async fn open(files: SharedFiles, position: Position) -> Result<Self, AttemptError> {
        let SharedFiles { dir, memory } = files;
        let rebuild = move || image_of_live_map(dir.fs(), dir.fs().path(), position, memory);
        let image = run_blocking_io(rebuild).await?.map_err(AttemptError::Files)?;
        Ok(Self(image.into_chunks().into()))
    }

    /// Returns the next part of the content, and the rest of the image unless that part is the last.
    pub(super) async fn next_part(mut self) -> Result<(Bytes, Option<Self>), AttemptError> {
        let read = move || {
            let mut part = Vec::with_capacity(BACKUP_IMAGE_PART_BYTES);
            while part.len() < BACKUP_IMAGE_PART_BYTES {
                let Some(chunk) = self.0.next() else { return Ok((part.into(), None)) };
                part.extend(chunk.map_err(|error| AttemptError::Files(error.into()))?);
            }
            Ok((part.into(), Some(self)))
        };
        run_blocking_io(read).await?
    }
}
