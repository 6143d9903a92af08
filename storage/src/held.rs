//! The immutable files that an open directory needs: sealed segments, the snapshot and the tables. Each stays readable while it
//! is held, so one that another program has unlinked can be written again.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::fs::{File, Fs, MappedFile, read_exact_at, write_all_at};
use crate::node_file::DataDirFormat;
use crate::segment::IoFailure;

const COPY_STEP_BYTES: usize = 1 << 20;

/// Shared by the log and the tables of one directory. The owner of a file releases it before it unlinks it.
#[derive(Clone, Default)]
pub(crate) struct HeldFiles {
    files: Arc<Mutex<BTreeMap<String, Arc<dyn MappedFile>>>>,
    /// Locked while a file is written again, or gets a name that another thread may want to give too.
    naming: Arc<Mutex<()>>,
    /// The highest format that `NODE` was raised to since the open.
    format: Arc<Mutex<Option<DataDirFormat>>>,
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

    /// Notes that `NODE` is to have at least `format`, and returns the highest so far.
    pub(crate) fn raise_format(&self, format: DataDirFormat) -> DataDirFormat {
        let mut highest = self.format.lock().unwrap_or_else(PoisonError::into_inner);
        *highest = highest.max(Some(format));
        highest.unwrap_or(format)
    }

    pub(crate) fn lock_naming(&self) -> MutexGuard<'_, ()> {
        self.naming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes the files again that are gone from `dir`, which has just listed `listed`.
    pub(crate) fn rewrite_missing<F: Fs>(
        &self,
        fs: &F,
        dir: &Path,
        listed: &[String],
    ) -> Result<(), IoFailure> {
        for name in self.names().iter().filter(|name| !listed.contains(name)) {
            let _naming = self.lock_naming();
            let path = dir.join(name);
            if !is_missing(fs, &path) {
                continue;
            }
            // Looked up only now: its owner may have unlinked it meanwhile.
            let held = self.files().get(name).cloned();
            if let Some(held) = held {
                rewrite(fs, dir, &path, held.len() as u64, |offset, length| {
                    held.read(offset as usize, length)
                })?;
            }
        }
        Ok(())
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<dyn MappedFile>>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A listing is no proof: it may skip a name that a rename replaces meanwhile.
pub(crate) fn is_missing(fs: &impl Fs, path: &Path) -> bool {
    fs.open(path, false).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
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
    let file = fs.persist(temp, path).map_err(IoFailure::on_single_dir_entry_change("name", path))?;
    fs.sync_dir(dir).map_err(IoFailure::on_directory_change("sync", dir))?;
    tracing::warn!(
        path = %path.display(),
        "another program has deleted this file, which the node needs: it was written again; keep cleaners out of this directory"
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
}
