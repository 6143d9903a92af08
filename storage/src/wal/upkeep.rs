//! Keeps the directory of an open log complete, and closes the log in order.
//!
//! Another program, such as a cleaner of temporary files, may delete or replace a file under a running node. The node
//! would not notice until its next start, when the data is gone. So the log *holds* each file that it needs: it keeps
//! the file open or mapped ([`crate::held`]). The caller regularly calls [`Wal::rewrite_missing_files`], which writes
//! any lost file again from the held content.
//!
//! The log's files (*segments*) are protected in two ways. The *active* segment and the empty *spares* after it are
//! open in the writer, which copies a lost one from its descriptor and continues in the copy. The full, *sealed*
//! segments and the snapshot are in the set of held files, `Wal::held`, which the directory's tables share.
//!
//! [`Wal::close`] does that check a last time, and leaves a [stop mark](crate::stop_mark) that records where the log
//! ends.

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
    /// The snapshot whose file is held.
    snapshot: Option<SnapshotId>,
    /// False while a file is missing and could not be written again yet.
    has_all_files: bool,
}

/// Presents a sealed segment as a file that can be held. Holding the whole segment also keeps its file from being
/// recycled.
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
    /// Keeps every file that the log needs readable from now on, for
    /// [`rewrite_missing_files`](Self::rewrite_missing_files). That takes one more file descriptor, for the snapshot.
    /// `sealed` are the segments that opening the log has returned.
    #[doc(hidden)]
    pub fn hold_files(&mut self, sealed: &[Arc<SealedSegment>]) {
        self.upkeep = Some(Upkeep { snapshot: None, has_all_files: true });
        self.held.hold_node_file(self.node);
        for segment in sealed.iter() {
            self.hold_segment(segment);
        }
        self.hold_snapshot();
    }

    /// Holds a sealed segment, if this log holds its files.
    pub(super) fn hold_segment(&self, sealed: &Arc<SealedSegment>) {
        if self.upkeep.is_some() {
            self.held.hold(segment::file_name(SegmentId(sealed.id())), Arc::new(HeldSegment(sealed.clone())));
        }
    }

    /// Stops holding the segments before `start`, which are about to be deleted as obsolete.
    pub(super) fn release_segments_before(&self, start: SegmentId) {
        self.held.release(|name| segment::parse_file_name(name).is_some_and(|id| id < start));
    }

    /// Holds the file of the snapshot that the log has durably recorded, in place of the previous snapshot's file.
    pub(super) fn hold_snapshot(&mut self) {
        // `settled` is the log's state as far as it is durable.
        let recorded = self.settled.snapshot;
        let Some(upkeep) = &mut self.upkeep else { return };
        if upkeep.snapshot == recorded {
            return;
        }

        self.held.release(|name| snapshot::parse_file_name(name).is_some());
        let Some(id) = recorded else { return };
        let name = snapshot::file_name(id.position);

        // If the file cannot be opened, the next write tries again.
        if let Ok(file) = self.fs.open(&self.dir.join(&name), false) {
            self.held.hold(name, Arc::new(OpenFile { file: Arc::new(file), length: id.length }));
            upkeep.snapshot = recorded;
        }
    }

    /// Returns whether a file is missing and could not be written again yet. The log reports [no space](Self::no_space)
    /// in the meantime.
    #[doc(hidden)]
    pub fn lacks_file(&self) -> bool {
        !self.has_all_files()
    }

    /// Returns `false` while a held file is lost, and could not be written again yet.
    fn has_all_files(&self) -> bool {
        self.upkeep.as_ref().is_none_or(|upkeep| upkeep.has_all_files)
    }

    /// Writes again each held file that another program has deleted or replaced, including the directory's tables.
    /// Usually nothing is lost, and the call only opens each file by its name.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the directory was emptied or replaced, or if the disk has failed. That failure is
    /// permanent.
    #[doc(hidden)]
    pub fn rewrite_missing_files(&mut self) -> Result<(), StoreError> {
        self.latch.check()?;
        if self.upkeep.is_none() {
            return Ok(());
        }

        let has_all_files = match self.rewrite_lost_files() {
            Ok(()) => true,
            Err(failed) if failed.lacks_space() || is_transient_shortage(&failed) => {
                if self.has_all_files() {
                    tracing::error!(
                        path = %failed.path.display(), error = %failed.source,
                        "another program has deleted this file, and it cannot be written again yet: writes are refused; free some \
                         space, or take a backup, before this node is stopped"
                    );
                }
                false
            }
            Err(IoFailure { op, path, source, .. }) => return Err(self.latch.fail(op, &path, 0, source)),
        };

        // Remember the result, so that the log reports a full disk until the file is back.
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.has_all_files = has_all_files;
        }
        Ok(())
    }

    /// Checks the directory's identity, and then writes again every file that is lost.
    fn rewrite_lost_files(&mut self) -> Result<(), IoFailure> {
        match self.held.check_same_directory(&self.fs, &self.dir, self.disk) {
            // No file is known to be lost, so leave the check to the next call.
            Err(failed) if is_transient_shortage(&failed) && self.has_all_files() => return Ok(()),
            checked => checked?,
        }

        // The writer has the spares and the active segment open itself, and must continue in the new files.
        let spares = self.spares.iter_mut().map(|spare| (spare.header, &mut spare.file));
        for (header, file) in spares.chain([(self.active.header, &mut self.active.file)]) {
            let path = self.dir.join(segment::file_name(header.id));
            if held::is_lost(&self.fs, &path, file.inode()) {
                let read = |offset, length| held::read_bytes(file, offset, length);
                *file = held::rewrite(&self.fs, &self.dir, &path, header.capacity, read)?;
            }
        }

        // All other files are in the held set.
        let lost_names = self.held.lost_names(&self.fs, &self.dir);
        self.held.rewrite(&self.fs, &self.dir, &lost_names)
    }

    /// Closes the log in order. This marks where its durable part ends, so that no later open mistakes a part of the
    /// log for the whole.
    ///
    /// # Errors
    /// The errors of [`Wal::sync`], or [`StoreError::Io`] if a deleted file cannot be written again.
    pub fn close(&mut self) -> Result<(), StoreError> {
        // Sync the frame that records the last sync. If the caller has waived that, the mark lies before this frame.
        self.sync_last_witness()?;

        self.rewrite_missing_files()?;
        if self.lacks_file() {
            let source = io::ErrorKind::StorageFull.into();
            return Err(self.latch.fail("write again a deleted file in", &self.dir, 0, source));
        }

        // The log is durable without the mark, so a failure here is only a warning.
        let marked = self
            .held
            .check_same_directory(&self.fs, &self.dir, self.disk)
            .and_then(|()| stop_mark::write(&self.fs, &self.dir, self.disk, self.durable));
        if let Err(IoFailure { path, source, .. }) = marked {
            tracing::warn!(
                path = %path.display(),
                error = %source,
                "the log is durable, but its end could not be marked"
            );
        }
        Ok(())
    }
}
