//! Protects an open data directory against other programs that delete or replace its files.
//!
//! On Unix, a file stays readable through an open descriptor or a mapping even after it is unlinked. So a node *holds*
//! each file that its next start will need: the log's sealed segments, the snapshot and the tables. It holds the
//! identity file `NODE` and some small state files as copies in memory.
//!
//! A held file is *lost* if its name is gone, or leads to another file. The log and the tables regularly look for lost
//! files with [`HeldFiles::lost_names`], and write them again from the held content with [`HeldFiles::rewrite`].
//!
//! The content of a file is held as a [`MappedFile`], which is a memory map, an [`OpenFile`] or a copy in memory.
//! `NODE` is kept apart from the other files, because it changes: it has the directory's format version and cluster,
//! beside its [disk id](crate::node_file).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::fs::{File, Fs, Inode, MappedFile, read_exact_at, write_all_at};
use crate::node_file::{self, NODE_FILE_NAME, NodeFile};
use crate::segment::{self, IoFailure};
use crate::types::{ClusterId, DiskId};

/// The bytes that are copied at once when a file is written again.
const COPY_STEP_BYTES: usize = 1 << 20;

/// The held files of one directory. Clones share the same set, so that the log and the tables can both use it.
///
/// The owner of a file must release it before unlinking it. Otherwise the file would be written again.
#[derive(Clone, Default)]
pub(crate) struct HeldFiles {
    /// The content of each held file, by file name.
    files: Arc<Mutex<BTreeMap<String, Arc<dyn MappedFile>>>>,
    /// Locked while a file is written again, and while another thread renames a new file to a name that may be held.
    /// This keeps old content from replacing the new file.
    naming: Arc<Mutex<()>>,
    /// The content that `NODE` should have, or `None` if that file is not held. Locked while the file is written.
    node: Arc<Mutex<Option<NodeFile>>>,
}

impl HeldFiles {
    /// Holds `file` as the content of `name`, in place of any earlier content.
    pub(crate) fn hold(&self, name: String, file: Arc<dyn MappedFile>) {
        // Closing a file can take long, so drop the replaced file only after the lock is released.
        let replaced = self.files().insert(name, file);
        drop(replaced);
    }

    /// Stops holding the files whose names `is_released` selects. Closing a file can take long, so each is dropped
    /// outside the lock.
    pub(crate) fn release(&self, is_released: impl Fn(&str) -> bool) {
        for name in self.names().iter().filter(|name| is_released(name)) {
            let released = self.files().remove(name);
            drop(released);
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.files().keys().cloned().collect()
    }

    /// Holds `node` as the content of `NODE`.
    pub(crate) fn hold_node_file(&self, node: NodeFile) {
        *self.node() = Some(node);
    }

    /// Checks that `dir` still has the id `disk`, and so has not been replaced. If `NODE` is held and has been deleted,
    /// it is written again first.
    pub(crate) fn check_same_directory(
        &self,
        fs: &impl Fs,
        dir: &Path,
        disk: DiskId,
    ) -> Result<(), IoFailure> {
        let Err(failed) = node_file::read_own_node_file(fs, dir, disk) else { return Ok(()) };

        // Only a missing file can be restored, and only if its content is held.
        let held = self.node();
        let Some(node) = *held else {
            return Err(failed);
        };
        if failed.source.kind() != io::ErrorKind::NotFound {
            return Err(failed);
        }

        // A directory that has also lost all segments was emptied on purpose, and stays empty.
        let listed = fs.list(dir).map_err(IoFailure::without_effect("list", dir))?;
        let has_segments = listed.iter().any(|name| segment::parse_file_name(name).is_some());
        if !has_segments {
            return Err(failed);
        }

        // `NotFound` is also the error for another directory's `NODE`, which must not be overwritten.
        let path = dir.join(NODE_FILE_NAME);
        if is_lost(fs, &path, None) {
            tracing::warn!(
                path = %path.display(),
                "another program has deleted this file: it is written again"
            );
            node_file::write_node_file(fs, dir, &node)?;
        }
        node_file::read_own_node_file(fs, dir, disk).map(drop)
    }

    /// Replaces the cluster in `NODE`, and in the held content of that file.
    pub(crate) fn set_cluster(
        &self,
        fs: &impl Fs,
        dir: &Path,
        disk: DiskId,
        cluster: ClusterId,
    ) -> Result<(), IoFailure> {
        self.check_same_directory(fs, dir, disk)?;

        let mut held = self.node();
        let stored = node_file::read_own_node_file(fs, dir, disk)?;
        node_file::write_node_file(fs, dir, &stored.with_cluster(cluster))?;
        *held = held.map(|node| node.with_cluster(cluster));
        Ok(())
    }

    /// Keeps lost files from being written again until the guard is dropped. Take the guard before renaming a new file
    /// to a name that may be held.
    pub(crate) fn lock_naming(&self) -> MutexGuard<'_, ()> {
        self.naming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the names of the held files that `dir` has lost.
    pub(crate) fn lost_names(&self, fs: &impl Fs, dir: &Path) -> Vec<String> {
        let mut names = self.names();
        names.retain(|name| self.lost_file(fs, dir, name).is_some());
        names
    }

    /// Writes the files `names` again, if they are still held and still lost.
    pub(crate) fn rewrite<F: Fs>(&self, fs: &F, dir: &Path, names: &[String]) -> Result<(), IoFailure> {
        for name in names {
            let _naming = self.lock_naming();
            let Some(held) = self.lost_file(fs, dir, name) else { continue };

            let length = held.len() as u64;
            let read = |offset, length| held.read(offset as usize, length);
            let file = Arc::new(rewrite(fs, dir, &dir.join(name), length, read)?);

            // Hold the new file from now on, or its different inode would make it look lost. A copy in memory has no
            // inode, and stays.
            if let Some(held) = self.files().get_mut(name)
                && held.inode().is_some()
            {
                *held = Arc::new(OpenFile { file, length });
            }
        }
        Ok(())
    }

    /// Returns the held content of `name`, if that file is held and lost.
    fn lost_file(&self, fs: &impl Fs, dir: &Path, name: &str) -> Option<Arc<dyn MappedFile>> {
        let inode = self.files().get(name)?.inode();
        if !is_lost(fs, &dir.join(name), inode) {
            return None;
        }

        // Look the file up again, because its owner may have released and unlinked it in the meantime.
        self.files().get(name).cloned()
    }

    /// Locks and returns the held content of `NODE`.
    fn node(&self) -> MutexGuard<'_, Option<NodeFile>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks and returns the other held files.
    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<dyn MappedFile>>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether `path` names no file, or a file other than `inode`. If an inode is unknown, any file counts as the
/// right file.
pub(crate) fn is_lost(fs: &impl Fs, path: &Path, inode: Option<Inode>) -> bool {
    match fs.open(path, false) {
        Ok(file) => match (file.inode(), inode) {
            (Some(found), Some(held)) => found != held,
            (None, _) | (_, None) => false,
        },
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Durably writes a lost file of `length` bytes to `path`, and returns the new file. `read` is given an offset and a
/// length, and returns that part of the content.
pub(crate) fn rewrite<F: Fs>(
    fs: &F,
    dir: &Path,
    path: &Path,
    length: u64,
    read: impl Fn(u64, usize) -> io::Result<Bytes>,
) -> Result<F::File, IoFailure> {
    let failed = || IoFailure::without_effect("write again the deleted file", path);
    if fs.available_space(dir).is_ok_and(|free| free < length) {
        return Err(failed()(io::ErrorKind::StorageFull.into()));
    }

    let temp = fs.temp(dir).map_err(failed())?;
    if path.extension().is_some_and(|extension| extension == "wal") {
        temp.exempt_from_copy_on_write();
    }
    for offset in (0..length).step_by(COPY_STEP_BYTES) {
        let bytes = read(offset, (length - offset).min(COPY_STEP_BYTES as u64) as usize).map_err(failed())?;
        write_all_at(&temp, &bytes, offset).map_err(failed())?;
    }

    temp.sync_data().map_err(failed())?;
    let file = fs.persist(temp, path).map_err(IoFailure::on_entry_change("name", path))?;
    fs.sync_dir(dir).map_err(IoFailure::on_directory_change("sync", dir))?;

    tracing::warn!(
        path = %path.display(),
        "another program has deleted or replaced this file, which the node needs: it was written again; keep cleaners and sync tools out of this directory"
    );
    Ok(file)
}

/// Reads exactly `length` bytes at `offset`.
pub(crate) fn read_bytes(file: &(impl File + ?Sized), offset: u64, length: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; length];
    read_exact_at(file, &mut bytes, offset).map(|()| bytes.into())
}

/// A file that is held by its descriptor.
pub(crate) struct OpenFile {
    pub(crate) file: Arc<dyn File>,
    /// The file's size in bytes.
    pub(crate) length: u64,
}

impl MappedFile for OpenFile {
    fn len(&self) -> usize {
        self.length as usize
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        read_bytes(&*self.file, offset as u64, length.min(self.len().saturating_sub(offset)))
    }

    fn inode(&self) -> Option<Inode> {
        self.file.inode()
    }
}
