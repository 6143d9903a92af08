//! Implements the [`File`] and [`Fs`] traits for the model disk, and with them the effect of each fault on each call.
//!
//! The *model disk* is an in-memory file system for tests, into which they inject *faults* ([`FaultEffect`]). It keeps
//! each file (an *inode*) and each name twice: as readers see it in the page cache (`cached`, `current`), and as it
//! would survive a power cut. A sync copies the first to the second.
//!
//! Nearly every method passes a closure to `run_call`, which locks the disk, counts and traces the call, and hands the
//! closure the fault that is due, if any. Most calls simply fail without an effect. Writes, syncs and renames may fail
//! and still take effect in part or in full, as they can on a real disk. A fault that does not apply to a call, such as
//! a short write during a rename, is ignored.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::fault::{FaultEffect, FsOperation};
use super::{ModelFile, ModelFs, ModelFsState, ModelLock, ModelTempFile};
use crate::fs::{DirectoryLockMode, File, Fs, LOCK, LockError};
use crate::random::SplitMix64;

/// What a sync does with the unsynced data, regardless of the result that it reports.
enum SyncOutcome {
    /// Everything reaches the disk.
    Whole,
    /// Everything is marked clean, but only a random selection reaches the disk, or nothing if there is no generator.
    Dropped(Option<SplitMix64>),
    /// The length and a random selection of the sectors reach the disk, although the sync reports success.
    Lied(SplitMix64),
    /// One random sector is written to the wrong place.
    Strayed(SplitMix64),
}

/// Returns what a sync with the fault `effect` does to the disk, and the result that it reports.
fn sync_outcome(effect: Option<FaultEffect>) -> (SyncOutcome, io::Result<()>) {
    match effect {
        None | Some(FaultEffect::Short | FaultEffect::Misread(_)) => (SyncOutcome::Whole, Ok(())),
        Some(FaultEffect::SyncLied(seed)) => (SyncOutcome::Lied(SplitMix64(seed)), Ok(())),
        Some(FaultEffect::SyncStrayed(seed)) => (SyncOutcome::Strayed(SplitMix64(seed)), Ok(())),
        Some(effect @ FaultEffect::SyncKept) => (SyncOutcome::Whole, Err(effect.error())),
        Some(effect @ (FaultEffect::SyncDropped | FaultEffect::Eio | FaultEffect::Enospc)) => {
            (SyncOutcome::Dropped(None), Err(effect.error()))
        }
        Some(effect @ FaultEffect::SyncDroppedSome(seed)) => {
            (SyncOutcome::Dropped(Some(SplitMix64(seed))), Err(effect.error()))
        }
    }
}

/// Returns the result of a call that can only succeed or fail outright. Only `Eio` and `Enospc` make it fail.
fn injected_result(effect: Option<FaultEffect>) -> io::Result<()> {
    match effect {
        Some(effect @ (FaultEffect::Eio | FaultEffect::Enospc)) => Err(effect.error()),
        Some(
            FaultEffect::Short
            | FaultEffect::SyncDropped
            | FaultEffect::SyncDroppedSome(_)
            | FaultEffect::SyncKept,
        )
        | Some(FaultEffect::SyncLied(_) | FaultEffect::SyncStrayed(_) | FaultEffect::Misread(_))
        | None => Ok(()),
    }
}

/// Decides whether a rename with the fault `effect` happens. A rename that fails for lack of space changes nothing.
/// After an I/O error, it may have happened anyway.
fn rename_takes_effect(effect: Option<FaultEffect>, random: &mut SplitMix64) -> bool {
    if effect == Some(FaultEffect::Eio) {
        return random.one_in(2);
    }
    effect != Some(FaultEffect::Enospc)
}

impl File for ModelFile {
    fn birth(&self) -> Option<crate::fs::Birth> {
        Some([self.inode, self.fs.state().disk.id])
    }

    fn read_if_cached(&self, buf: &mut [u8], offset: u64) -> bool {
        let has_page_cache = self.fs.state().has_page_cache;
        if !has_page_cache {
            return false;
        }

        // The offset decides whether the bytes count as cached, so that tests see both hits and misses.
        let is_filled = self.read_at(buf, offset).is_ok_and(|read| read == buf.len());
        is_filled && !offset.is_multiple_of(3)
    }

    fn announce_read(&self, _range: std::ops::Range<u64>) -> bool {
        self.fs.state().has_page_cache
    }

    fn len(&self) -> io::Result<u64> {
        self.fs.run_call(FsOperation::Len, &self.path, None, |state, effect| {
            injected_result(effect)?;
            Ok(state.inode(self.inode)?.cached.len() as u64)
        })
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let range = Some((offset, buf.len()));
        self.fs.run_call(FsOperation::ReadAt, &self.path, range, |state, effect| {
            injected_result(effect)?;
            let inode = state.inode(self.inode)?;
            if inode.touches_unreadable(offset, buf.len()) {
                return Err(FaultEffect::Eio.error());
            }

            // A short read returns half of the available bytes, but never 0, which would mean the end of the file.
            let available = inode.cached.len().saturating_sub(offset as usize).min(buf.len());
            let is_short = effect == Some(FaultEffect::Short) && available > 1;
            let length = if is_short { available / 2 } else { available };

            inode.cached.read(offset as usize, &mut buf[..length]);
            Ok(length)
        })
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.fs.run_call(FsOperation::WriteAt, &self.path, Some((offset, buf.len())), |state, effect| {
            if !self.writable {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            state.write(self.inode, buf, offset, effect)
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.fs.run_call(FsOperation::SyncData, &self.path, None, |state, effect| {
            let (outcome, result) = sync_outcome(effect);
            let inode = state.inode(self.inode)?;

            match outcome {
                SyncOutcome::Whole => inode.sync(),
                SyncOutcome::Dropped(None) => inode.fail_sync_and_mark_clean(|| false),
                SyncOutcome::Dropped(Some(mut random)) => inode.fail_sync_and_mark_clean(|| random.one_in(2)),
                SyncOutcome::Lied(mut random) => inode.sync_only_some_sectors(|| random.one_in(2)),
                SyncOutcome::Strayed(mut random) => state.disk.sync_misdirected(self.inode, &mut random),
            }
            result
        })
    }

    fn map(&self) -> io::Result<Bytes> {
        self.fs.run_call(FsOperation::Map, &self.path, None, |state, effect| {
            injected_result(effect)?;
            let mut image = state.inode(self.inode)?.cached.to_vec();
            if let Some(FaultEffect::Misread(seed)) = effect {
                flip_read_bit(&mut image, SplitMix64(seed));
            }
            Ok(image.into())
        })
    }
}

/// Flips one random bit in `bytes`. Trailing zeros, such as the unused part of a preallocated file, are spared.
fn flip_read_bit(bytes: &mut [u8], mut random: SplitMix64) {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
    if let Some(byte) = bytes.get_mut(random.below(end) as usize) {
        *byte ^= 1 << random.below(8);
    }
}

impl File for ModelTempFile {
    fn birth(&self) -> Option<crate::fs::Birth> {
        self.file.birth()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn map(&self) -> io::Result<Bytes> {
        self.file.map()
    }
}

impl Drop for ModelTempFile {
    fn drop(&mut self) {
        if !self.persisted {
            self.file.fs.state().disk.unlink(&self.file.path);
        }
    }
}

impl Drop for ModelLock {
    fn drop(&mut self) {
        self.fs.state().locked.remove(&self.dir);
    }
}

/// Returns an unused name for a temporary file in `dir`. Skips the names of files left over from before a crash.
fn temp_name(state: &mut ModelFsState, dir: &Path) -> PathBuf {
    loop {
        state.temps += 1;
        let path = dir.join(crate::names::temporary::temp_file_name(state.temps));
        if state.disk.find(&path).is_none() {
            return path;
        }
    }
}

/// Creates the lock file of `dir` if it is missing, and stores the holder's process id in it if it is empty. In the
/// model, that id is always 1.
fn write_lock_file(state: &mut ModelFsState, dir: &Path) -> io::Result<()> {
    let path = dir.join(LOCK);
    let id = match state.disk.find(&path) {
        Some(id) => id,
        None => state.disk.create(&path),
    };

    let inode = state.inode(id)?;
    if inode.cached.is_empty() {
        inode.write(crate::lock_file::encode_lock_holder(1).as_bytes(), 0);
    }
    Ok(())
}

impl Fs for ModelFs {
    type File = ModelFile;
    type Temp = ModelTempFile;
    type Lock = ModelLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.run_call(FsOperation::CreateDirAll, dir, None, |state, effect| {
            injected_result(effect)?;
            state.disk.directories.insert(dir.to_path_buf());
            Ok(())
        })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.run_call(FsOperation::List, dir, None, |state, effect| {
            injected_result(effect)?;
            if !state.disk.directories.contains(dir) {
                return Err(io::ErrorKind::NotFound.into());
            }

            // A name that was unlinked stays in the map, without a current inode, while a power cut could bring it
            // back.
            let existing = state.disk.names.iter().filter(|(_, name)| name.current.is_some());
            let inside = existing
                .filter(|(path, _)| path.parent() == Some(dir))
                .filter_map(|(path, _)| path.file_name());
            Ok(inside.map(|name| name.to_string_lossy().into_owned()).collect())
        })
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<ModelFile> {
        self.run_call(FsOperation::Open, path, None, |state, effect| {
            injected_result(effect)?;
            let inode = state.disk.find(path).ok_or(io::ErrorKind::NotFound)?;
            state.file(self, inode, path, writable)
        })
    }

    fn temp(&self, dir: &Path) -> io::Result<ModelTempFile> {
        self.run_call(FsOperation::Temp, dir, None, |state, effect| {
            injected_result(effect)?;
            if !state.disk.directories.contains(dir) {
                return Err(io::ErrorKind::NotFound.into());
            }

            let path = temp_name(state, dir);
            let inode = state.disk.create(&path);
            Ok(ModelTempFile { file: state.file(self, inode, &path, true)?, persisted: false })
        })
    }

    fn persist(&self, mut temp: ModelTempFile, to: &Path) -> io::Result<ModelFile> {
        let from = temp.file.path.clone();
        self.run_call(FsOperation::Persist, to, None, |state, effect| {
            let is_renamed = rename_takes_effect(effect, &mut state.random);
            if is_renamed {
                state.disk.rename(&from, to);
                temp.persisted = true;
            }

            injected_result(effect)?;
            state.file(self, temp.file.inode, to, true)
        })
    }

    fn retire(&self, path: &Path) -> io::Result<ModelTempFile> {
        self.run_call(FsOperation::Persist, path, None, |state, effect| {
            let inode = state.disk.find(path).ok_or(io::ErrorKind::NotFound)?;
            let to = temp_name(state, path.parent().unwrap_or(path));

            let is_renamed = rename_takes_effect(effect, &mut state.random);
            if is_renamed {
                state.disk.rename(path, &to);
            }

            injected_result(effect)?;
            Ok(ModelTempFile { file: state.file(self, inode, &to, true)?, persisted: false })
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run_call(FsOperation::Remove, path, None, |state, effect| {
            injected_result(effect)?;
            if state.disk.unlink(path) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        })
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_call(FsOperation::Link, to, None, |state, effect| {
            injected_result(effect)?;
            if state.disk.find(to).is_some() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            if state.disk.link(from, to) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        })
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        // The directory stays, because a power cut may bring back names inside it.
        self.run_call(FsOperation::RemoveDir, dir, None, |_, effect| injected_result(effect))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.run_call(FsOperation::SyncDir, dir, None, |state, effect| {
            let (outcome, result) = sync_outcome(effect);
            match outcome {
                // `Lied` and `Strayed` affect sectors, and a model directory has none.
                SyncOutcome::Whole | SyncOutcome::Lied(_) | SyncOutcome::Strayed(_) => {
                    state.disk.sync_directory(dir)
                }
                SyncOutcome::Dropped(None) => state.disk.fail_directory_sync_and_mark_clean(dir, || false),
                SyncOutcome::Dropped(Some(mut random)) => {
                    state.disk.fail_directory_sync_and_mark_clean(dir, || random.one_in(2));
                }
            }
            result
        })
    }

    fn lock(&self, path: &Path) -> Result<ModelLock, LockError> {
        self.claim(path.parent().unwrap_or(path), DirectoryLockMode::Write)
    }

    fn claim(&self, dir: &Path, claim: DirectoryLockMode) -> Result<ModelLock, LockError> {
        let acquired = self.run_call(FsOperation::Lock, dir, None, |state, effect| {
            injected_result(effect)?;
            if !state.disk.directories.contains(dir) {
                return Err(io::ErrorKind::NotFound.into());
            }

            let is_acquired = state.locked.insert(dir.to_path_buf());
            if is_acquired && claim == DirectoryLockMode::Write {
                write_lock_file(state, dir)?;
            }
            Ok(is_acquired)
        });

        match acquired {
            Ok(true) => Ok(ModelLock { fs: self.clone(), dir: dir.to_path_buf() }),
            Ok(false) => Err(LockError::Held { pid: Some(1) }),
            Err(error) => Err(LockError::Io(error)),
        }
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        self.unused_space(dir, &[])
    }

    fn disk_size(&self, _dir: &Path) -> io::Result<u64> {
        let state = self.state();
        Ok(state.size.or(state.quota).unwrap_or(u64::MAX))
    }

    fn unused_space(&self, dir: &Path, growing: &[&str]) -> io::Result<u64> {
        self.run_call(FsOperation::AvailableSpace, dir, None, |state, effect| {
            injected_result(effect)?;
            Ok(state.shown_free_bytes(growing))
        })
    }

    fn settle_space(&self, _dir: &Path, _patience: std::time::Duration) {
        self.state().settle();
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        self.run_call(FsOperation::Entropy, Path::new(""), None, |state, effect| {
            injected_result(effect)?;
            let mut bytes = [0; 16];
            bytes[..8].copy_from_slice(&state.random.draw().to_le_bytes());
            bytes[8..].copy_from_slice(&state.random.draw().to_le_bytes());
            Ok(bytes)
        })
    }
}
