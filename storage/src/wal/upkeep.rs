//! Keeps the directory of an open log whole: files that another program has deleted are written again, and an orderly stop
//! leaves its [mark](crate::stop_mark).

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::Wal;
use super::maintenance::is_transient_shortage;
use crate::error::StoreError;
use crate::fs::{Fs, MappedFile};
use crate::held::{self, OpenFile};
use crate::lsn::SegmentId;
use crate::node_file::{self, NODE_FILE_NAME, NodeFile};
use crate::segment::sealed::SealedSegment;
use crate::segment::{self, IoFailure};
use crate::types::SnapshotId;
use crate::{snapshot, stop_mark};

/// The state of a log that [holds its files](Wal::hold_files).
pub(super) struct Upkeep {
    /// `NODE`, as it was last read.
    node: NodeFile,
    snapshot: Option<SnapshotId>,
    /// A file is missing, and could not be written again yet.
    lacks_file: bool,
}

struct HeldSegment(Arc<SealedSegment>);

impl MappedFile for HeldSegment {
    fn len(&self) -> usize {
        self.0.file().len()
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        self.0.file().read(offset, length)
    }
}

impl<F: Fs> Wal<F> {
    /// Keeps every file that the log needs readable, for [`rewrite_missing_files`](Self::rewrite_missing_files). That takes one
    /// more descriptor. `sealed` are the segments that the open has returned.
    #[doc(hidden)]
    pub fn hold_files(&mut self, sealed: &[Arc<SealedSegment>]) {
        self.upkeep = Some(Upkeep { node: self.node_at_open, snapshot: None, lacks_file: false });
        sealed.iter().for_each(|segment| self.hold_segment(segment));
        self.hold_snapshot();
    }

    pub(super) fn hold_segment(&self, sealed: &Arc<SealedSegment>) {
        if self.upkeep.is_some() {
            self.held.hold(segment::file_name(SegmentId(sealed.id())), Arc::new(HeldSegment(sealed.clone())));
        }
    }

    /// Releases the segments before `start`, which a purge is about to remove.
    pub(super) fn release_segments_before(&self, start: SegmentId) {
        self.held.release(|name| segment::parse_file_name(name).is_some_and(|id| id < start));
    }

    /// Follows the snapshot whose record is durable.
    pub(super) fn hold_snapshot(&mut self) {
        let recorded = self.settled.snapshot;
        let Some(upkeep) = self.upkeep.as_mut().filter(|upkeep| upkeep.snapshot != recorded) else { return };
        self.held.release(|name| snapshot::parse_file_name(name).is_some());
        let Some(id) = recorded else { return };
        let name = snapshot::file_name(id.position);
        // After a failure, the next write tries again.
        if let Ok(file) = self.fs.open(&self.dir.join(&name), false) {
            self.held.hold(name, Arc::new(OpenFile { file: Arc::new(file), length: id.length }));
            upkeep.snapshot = recorded;
        }
    }

    /// Whether a file is missing that could not be written again yet. The log [has no space](Self::no_space) meanwhile.
    #[doc(hidden)]
    pub fn lacks_file(&self) -> bool {
        self.upkeep.as_ref().is_some_and(|upkeep| upkeep.lacks_file)
    }

    /// Writes the held files again that another program has deleted, the directory's tables included. Usually that costs one
    /// listing of the directory.
    ///
    /// # Errors
    /// [`StoreError::Io`]: the directory was emptied or replaced, or the disk has failed. That is final.
    #[doc(hidden)]
    pub fn rewrite_missing_files(&mut self) -> Result<(), StoreError> {
        self.latch.check()?;
        let Some(listed) = self.upkeep.as_ref().and_then(|_| self.fs.list(&self.dir).ok()) else {
            return Ok(());
        };
        let lacks_file = match self.rewrite_unlisted_files(&listed) {
            Ok(()) => false,
            Err(failed) if failed.lacks_space() || is_transient_shortage(&failed) => {
                if !self.lacks_file() {
                    tracing::error!(
                        path = %failed.path.display(), error = %failed.source,
                        "another program has deleted this file, and it cannot be written again yet: writes are refused; free some \
                         space, or take a backup, before this node is stopped"
                    );
                }
                true
            }
            Err(IoFailure { op, path, source, .. }) => return Err(self.latch.fail(op, &path, 0, source)),
        };
        self.upkeep.iter_mut().for_each(|upkeep| upkeep.lacks_file = lacks_file);
        Ok(())
    }

    fn rewrite_unlisted_files(&mut self, listed: &[String]) -> Result<(), IoFailure> {
        self.rewrite_node_file(listed)?;
        let is_gone =
            |path: &Path| !listed.iter().any(|name| path.ends_with(name)) && held::is_missing(&self.fs, path);
        let spares = self.spares.iter_mut().map(|spare| (spare.header, &mut spare.file));
        for (header, file) in spares.chain([(self.active.header, &mut self.active.file)]) {
            let path = self.dir.join(segment::file_name(header.id));
            if is_gone(&path) {
                let read = |offset, length| held::read_bytes(file, offset, length);
                *file = held::rewrite(&self.fs, &self.dir, &path, header.capacity, read)?;
            }
        }
        self.held.rewrite_missing(&self.fs, &self.dir, listed)
    }

    /// A directory that has lost `NODE` and all segments was emptied on purpose, and stays empty.
    fn rewrite_node_file(&mut self, listed: &[String]) -> Result<(), IoFailure> {
        let Some(upkeep) = &mut self.upkeep else { return Ok(()) };
        if let Ok(node) = node_file::read_node_file(&self.fs, &self.dir)
            && node.disk == self.disk
        {
            upkeep.node = node;
            return Ok(());
        }
        let path = self.dir.join(NODE_FILE_NAME);
        let has_segment = listed.iter().any(|name| segment::parse_file_name(name).is_some());
        if has_segment && held::is_missing(&self.fs, &path) {
            tracing::warn!(path = %path.display(), "another program has deleted this file: it is written again");
            return node_file::write_node_file(
                &self.fs,
                &self.dir,
                &upkeep.node.with_format_at_least(self.held.raise_format(self.format)),
            );
        }
        node_file::read_node_file_checking_disk_id(&self.fs, &self.dir, self.disk).map(drop)
    }

    /// Ends a run in order: syncs the last witness, and marks where the log ends, so that no later open takes a part of it
    /// for the whole.
    ///
    /// # Errors
    /// As [`Wal::sync`]. Also if a file that was deleted cannot be written again.
    pub fn close(&mut self) -> Result<(), StoreError> {
        self.sync_last_witness()?;
        self.rewrite_missing_files()?;
        if self.lacks_file() {
            let source = io::ErrorKind::StorageFull.into();
            return Err(self.latch.fail("write again a deleted file in", &self.dir, 0, source));
        }
        let marked = node_file::read_node_file_checking_disk_id(&self.fs, &self.dir, self.disk)
            .and_then(|_| stop_mark::write(&self.fs, &self.dir, self.disk, self.durable));
        if let Err(IoFailure { path, source, .. }) = marked {
            tracing::warn!(path = %path.display(), error = %source, "the log is durable, but its end could not be marked");
        }
        Ok(())
    }
}
