//! Keeps the directory of an open log whole: files that another program has deleted or replaced are written again, and an orderly stop
//! leaves its [mark](crate::stop_mark).

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::Wal;
use super::maintenance::is_transient_shortage;
use crate::error::StoreError;
use crate::fs::{File, Fs, Inode, MappedFile};
use crate::held::{self, OpenFile};
use crate::lsn::SegmentId;
use crate::segment::sealed::SealedSegment;
use crate::segment::{self, IoFailure};
use crate::types::SnapshotId;
use crate::{snapshot, stop_mark};

/// The state of a log that [holds its files](Wal::hold_files).
pub(super) struct Upkeep {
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

    fn inode(&self) -> Option<Inode> {
        self.0.file().inode()
    }
}

impl<F: Fs> Wal<F> {
    /// Keeps every file that the log needs readable, for [`rewrite_missing_files`](Self::rewrite_missing_files). That takes one
    /// more descriptor. `sealed` are the segments that the open has returned.
    #[doc(hidden)]
    pub fn hold_files(&mut self, sealed: &[Arc<SealedSegment>]) {
        self.upkeep = Some(Upkeep { snapshot: None, lacks_file: false });
        self.held.hold_node_file(self.node_at_open.with_format_at_least(self.format));
        for segment in sealed.iter() {
            self.hold_segment(segment);
        }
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

    /// Writes the held files again that another program has deleted or replaced, the directory's tables included. Usually
    /// that only opens each of them.
    ///
    /// # Errors
    /// [`StoreError::Io`]: the directory was emptied or replaced, or the disk has failed. That is final.
    #[doc(hidden)]
    pub fn rewrite_missing_files(&mut self) -> Result<(), StoreError> {
        self.latch.check()?;
        if self.upkeep.is_none() {
            return Ok(());
        }
        let lacks_file = match self.rewrite_lost_files() {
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
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.lacks_file = lacks_file;
        }
        Ok(())
    }

    fn rewrite_lost_files(&mut self) -> Result<(), IoFailure> {
        match self.held.check_same_directory(&self.fs, &self.dir, self.disk) {
            // Nothing is known to be lost, and the next check may have a descriptor.
            Err(failed) if is_transient_shortage(&failed) && !self.lacks_file() => return Ok(()),
            checked => checked?,
        }
        let spares = self.spares.iter_mut().map(|spare| (spare.header, &mut spare.file));
        for (header, file) in spares.chain([(self.active.header, &mut self.active.file)]) {
            let path = self.dir.join(segment::file_name(header.id));
            if held::is_lost(&self.fs, &path, file.inode()) {
                let read = |offset, length| held::read_bytes(file, offset, length);
                *file = held::rewrite(&self.fs, &self.dir, &path, header.capacity, read)?;
            }
        }
        self.held.rewrite(&self.fs, &self.dir, &self.held.lost_names(&self.fs, &self.dir))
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
        let marked = self
            .held
            .check_same_directory(&self.fs, &self.dir, self.disk)
            .and_then(|()| stop_mark::write(&self.fs, &self.dir, self.disk, self.durable));
        if let Err(IoFailure { path, source, .. }) = marked {
            tracing::warn!(path = %path.display(), error = %source, "the log is durable, but its end could not be marked");
        }
        Ok(())
    }
}
