//! The files that an open directory needs: `NODE`, sealed segments, the snapshot, the tables and some state files. Each stays
//! readable while it is held, so one that another program has unlinked or replaced can be written again.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::fs::{File, Fs, Inode, MappedFile, read_exact_at, write_all_at};
use crate::node_file::{self, DataDirFormat, NODE_FILE_NAME, NodeFile};
use crate::segment::{self, IoFailure};
use crate::types::{ClusterId, DiskId};

const COPY_STEP_BYTES: usize = 1 << 20;

/// Shared by the log and the tables of one directory. The owner of a file releases it before it unlinks it.
#[derive(Clone, Default)]
pub(crate) struct HeldFiles {
    files: Arc<Mutex<BTreeMap<String, Arc<dyn MappedFile>>>>,
    /// Locked while a file is written again, or gets a name that another thread may want to give too.
    naming: Arc<Mutex<()>>,
    /// What `NODE` is to have. Locked while that file is written.
    node: Arc<Mutex<Option<NodeFile>>>,
}

impl HeldFiles {
    pub(crate) fn hold(&self, name: String, file: Arc<dyn MappedFile>) {
        let replaced = self.files().insert(name, file);
        drop(replaced);
    }

    /// Releases the files with these names. Closing one can take long, so the lock is free by then.
    pub(crate) fn release(&self, is_released: impl Fn(&str) -> bool) {
        for name in self.names().iter().filter(|name| is_released(name)) {
            let released = self.files().remove(name);
            drop(released);
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.files().keys().cloned().collect()
    }

    pub(crate) fn hold_node_file(&self, node: NodeFile) {
        *self.node() = Some(node);
    }

    /// Checks that `dir` still has the id `disk`, after writing a deleted `NODE` again. A directory that has also lost all
    /// segments was emptied on purpose, and stays empty.
    pub(crate) fn check_same_directory(
        &self,
        fs: &impl Fs,
        dir: &Path,
        disk: DiskId,
    ) -> Result<(), IoFailure> {
        let Err(failed) = node_file::read_own_node_file(fs, dir, disk) else { return Ok(()) };
        let held = self.node();
        let Some(node) = *held else {
            return Err(failed);
        };
        if failed.source.kind() != io::ErrorKind::NotFound {
            return Err(failed);
        }
        let listed = fs.list(dir).map_err(IoFailure::without_effect("list", dir))?;
        if !listed.iter().any(|name| segment::parse_file_name(name).is_some()) {
            return Err(failed);
        }
        let path = dir.join(NODE_FILE_NAME);
        if is_lost(fs, &path, None) {
            tracing::warn!(path = %path.display(), "another program has deleted this file: it is written again");
            node_file::write_node_file(fs, dir, &node)?;
        }
        node_file::read_own_node_file(fs, dir, disk).map(drop)
    }

    /// As [`node_file::raise_directory_format`], also for a `NODE` that is written again.
    pub(crate) fn raise_format(
        &self,
        fs: &impl Fs,
        dir: &Path,
        disk: DiskId,
        format: DataDirFormat,
    ) -> Result<(), IoFailure> {
        let raise = || {
            let mut held = self.node();
            *held = held.map(|node| node.with_format_at_least(format));
            node_file::raise_directory_format(fs, dir, disk, format)
        };
        match raise() {
            Err(failed) if failed.source.kind() == io::ErrorKind::NotFound => {
                self.check_same_directory(fs, dir, disk).and_then(|()| raise())
            }
            raised => raised,
        }
    }

    /// Replaces `NODE` by one with another cluster, also for a `NODE` that is written again.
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

    pub(crate) fn lock_naming(&self) -> MutexGuard<'_, ()> {
        self.naming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The names of the held files that `dir` has lost.
    pub(crate) fn lost_names(&self, fs: &impl Fs, dir: &Path) -> Vec<String> {
        let mut names = self.names();
        names.retain(|name| self.lost_file(fs, dir, name).is_some());
        names
    }

    /// Writes these files again, if they are still held and lost.
    pub(crate) fn rewrite<F: Fs>(&self, fs: &F, dir: &Path, names: &[String]) -> Result<(), IoFailure> {
        for name in names {
            let _naming = self.lock_naming();
            let Some(held) = self.lost_file(fs, dir, name) else { continue };
            let length = held.len() as u64;
            let read = |offset, length| held.read(offset as usize, length);
            let file = Arc::new(rewrite(fs, dir, &dir.join(name), length, read)?);
            if let Some(held) = self.files().get_mut(name).filter(|held| held.inode().is_some()) {
                *held = Arc::new(OpenFile { file, length });
            }
        }
        Ok(())
    }

    fn lost_file(&self, fs: &impl Fs, dir: &Path, name: &str) -> Option<Arc<dyn MappedFile>> {
        let inode = self.files().get(name)?.inode();
        // Looked up again: its owner may have unlinked it meanwhile.
        if is_lost(fs, &dir.join(name), inode) { self.files().get(name).cloned() } else { None }
    }

    fn node(&self) -> MutexGuard<'_, Option<NodeFile>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<dyn MappedFile>>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether `path` names no file, or another one than `inode`.
pub(crate) fn is_lost(fs: &impl Fs, path: &Path, inode: Option<Inode>) -> bool {
    match fs.open(path, false) {
        Ok(file) => file.inode().zip(inode).is_some_and(|(found, held)| found != held),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Writes a missing file of `length` bytes, durably. `read` gives those at an offset.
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

/// Reads exactly `length` bytes.
pub(crate) fn read_bytes(file: &(impl File + ?Sized), offset: u64, length: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; length];
    read_exact_at(file, &mut bytes, offset).map(|()| bytes.into())
}

/// A file that is held by its descriptor.
pub(crate) struct OpenFile {
    pub(crate) file: Arc<dyn File>,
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
